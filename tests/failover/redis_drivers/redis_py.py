"""Drives redis-py. Arguments: the mode, the key prefix, then the addresses."""

# Part of redis-py has no annotations.
# mypy: disable-error-code="no-untyped-call,no-any-return"

from __future__ import annotations

import itertools
import sys
import time
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode
from redis.retry import Retry


def connect(mode: str, nodes: list[tuple[str, int]]) -> redis.Redis | redis.RedisCluster:
    # manual: begin
    options: dict[str, Any] = {"socket_timeout": 1, "socket_connect_timeout": 0.5, "retry": Retry(NoBackoff(), 0)}
    if mode == "sentinel":
        sentinel = redis.Sentinel(nodes, sentinel_kwargs={"socket_timeout": 0.5, "socket_connect_timeout": 0.5})
        return sentinel.master_for("mymaster", **options)
    if mode == "cluster":
        seeds = [ClusterNode(*node) for node in nodes]
        return redis.RedisCluster(startup_nodes=seeds, dynamic_startup_nodes=False, **options)
    return redis.Redis(*nodes[0], **options)
    # manual: end


def main() -> None:
    mode, prefix, *addresses = sys.argv[1:]
    client = connect(mode, [(host, int(port)) for host, port in (address.split(":") for address in addresses)])
    for number in itertools.count():
        try:
            client.set(f"{prefix}{number}", number)
            print(f"ack {prefix}{number} {number}", flush=True)
        except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
            print(f"error {error!r}", flush=True)
        time.sleep(0.05)


if __name__ == "__main__":
    main()
