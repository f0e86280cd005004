"""Sets up the project in `shop` with PostgreSQL, a Redis as its broker, and a follower of a three-node cluster.

HOLDFAST_BIN names the directory that holds `holdfastd`. The tests share the servers, so each uses keys of its own.
"""

import os
import uuid
from collections.abc import Iterator
from pathlib import Path

import django
import holdfast
import pytest
import servers
from django.conf import settings
from harness import valkey
from harness.holdfast import cluster, under_test


@pytest.fixture(scope="session", autouse=True)
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    directory = tmp_path_factory.mktemp("servers")
    config = {"storage": {"engine": "memory"}, "policy_defaults": {"min_refresh_interval": "1ms"}}
    with (
        cluster(under_test(), directory, config, nodes=3) as nodes,
        valkey.running("redis-server", directory) as broker,
        servers.postgres() as postgres_port,
    ):
        node = next(node for node in nodes if not node.metric("is_leader"))
        os.environ.update(
            DJANGO_SETTINGS_MODULE="shop.settings",
            PYTHONPATH=os.pathsep.join([str(Path(__file__).parent), str(Path(holdfast.__file__).parents[1])]),
            SHOP_BROKER_PORT=str(broker.port),
            SHOP_GRPC_PORT=str(node.client_port),
            SHOP_POSTGRES_PORT=str(postgres_port),
            SHOP_RESP_PORT=str(node.resp_port),
        )
        django.setup()
        yield


@pytest.fixture
def client() -> Iterator[holdfast.Client]:
    """A client of the project's node, which therefore has applied each write that this client has read back."""
    with holdfast.Client(settings.HOLDFAST_ENDPOINT, follow_leader=False, timeout=servers.PATIENCE_SECONDS) as client:
        yield client


@pytest.fixture
def key() -> str:
    return uuid.uuid4().hex


@pytest.fixture(scope="session", params=list(servers.WORKERS))
def queue(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The name of a task queue whose worker is running."""
    # Makes the project's Celery application the current one.
    import shop.tasks  # noqa: F401

    with servers.worker(request.param, tmp_path_factory.mktemp("worker")):
        yield request.param
