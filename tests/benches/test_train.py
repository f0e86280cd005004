"""Checks that a node answers each request of PGO's training as the training expects, with TLS and a token.

HOLDFAST_BIN names the directory that holds `holdfast` and `holdfastd`.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import TypeAlias

import pytest
from compare.waves.driver import open_channels, send_wave
from compare.waves.workloads import Exchange
from harness import holdfast
from harness.report import BenchmarkError
from harness.tls import Credentials
from train import grpc, redis, web
from train.__main__ import api_config
from train.data import PROFILES, SESSIONS
from train.session import GRPC, PROXY, REDIS, REST, Protocol

Send: TypeAlias = Callable[[Protocol, Sequence[Exchange]], None]

BUILDERS = {
    PROXY: [web.proxy_read, web.proxy_conditional, web.proxy_head, web.proxy_miss, web.proxy_large_miss]
    + [web.proxy_refresh, web.proxy_unstored, web.proxy_write, web.proxy_own_read]
    + [web.proxy_hot_read, web.proxy_graphql, web.proxy_post_read],
    REST: [web.rest_read, web.rest_stored_read, web.rest_absent, web.rest_write],
    GRPC: [grpc.read, grpc.stored_read, grpc.linearizable_read, grpc.batch_read, grpc.miss, grpc.write, grpc.delete],
    REDIS: [redis.read, redis.absent, redis.write, redis.transaction, redis.other_commands],
}


@pytest.fixture(scope="module")
def send(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Send]:
    directory = tmp_path_factory.mktemp("train")
    build, credentials = holdfast.Build("Holdfast", Path(holdfast.under_test()).parent), Credentials.create(directory)
    with web.Site().in_thread() as origin:
        config = api_config(origin.port, "public") | credentials.config()
        with holdfast.running(directory, build, config, nodes=1) as cluster:

            def send_each(protocol: Protocol, exchanges: Sequence[Exchange]) -> None:
                with open_channels(protocol.channel, cluster, protocol.port(cluster.leader), 1, credentials) as one:
                    for exchange in exchanges:
                        send_wave(one, [exchange])

            names = PROFILES.all() + SESSIONS.all()
            batches = (names[start : start + 100] for start in range(0, len(names), 100))
            send_each(REDIS, [Exchange.join([redis.store(name) for name in batch]) for batch in batches])
            yield send_each


@pytest.mark.parametrize("protocol", BUILDERS, ids=["proxy", "rest", "grpc", "redis"])
def test_training_accepts_only_the_right_replies(send: Send, protocol: Protocol) -> None:
    random = Random(1)
    exchanges = [builder(random) for builder in BUILDERS[protocol] for _ in range(5)]
    send(protocol, exchanges)
    with pytest.raises(BenchmarkError):
        send(protocol, [replace(exchanges[0], reply=exchanges[0].reply[::-1])])
