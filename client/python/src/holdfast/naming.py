"""The key and the tags of a call of a cached function. The same call has the same key in every process and at any time;
calls that differ have different ones.

    @client.cached                                  shop.plans.plan(7,"de")       where it is, and its arguments as JSON
    @client.cached(key="plan/{user_id}")            plan/7
    @client.cached(key=lambda user: f"plan/{user.pk}")
"""

from __future__ import annotations

import hashlib
import inspect
import json
from collections.abc import Iterable, Iterator
from typing import Any, Callable, Union

from .script import module_name
from .value import Bytes, as_bytes, as_tuple

#: A text with the function's parameters in braces, as of `str.format`; or a function of the same arguments.
Key = Union[str, Callable[..., Bytes]]
Tags = Union[Iterable[str], Callable[..., Iterable[str]]]

_KEY_BYTES_MAX = 1024
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, sort_keys=True, separators=(",", ":"))


class Naming:
    def __init__(self, function: Callable[..., Any], key: Key | None, tags: Tags) -> None:
        self._signature = inspect.signature(function)
        parameters = self._signature.parameters.values()
        #: The parameters' names, if each may be passed by position or by name.
        self._names: tuple[str, ...] | None = None
        if all(parameter.kind is parameter.POSITIONAL_OR_KEYWORD for parameter in parameters):
            self._names = tuple(self._signature.parameters)
        self._defaults = {each.name: each.default for each in parameters if each.default is not each.empty}
        name = getattr(function, "__qualname__", "<nameless>")
        # A lambda, or one that is made anew, maybe another one, each time when the function around it runs.
        is_one_of_many = name.endswith(">") or ("<locals>" in name and getattr(function, "__closure__", None))
        if key is None and is_one_of_many:
            raise TypeError(f"the function name `{name}` may not be unique: pass an explicit `key`")
        self._name = f"{module_name(function)}.{name}" if key is None else name
        self._key = key
        self._tags = tags if callable(tags) else as_tuple(tags)

    def key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        if callable(self._key):
            return as_bytes(self._key(*args, **kwargs))
        arguments = self._arguments(args, kwargs)
        if self._key is not None:
            return self._key.format_map(arguments).encode()
        text = ",".join(map(self._json, arguments, arguments.values()))
        key = f"{self._name}({text})".encode()
        if len(key) <= _KEY_BYTES_MAX:
            return key
        return f"{self._name}(sha256:{hashlib.sha256(text.encode()).hexdigest()})".encode()

    def tags(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[str]:
        """Found when they are asked for: most calls store nothing."""
        if callable(self._tags):
            yield from as_tuple(self._tags(*args, **kwargs))
        elif self._tags:
            arguments = self._arguments(args, kwargs)
            yield from (tag.format(**arguments) for tag in self._tags)

    def _arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """By the names of their parameters and with defaults: however a call is written, it is the same call."""
        # `bind` costs several times a near hit, so it gets only other signatures, and calls that it will refuse.
        names = self._names
        if names is not None and len(args) <= len(names):
            arguments = dict(zip(names, args))
            unused = len(kwargs)
            for name in names[len(args) :]:
                if name in kwargs:
                    arguments[name], unused = kwargs[name], unused - 1
                elif name in self._defaults:
                    arguments[name] = self._defaults[name]
            if len(arguments) == len(names) and not unused:
                return arguments
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments

    def _json(self, name: str, argument: Any) -> str:
        if type(argument) is int:
            return repr(argument)
        if type(argument) is str:
            return json.encoder.encode_basestring(argument)
        if not _is_plain(argument):
            raise TypeError(
                f"cannot derive a key for {self._name}: argument `{name}` is not a JSON type; pass an explicit `key`"
            )
        return _ENCODER.encode(argument)


def _is_plain(value: Any) -> bool:
    """Whether JSON tells it from every other value; it would take the key 1 for "1"."""
    if isinstance(value, dict):
        return all(isinstance(key, str) and _is_plain(item) for key, item in value.items())
    if isinstance(value, (list, tuple)):
        return all(map(_is_plain, value))
    return value is None or isinstance(value, (str, int, float))
