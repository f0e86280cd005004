"""An application under gevent. It runs in its own process, because monkey-patching cannot be undone."""

import importlib
import os
import signal
import sys
import time

import gevent
from gevent import monkey

#: More than the threads in gevent's default pool.
GREENLETS = 25


def main(endpoint: str, key: str, patch: str) -> None:
    if patch != "after-import":
        monkey.patch_all()
    client = importlib.import_module("holdfast").Client(endpoint, timeout=30)
    if patch == "after-import":
        monkey.patch_all()
    if patch == "before-fork":
        client.get(key)
        if worker := os.fork():
            client.close()
            sys.exit(os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1]))
        # Ends a worker that hangs.
        signal.alarm(25)
    runs = []

    @client.cached(key=key, stale_while_revalidate=600)
    def report() -> int:
        runs.append(None)
        time.sleep(0.2)
        return len(runs)

    def next_event() -> None:
        with client.watch(f"{key}/watched", after=token) as watch:
            next(watched for watched in watch if watched.events)

    token = client.set(f"{key}/watched", "before").token
    watchers = [gevent.spawn(next_event) for _ in range(GREENLETS)]
    callers = [gevent.spawn(report) for _ in range(GREENLETS)]
    assert [caller.get() for caller in callers] == [1] * GREENLETS
    client.invalidate(key)
    assert report() == 1
    while report() == 1:
        time.sleep(0.01)
    client.set(f"{key}/watched", "after")
    gevent.joinall(watchers, raise_error=True)
    print(report())


if __name__ == "__main__":
    main(*sys.argv[1:])
