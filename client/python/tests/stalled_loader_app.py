"""Loads a key in a way that could lose its lease. Prints `loading` when the loader starts, and then its result."""

import ctypes
import os
import sys
import time

ENDPOINT, KEY, SCENARIO = sys.argv[1:]
#: Longer than a lease that is not renewed.
SECONDS = 8

sleep = time.sleep
if SCENARIO == "gevent":
    from gevent import monkey

    monkey.patch_all()

import holdfast  # noqa: E402


def load() -> str:
    print("loading", flush=True)
    if SCENARIO == "gil":
        ctypes.PyDLL(None).sleep(SECONDS)
    elif SCENARIO == "gevent":
        sleep(SECONDS)
    elif os.fork():
        # The parent dies while it holds the lease.
        os._exit(1)
    else:
        # This load starts the child's own renewals.
        client.get_or_load(f"{KEY}/child", lambda: sys.stdin.read())
        os._exit(0)
    return "slow"


client = holdfast.Client(ENDPOINT, timeout=30, wait_at_exit=False)
print(client.get_or_load(KEY, load).decode())
