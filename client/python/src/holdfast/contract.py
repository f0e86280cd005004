"""The methods of the contract, as channels take them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Callable

from google.protobuf.message import Message

from .v1 import cache_pb2 as v1
from .v1 import txn_pb2


@dataclass(frozen=True)
class Method:
    path: str
    parse: Callable[[bytes], Any]
    #: Whether nodes of earlier releases lack the method.
    needs_upgrade: bool = False


def serialize(request: Message) -> bytes:
    return request.SerializeToString()


def _method(name: str, response: type[Message]) -> Method:
    service = v1.DESCRIPTOR.services_by_name["CacheService"].full_name
    return Method(f"/{service}/{name}", response.FromString)


def _txn_method(name: str, response: type[Message]) -> Method:
    service = txn_pb2.DESCRIPTOR.services_by_name["TxnService"].full_name
    return Method(f"/{service}/{name}", response.FromString, needs_upgrade=True)


GET = _method("Get", v1.GetResponse)
BATCH_GET = _method("BatchGet", v1.BatchGetResponse)
SET = _method("Set", v1.SetResponse)
TOUCH = _method("Touch", v1.TouchResponse)
DELETE = _method("Delete", v1.DeleteResponse)
INVALIDATE = _method("Invalidate", v1.InvalidateResponse)
REFRESH = _method("Refresh", v1.RefreshResponse)
COMPLETE_LEASE = _method("CompleteLease", v1.CompleteLeaseResponse)
ABANDON_LEASE = _method("AbandonLease", v1.AbandonLeaseResponse)
WATCH = _method("Watch", v1.WatchResponse)
TXN = _txn_method("Txn", txn_pb2.TxnResponse)
INCR = _txn_method("Incr", txn_pb2.IncrResponse)
ATOMIC_GET = _txn_method("AtomicGet", txn_pb2.AtomicGetResponse)
#: Probes send an empty request to this method, and ignore the response.
HEALTH_CHECK = "/grpc.health.v1.Health/Check"
