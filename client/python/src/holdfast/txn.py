"""Transactions and counters. All attempts of a request share one request id."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from . import contract
from .answer import Answer, Replica, answer_of
from .error import Error
from .handle import Handle
from .status import key_error, too_large
from .times import Seconds, duration
from .token import Token
from .txn_items import TxnCompare, TxnOp
from .v1 import txn_pb2
from .value import Bytes, as_bytes

_TXN_BYTES_MAX = 8 << 20


@dataclass(frozen=True)
class Incremented:
    """The response to `incr`. The write is durable on a quorum."""

    #: The new value of the counter.
    value: int
    version: int
    replica: Replica
    token: Token


@dataclass(frozen=True)
class TxnResult:
    """The result of one operation of a transaction."""

    #: Whether the key had a servable value before the operation.
    existed: bool
    #: False for a `get`, a skipped `set`, and a `touch` of a key without a value.
    written: bool
    #: For `get`: the stored value, or a miss.
    answer: Answer[bytes] | None
    #: For `add`: the new value of the counter. For `append`: the new length in bytes.
    number: int


@dataclass(frozen=True)
class TxnOutcome:
    """The response to `txn`. Its writes are durable on a quorum."""

    #: Whether every comparison held, so that `then` ran.
    succeeded: bool
    #: One result for each operation that ran, in order. An error requires `continue_on_error`. None if the results
    #: were dropped: the transaction ran once, but its response was lost, and the cluster retains only 4 KiB of results
    #: for the retry. Do not run it again.
    results: tuple[TxnResult | Error, ...] | None
    #: The shard's revision after the transaction, which is the version of every value that it wrote.
    revision: int
    replica: Replica
    token: Token

    def __bool__(self) -> bool:
        """Makes `if client.txn(...)` test the comparisons."""
        return self.succeeded


class Transactions(Handle):
    async def incr(
        self, key: Bytes, by: int = 1, *, ttl: Seconds | None = None, timeout: Seconds | None = None
    ) -> Incremented:
        """Adds to a counter, which is a value that holds a signed 64-bit integer as decimal text. A key without a value
        counts as 0. Raises `NotInteger` or `Overflow`.

        :param by: The amount to add, which may be negative or 0.
        :param ttl: The TTL of a counter that this call creates. An existing counter keeps its expiry.
        :param timeout: Overrides the client's timeout for this call.
        """
        request = txn_pb2.IncrRequest(key=as_bytes(key), delta=by, ttl=duration(ttl))
        self._shared.loads.flights.close(request.key)
        response = await self._mutate(contract.INCR, request, timeout)
        return Incremented(response.value, response.version, *self._seen(response))

    async def txn(
        self,
        *,
        compare: Iterable[TxnCompare] = (),
        then: Iterable[TxnOp] = (),
        otherwise: Iterable[TxnOp] = (),
        continue_on_error: bool = False,
        timeout: Seconds | None = None,
    ) -> TxnOutcome:
        """Evaluates comparisons and runs one of two lists of operations, atomically. A transaction has at most 1,024
        comparisons and operations, and 8 MiB. In a cluster with several shards, its keys must belong to one slot.

        :param then: Runs if every comparison holds. Each operation sees the effects of the earlier ones.
        :param otherwise: Runs if a comparison does not hold.
        :param continue_on_error: Reports a failed operation in its result and applies the others. By default, the call
            raises the operation's error and changes nothing.
        :param timeout: Overrides the client's timeout for this call.
        """
        request = txn_pb2.TxnRequest(
            compare=[condition._wire for condition in compare],
            then=[op._wire for op in then],
            otherwise=[op._wire for op in otherwise],
            on_error=txn_pb2.ON_ERROR_CONTINUE if continue_on_error else txn_pb2.ON_ERROR_UNSPECIFIED,
        )
        for op in (*request.then, *request.otherwise):
            if (kind := op.WhichOneof("op")) and kind != "get":
                self._shared.loads.flights.close(getattr(op, kind).key)
        # Checked here only because the request might not fit in a message.
        if (size := request.ByteSize()) > _TXN_BYTES_MAX:
            raise too_large(None, f"the transaction has {size} bytes; the limit is {_TXN_BYTES_MAX}")
        response = await self._mutate(contract.TXN, request, timeout)
        results = None if response.results_dropped else tuple(map(_result, response.results))
        return TxnOutcome(response.succeeded, results, response.revision, *self._seen(response))


def _result(wire: txn_pb2.TxnResult) -> TxnResult | Error:
    if wire.HasField("error"):
        return key_error(wire.error)
    answer = answer_of(wire.answer) if wire.HasField("answer") else None
    return TxnResult(wire.existed, wire.written, answer, wire.number)
