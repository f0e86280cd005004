"""Keys and values as callers have them: everything that is bytes. Text is UTF-8."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar, Union, cast

from .status import too_large

Bytes = Union[str, bytes, bytearray, memoryview]
T = TypeVar("T")

_VALUE_BYTES_MAX = 8 << 20


def as_bytes(given: Bytes) -> bytes:
    return given.encode() if isinstance(given, str) else bytes(given)


def as_tuple(given: Iterable[T]) -> tuple[T, ...]:
    """Returns the items of a list of tags or keys. A single string is one item, or none if it is empty."""
    if isinstance(given, (str, bytes, bytearray, memoryview)):
        return (cast(T, given),) if given else ()
    return tuple(given) if given is not None else ()


def value_bytes(given: Bytes) -> bytes:
    """Refused here only if it might not fit a message; the node's bound is the same or lower."""
    value = as_bytes(given)
    if len(value) > _VALUE_BYTES_MAX:
        raise too_large("value", f"the value has {len(value)} bytes; the limit is {_VALUE_BYTES_MAX}")
    return value
