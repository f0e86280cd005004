"""A scripted node that also serves streams."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Callable

import grpc
from scripted import Node, Refusal

import holdfast
from holdfast.v1 import cache_pb2 as v1
from holdfast.v1 import cluster_pb2

_REQUESTS = {"Scan": v1.ScanRequest, "Watch": v1.WatchRequest, "WatchMembers": cluster_pb2.WatchMembersRequest}


class StreamingNode(Node):
    """Each keyword names a method, and gives a function from its request to the messages and a final error."""

    def __init__(self, answers: Iterable[Any] = (), **streams: Callable[[Any], Iterable[Any]]) -> None:
        self._streams = streams
        #: The requests of the streams, in order.
        self.opened: list[Any] = []
        super().__init__(answers)

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
        name = details.method.rpartition("/")[2]
        if name not in _REQUESTS:
            return super().service(details)
        if name not in self._streams:
            return None

        def stream(request: Any, context: grpc.ServicerContext) -> Iterator[Any]:
            self.opened.append(request)
            for message in self._streams[name](request):
                if isinstance(message, Refusal):
                    context.set_trailing_metadata([("grpc-status-details-bin", message.status.SerializeToString())])
                    context.abort(message.code, message.reason)
                yield message

        return grpc.unary_stream_rpc_method_handler(
            stream, _REQUESTS[name].FromString, lambda message: message.SerializeToString()
        )


def proxy_error(code: grpc.StatusCode, message: str = "") -> Refusal:
    """Returns an error without the details that a node adds."""
    error = Refusal(code, message)
    error.status.Clear()
    return error


def items(client: Any, stream: Any) -> Iterator[Any]:
    """Iterates over a stream of either kind of client."""
    if isinstance(client, holdfast.Client):
        yield from stream
        return
    while True:
        try:
            yield client._loop.run_until_complete(stream.__anext__())
        except StopAsyncIteration:
            return
