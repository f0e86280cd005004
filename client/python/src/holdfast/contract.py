"""The methods of the contract, as channels take them."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Callable

from google.protobuf.message import Message

from .v1 import cache_pb2 as v1
from .v1 import cluster_pb2, txn_pb2

#: A reader waits this many seconds beyond a stream's deadline, so that gRPC reports the deadline first.
DEADLINE_SLACK = 1.0
#: The largest message of the contract, either way.
MESSAGE_BYTES_MAX = 10 << 20
#: The most keys in a batch or a sync.
BATCH_KEYS_MAX = 1000
#: The bytes per second of the narrowest link that a request is expected to cross.
_SLOW_LINK_RATE = 16_000


@dataclass(frozen=True)
class Method:
    path: str
    parse: Callable[[bytes], Any]
    #: Its field in `ExchangeCall`, if it has one.
    field: str = ""


def serialize(request: Message) -> bytes:
    return request.SerializeToString()


def may_wait(request: Message) -> bool:
    """Returns whether the node may hold the request for its whole timeout, and repeating it would lose that wait."""
    if not isinstance(request, v1.GetRequest):
        return isinstance(request, v1.RefreshRequest)
    waits_for_holder = request.lease and request.fetch_on_miss != v1.FETCH_ON_MISS_ASYNC
    return waits_for_holder or request.no_cache or request.HasField("max_age")


def transfer_seconds(request: Message) -> float:
    """Returns how long the request, or the stream of values that it asks for, may take over a slow link."""
    is_scan = isinstance(request, v1.ScanRequest) and not request.keys_only
    is_watch = isinstance(request, v1.WatchRequest) and request.with_values and request.first_state
    return math.inf if is_scan or is_watch else request.ByteSize() / _SLOW_LINK_RATE


def lacks_quorum(response: object) -> bool:
    """Returns whether the node served a stored value because it could not grant the lease."""
    return isinstance(response, v1.GetResponse) and response.lease.state == v1.LEASE_STATE_UNAVAILABLE


def _method(name: str, response: type[Message], field: str = "") -> Method:
    service = v1.DESCRIPTOR.services_by_name["CacheService"].full_name
    return Method(f"/{service}/{name}", response.FromString, field)


def _txn_method(name: str, response: type[Message]) -> Method:
    service = txn_pb2.DESCRIPTOR.services_by_name["TxnService"].full_name
    return Method(f"/{service}/{name}", response.FromString)


GET = _method("Get", v1.GetResponse, "get")
BATCH_GET = _method("BatchGet", v1.BatchGetResponse, "batch_get")
SET = _method("Set", v1.SetResponse, "set")
TOUCH = _method("Touch", v1.TouchResponse, "touch")
DELETE = _method("Delete", v1.DeleteResponse, "delete")
INVALIDATE = _method("Invalidate", v1.InvalidateResponse, "invalidate")
REFRESH = _method("Refresh", v1.RefreshResponse)
COMPLETE_LEASE = _method("CompleteLease", v1.CompleteLeaseResponse)
ABANDON_LEASE = _method("AbandonLease", v1.AbandonLeaseResponse)
EXCHANGE = _method("Exchange", v1.ExchangeResponse)
WATCH = _method("Watch", v1.WatchResponse)
SCAN = _method("Scan", v1.ScanResponse)
WATCH_MEMBERS = Method("/holdfast.v1.ClusterService/WatchMembers", cluster_pb2.WatchMembersResponse.FromString)
TXN = _txn_method("Txn", txn_pb2.TxnResponse)
INCR = _txn_method("Incr", txn_pb2.IncrResponse)
ATOMIC_GET = _txn_method("AtomicGet", txn_pb2.AtomicGetResponse)
#: Probes send an empty request to this method, and ignore the response.
HEALTH_CHECK = "/grpc.health.v1.Health/Check"
