"""A node that answers what a test tells it to, for what real nodes do seldom."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from concurrent import futures
from typing import Any, Callable

import grpc
from google.protobuf.any_pb2 import Any as Detail
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from typing_extensions import Self

from holdfast.details_pb2 import ErrorInfo, RetryInfo, Status
from holdfast.v1 import cache_pb2 as v1
from holdfast.v1 import txn_pb2


class Refusal:
    """An error as nodes make them."""

    def __init__(self, code: grpc.StatusCode, reason: str, retry_after: float | None = None, **metadata: str) -> None:
        details: list[tuple[str, Message]] = [
            ("ErrorInfo", ErrorInfo(reason=reason, domain="holdfast", metadata=metadata))
        ]
        if retry_after is not None:
            delay = Duration(nanos=round(retry_after * 1e9))
            details.append(("RetryInfo", RetryInfo(retry_delay=delay)))
        self.code, self.reason = code, reason
        self.status = Status(
            details=[
                Detail(type_url=f"type.googleapis.com/google.rpc.{name}", value=detail.SerializeToString())
                for name, detail in details
            ]
        )


class Node(grpc.GenericRpcHandler):
    def __init__(self, answers: Iterable[Message | Refusal]) -> None:
        self._answers = list(answers)
        #: In the order in which they came.
        self.requests: list[Any] = []
        #: The initial metadata of every successful response.
        self.headers: list[tuple[str, str]] = []
        # Like a real node, it tolerates the client's pings.
        options = [("grpc.http2.max_ping_strikes", 0)]
        self._server = grpc.server(futures.ThreadPoolExecutor(4), handlers=[self], options=options)
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._server.stop(None)

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
        if details.method.startswith("/grpc.health.") or details.method.endswith("/Exchange"):
            return None
        name = details.method.rpartition("/")[2]
        request: Mapping[str, Callable[[bytes], Any]] = {**vars(v1), **vars(txn_pb2)}[f"{name}Request"]
        return grpc.unary_unary_rpc_method_handler(
            self._answer, request.FromString, lambda answer: answer.SerializeToString()
        )

    def _answer(self, request: Any, context: grpc.ServicerContext) -> Message:
        self.requests.append(request)
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if isinstance(answer, Refusal):
            context.set_trailing_metadata([("grpc-status-details-bin", answer.status.SerializeToString())])
            context.abort(answer.code, "as it was told")
        if self.headers:
            context.send_initial_metadata(self.headers)
        return answer
