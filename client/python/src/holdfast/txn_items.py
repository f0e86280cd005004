"""The comparisons and operations of a transaction."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from .times import Seconds, duration, timestamp
from .v1 import txn_pb2
from .value import Bytes, as_bytes, as_tuple, value_bytes


@dataclass(frozen=True)
class TxnCompare:
    """A condition on one key. A key without a servable value has version 0."""

    _wire: txn_pb2.TxnCompare

    @staticmethod
    def version_equals(key: Bytes, version: int) -> TxnCompare:
        """Holds if the key has this version."""
        return TxnCompare(txn_pb2.TxnCompare(key=as_bytes(key), version_equals=_given(version)))

    @staticmethod
    def version_not_equals(key: Bytes, version: int) -> TxnCompare:
        """Holds if the key has another version."""
        return TxnCompare(txn_pb2.TxnCompare(key=as_bytes(key), version_not_equals=_given(version)))

    @staticmethod
    def version_less(key: Bytes, version: int) -> TxnCompare:
        """Holds if the key has a lower version."""
        return TxnCompare(txn_pb2.TxnCompare(key=as_bytes(key), version_less=_given(version)))

    @staticmethod
    def version_greater(key: Bytes, version: int) -> TxnCompare:
        """Holds if the key has a higher version."""
        return TxnCompare(txn_pb2.TxnCompare(key=as_bytes(key), version_greater=_given(version)))

    @staticmethod
    def value_equals(key: Bytes, value: Bytes) -> TxnCompare:
        """Holds if the key has exactly this value."""
        return TxnCompare(txn_pb2.TxnCompare(key=as_bytes(key), value_equals=_value(value)))

    @staticmethod
    def exists(key: Bytes) -> TxnCompare:
        """Holds if the key has a servable value."""
        return TxnCompare(txn_pb2.TxnCompare(key=as_bytes(key), exists=True))

    @staticmethod
    def absent(key: Bytes) -> TxnCompare:
        """Holds if the key has no servable value."""
        return TxnCompare(txn_pb2.TxnCompare(key=as_bytes(key), exists=False))

    @staticmethod
    def unchanged_since(key: Bytes, revision: int) -> TxnCompare:
        """Holds only if the key was not written, touched, deleted or invalidated after the `replica.revision` of a
        read. It may fail for an unchanged key. Expiry is not a change; compare the version to detect it.
        """
        return TxnCompare(txn_pb2.TxnCompare(key=as_bytes(key), unchanged_since=_given(revision)))


@dataclass(frozen=True)
class TxnOp:
    """An operation of a transaction."""

    _wire: txn_pb2.TxnOp

    @staticmethod
    def get(key: Bytes) -> TxnOp:
        """Reads the stored value. Never calls an upstream."""
        return TxnOp(txn_pb2.TxnOp(get=txn_pb2.TxnGet(key=as_bytes(key))))

    @staticmethod
    def set(
        key: Bytes,
        value: Bytes,
        *,
        ttl: Seconds | None = None,
        expires_at: datetime | None = None,
        stale_while_revalidate: Seconds | None = None,
        stale_if_error: Seconds | None = None,
        tags: Iterable[str] = (),
        content_type: str = "",
        if_absent: bool = False,
        if_present: bool = False,
        keep_ttl: bool = False,
    ) -> TxnOp:
        """Replaces a key's value, times and tags, as `Client.set` does.

        :param if_absent: Skips the operation if the key has a value.
        :param if_present: Skips the operation if the key has no value.
        :param keep_ttl: Keeps the expiry and stale windows of the current value, if there is one.
        """
        op = txn_pb2.TxnSet(
            key=as_bytes(key),
            value=_value(value),
            ttl=duration(ttl),
            expires_at=timestamp(expires_at),
            stale_while_revalidate=duration(stale_while_revalidate),
            stale_if_error=duration(stale_if_error),
            tags=as_tuple(tags),
            content_type=content_type,
            if_absent=if_absent,
            if_present=if_present,
            keep_ttl=keep_ttl,
        )
        return TxnOp(txn_pb2.TxnOp(set=op))

    @staticmethod
    def delete(key: Bytes) -> TxnOp:
        """Deletes a key. Succeeds even if the key is absent."""
        return TxnOp(txn_pb2.TxnOp(delete=txn_pb2.TxnDelete(key=as_bytes(key))))

    @staticmethod
    def invalidate(key: Bytes) -> TxnOp:
        """Marks a key as stale."""
        return TxnOp(txn_pb2.TxnOp(invalidate=txn_pb2.TxnInvalidate(key=as_bytes(key))))

    @staticmethod
    def touch(
        key: Bytes,
        *,
        ttl: Seconds | None = None,
        expires_at: datetime | None = None,
        stale_while_revalidate: Seconds | None = None,
        stale_if_error: Seconds | None = None,
    ) -> TxnOp:
        """Resets a key's TTL and stale windows, as `Client.touch` does."""
        op = txn_pb2.TxnTouch(
            key=as_bytes(key),
            ttl=duration(ttl),
            expires_at=timestamp(expires_at),
            stale_while_revalidate=duration(stale_while_revalidate),
            stale_if_error=duration(stale_if_error),
        )
        return TxnOp(txn_pb2.TxnOp(touch=op))

    @staticmethod
    def add(key: Bytes, delta: int, *, ttl: Seconds | None = None) -> TxnOp:
        """Adds to a counter. A key without a value counts as 0, and only then does `ttl` apply."""
        return TxnOp(txn_pb2.TxnOp(add=txn_pb2.TxnAdd(key=as_bytes(key), delta=_given(delta), ttl=duration(ttl))))

    @staticmethod
    def append(key: Bytes, value: Bytes, *, ttl: Seconds | None = None) -> TxnOp:
        """Appends to a value, or creates it. `ttl` applies only to a value that the operation creates."""
        op = txn_pb2.TxnAppend(key=as_bytes(key), value=_value(value), ttl=duration(ttl))
        return TxnOp(txn_pb2.TxnOp(append=op))


def _given(number: int) -> int:
    """Rejects None, which protobuf would treat as an unset field."""
    if number is None:
        raise TypeError("expected an integer, not None")
    return number


def _value(value: Bytes) -> bytes:
    """Rejects an integer, which `bytes` would turn into that many zero bytes."""
    if isinstance(value, int):
        raise TypeError(f"a value is text or bytes, not an integer; pass str({value})")
    return value_bytes(value)
