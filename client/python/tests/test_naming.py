"""Where the results of cached functions are kept."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from holdfast.naming import Naming


def plan(user: Any, lang: str = "de", *more: Any, **options: Any) -> None: ...


def key(*args: Any, **kwargs: Any) -> str:
    return Naming(plan, None, ()).key(args, kwargs).decode()


def test_the_same_call_has_the_same_key_however_it_is_written() -> None:
    """Other processes, and later versions of this client, look for it there."""
    assert key(7) == 'test_naming.plan(7,"de",[],{})'
    assert key(7) == key(user=7) == key(7, "de") == key(lang="de", user=7)
    assert key(7, b=1, a=2) == key(7, a=2, b=1)


def test_plain_signatures_get_the_same_keys_and_errors() -> None:
    def seats(user: Any, lang: str = "de", year: int = 1) -> None: ...

    naming = Naming(seats, "{user}/{lang}/{year}", ())
    assert naming.key((7,), {"year": 2}) == naming.key((), {"year": 2, "user": 7}) == b"7/de/2"
    assert key('é"\n', True) == 'test_naming.plan("é\\"\\n",true,[],{})'
    for args, kwargs in [((), {}), ((1, 2, 3, 4), {}), ((1,), {"user": 1}), ((1,), {"other": 1})]:
        with pytest.raises(TypeError):
            naming.key(args, kwargs)


def test_different_calls_have_different_keys() -> None:
    calls = [(1,), ("1",), (1.5,), (True,), (None,), ("a,b",), ("a", "b"), (["a", "b"],), ("a", "de", "b"), ({"a": 1},)]
    assert len({key(*call) for call in calls}) == len(calls)


def test_a_long_key_is_cut_by_a_hash() -> None:
    long = key("x" * 2000)
    assert long.startswith("test_naming.plan(sha256:") and len(long) < 1024
    assert long != key("x" * 2001)


def test_an_argument_that_json_does_not_know_is_refused_by_name() -> None:
    for argument in (object(), {1: 2}, [b"a"]):
        with pytest.raises(TypeError, match="`user`"):
            key(argument)


def test_a_key_can_be_said() -> None:
    said = Naming(plan, "plan/{user}/{lang}", ["user:{user}"])
    assert said.key((7,), {}) == b"plan/7/de"
    assert list(said.tags((7,), {})) == ["user:7"]
    made = Naming(plan, lambda user: f"plan/{user}", lambda user: [f"user:{user}"])
    assert made.key((7,), {}) == b"plan/7"
    assert list(made.tags((7,), {})) == ["user:7"]


def test_a_function_that_is_not_the_only_one_of_its_name_needs_a_key() -> None:
    around = 1
    for function in (lambda: None, lambda: around, partial(plan, 1)):
        with pytest.raises(TypeError, match="`key`"):
            Naming(function, None, ())
        assert Naming(function, "key", ()).key((), {}) == b"key"

    def seeing() -> int:
        return around

    with pytest.raises(TypeError, match="seeing"):
        Naming(seeing, None, ())
