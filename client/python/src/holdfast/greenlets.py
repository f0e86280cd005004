"""Makes gRPC's blocking calls yield to other greenlets in a process that gevent has patched."""

from __future__ import annotations

import functools
import sys

import grpc

#: gRPC occupies one thread of gevent's pool per call or watch in flight. With gevent's default of 10, a few watches
#: would block every other call. The pool starts threads on demand.
_POOL_SIZE = 1024


def is_patched() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def cooperate_with_gevent() -> None:
    """Runs before each new channel, because a server may patch its workers after the client was created."""
    if is_patched():
        _initialize()


def exclude_new_channel() -> None:
    """Takes a new channel out of gRPC's count of the channels under gevent.

    While that count is not zero, gRPC parks a thread on a condition variable, and a forked worker then hangs when it
    exits. The thread only serves credential plugins, which this client does not use.
    """
    _adjust_count("gevent_decrement_channel_count")


def close_excluded_channel(channel: grpc.Channel) -> None:
    _adjust_count("gevent_increment_channel_count")
    channel.close()


def _adjust_count(function: str) -> None:
    # gRPC has no public API for this, so a version without these names is left alone.
    internals = sys.modules.get("grpc._cython.cygrpc")
    if getattr(internals, "g_gevent_activated", False) and hasattr(internals, function):
        getattr(internals, function)()


@functools.cache
def _initialize() -> None:
    from grpc.experimental.gevent import init_gevent

    pool = sys.modules["gevent"].get_hub().threadpool
    pool.maxsize = max(pool.maxsize, _POOL_SIZE)
    init_gevent()
