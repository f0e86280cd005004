"""Lets a frozen dataclass compute its fields on first use. Most callers read only the value of a result."""

from __future__ import annotations

import dataclasses
from typing import Any, Callable


def lazy_fields(kind: type, **builders: Callable[[Any], object]) -> None:
    """Makes an instance that lacks one of these fields compute it. An instance from `__init__` lacks none."""
    for name, build in builders.items():
        setattr(kind, name, _LazyField(name, build))
    # A copy or a pickle has the fields, and not the messages that they come from.
    kind.__getstate__ = _state  # type: ignore[attr-defined, assignment, method-assign, unused-ignore]


class _LazyField:
    def __init__(self, name: str, build: Callable[[Any], object]) -> None:
        self._name = name
        self._build = build

    def __get__(self, instance: Any, owner: type | None = None) -> object:
        if instance is None:
            return self
        value = instance.__dict__[self._name] = self._build(instance)
        return value


def _state(instance: Any) -> dict[str, object]:
    return {field.name: getattr(instance, field.name) for field in dataclasses.fields(instance)}
