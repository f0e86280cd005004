"""Uses a near cache across a fork, under gevent, or both. It needs its own process for either."""

import importlib
import os
import signal
import sys
import time

ENDPOINT, KEY, SCENARIO = sys.argv[1:]

if "gevent" in SCENARIO:
    importlib.import_module("gevent.monkey").patch_all()
holdfast = importlib.import_module("holdfast")
# A slow machine must not make the client replace its connections.
holdfast.attempt._CHECK_INTERVAL = holdfast.exchange.wire.HANDSHAKE_SECONDS = 30

# The proof outlasts the test, so only an invalidation can end a loop of hits.
client = holdfast.Client(ENDPOINT, timeout=30, follow_leader=False, near_cache=holdfast.NearCache(max_staleness=600))
writer = holdfast.Client(ENDPOINT, timeout=30, follow_leader=False)


def keep(value: bytes) -> None:
    while not ((found := client.get(KEY)).is_near and found.value == value):
        time.sleep(0.01)


def notice(value: bytes) -> None:
    while client.get(KEY).value != value:
        pass


def write(value: bytes) -> None:
    """Takes several calls, so that the writer has a pooled connection too."""
    for _ in range(3):
        writer.get(KEY)
    writer.set(KEY, value)


write(b"first")
keep(b"first")
if "fork" in SCENARIO:
    store = client._calls._shared.exchanges.near
    tracking = store._entries[KEY.encode()].tracking
    store.lock.acquire()
    if os.fork() == 0:
        # Ends a child that hangs.
        signal.alarm(50)
        assert not client.get(KEY).is_near
        keep(b"first")
        write(b"child")
        notice(b"child")
        client.close()
        writer.close()
        sys.exit()
    store.lock.release()
    assert os.waitstatus_to_exitcode(os.wait()[1]) == 0
    keep(b"child")
    # The child has neither read from the parent's stream nor ended it.
    assert tracking.keys == {KEY.encode()}
if "gevent" in SCENARIO:
    importlib.import_module("gevent").spawn(write, b"last")
else:
    write(b"last")
notice(b"last")
print("done")
