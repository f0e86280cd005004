"""The modules that `generate` makes say what the .proto files say."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType

import pytest
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto, FileDescriptorSet

from holdfast import details_pb2
from holdfast.v1 import cache_pb2, cluster_pb2, txn_pb2

PACKAGE = Path(__file__).parents[1]
CONTRACT = PACKAGE.parents[1] / "proto"


@pytest.mark.parametrize(
    ("root", "module"),
    [(CONTRACT, cache_pb2), (CONTRACT, cluster_pb2), (CONTRACT, txn_pb2), (PACKAGE / "src", details_pb2)],
)
def test_what_is_generated_is_what_the_contract_says(root: Path, module: ModuleType, tmp_path: Path) -> None:
    name, compiled = module.DESCRIPTOR.name, tmp_path / "compiled"
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{root}", f"--descriptor_set_out={compiled}", name]
    subprocess.run(protoc, check=True)
    (says,) = FileDescriptorSet.FromString(compiled.read_bytes()).file
    forget_json_names(says.message_type)
    assert FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb) == says, "run client/python/generate"


def forget_json_names(messages: Iterable[DescriptorProto]) -> None:
    """The compiler adds them here, and leaves them out of modules."""
    for message in messages:
        for field in message.field:
            field.ClearField("json_name")
        forget_json_names(message.nested_type)
