"""Drives the Python client. Arguments: the key prefix, then the endpoints."""

import itertools
import sys
import time

import holdfast


def main() -> None:
    prefix, *endpoints = sys.argv[1:]
    # Behind one address, the nodes' own addresses count as unreachable.
    client = holdfast.Client(endpoints, follow_leader=len(endpoints) > 1)
    for number in itertools.count():
        try:
            client.set(f"{prefix}{number}", str(number))
            print(f"ack {prefix}{number} {number}", flush=True)
        except holdfast.Error as error:
            print(f"error {error!r}", flush=True)
        time.sleep(0.05)


if __name__ == "__main__":
    main()
