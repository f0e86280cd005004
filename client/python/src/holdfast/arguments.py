"""Copies the arguments of a call, so that a background refresh does not see the caller's later changes.

Containers, and objects that hold only data, are copied deeply. Other objects are shared with the caller, because a
copy of a connection, a lock or a sentinel would not behave like the original.
"""

from __future__ import annotations

import copy
import datetime
import enum
import numbers
import types
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_SCALARS = (
    type(None),
    str,
    bytes,
    bytearray,
    range,
    numbers.Number,
    enum.Enum,
    datetime.date,
    datetime.time,
    datetime.timedelta,
)


@dataclass(frozen=True)
class Arguments:
    #: The instance of a method, or empty. It is never copied, because a method may update it.
    bound: tuple[Any, ...]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    @property
    def positional(self) -> tuple[Any, ...]:
        return self.bound + self.args

    def copy(self, keep: Iterable[Any] = ()) -> Arguments:
        """Copies everything that is safe to copy. Raises what an argument's own copy methods raise."""
        values = (self.args, self.kwargs)
        shared = {id(instance): instance for instance in (*self.bound, *keep)}
        _is_data(values, shared, dict.fromkeys(shared, False), [])
        # deepcopy treats the objects in its memo as already copied.
        args, kwargs = copy.deepcopy(values, shared)
        return Arguments(self.bound, args, kwargs)


class Originals:
    """Arguments that keep their data objects without `__eq__`, because a copy of one does not equal the original."""

    def __init__(self, arguments: Arguments) -> None:
        self.objects: list[Any] = []
        _is_data((arguments.args, arguments.kwargs), {}, dict.fromkeys(map(id, arguments.bound), False), self.objects)
        self.arguments = arguments.copy(self.objects) if self.objects else arguments
        self._contents = _contents(self.objects, set())

    def are_unchanged(self) -> bool:
        try:
            return bool(_contents(self.objects, set()) == self._contents)
        except RuntimeError:
            # A container changed while it was read.
            return False


def _contents(value: Any, seen: set[int]) -> Any:
    if issubclass(type(value), _SCALARS):
        return copy.copy(value)
    if id(value) in seen:
        return id(value)
    seen.add(id(value))
    items = [*value, *value.values()] if isinstance(value, dict) else value if isinstance(value, _CONTAINERS) else ()
    return [_contents(item, seen) for item in (*items, *_attributes(value))]


def _is_data(value: Any, shared: dict[int, Any], visited: dict[int, bool], by_identity: list[Any]) -> bool:
    """Returns whether all of `value` can be copied, and adds the objects that cannot to `shared`."""
    # Unlike isinstance, this does not evaluate lazy proxies.
    kind = type(value)
    if issubclass(kind, _SCALARS):
        return True
    if id(value) in visited:
        return visited[id(value)]
    visited[id(value)] = True
    attributes = list(_attributes(value))
    if issubclass(kind, _CONTAINERS):
        items = [*dict.keys(value), *dict.values(value)] if issubclass(kind, dict) else list(value)
        # A list, so that every item is visited.
        is_data = all([_is_data(item, shared, visited, by_identity) for item in items + attributes])
    else:
        is_record = bool(attributes) and not (callable(value) or hasattr(kind, "__del__") or kind is types.ModuleType)
        is_data = is_record and all(_is_data(item, shared, visited, by_identity) for item in attributes)
        if not is_data:
            shared[id(value)] = value
        elif not any("__eq__" in vars(base) for base in kind.__mro__[:-1]):
            by_identity.append(value)
    visited[id(value)] = is_data
    return is_data


def _attributes(value: object) -> Iterable[Any]:
    yield from getattr(value, "__dict__", {}).values()
    for kind in type(value).__mro__:
        if "__slots__" in vars(kind):
            slots = (name for name, member in vars(kind).items() if isinstance(member, types.MemberDescriptorType))
            yield from (getattr(value, name, None) for name in slots)
