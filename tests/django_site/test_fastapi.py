"""Loaders that use their request's SQLAlchemy session, under uvicorn."""

import os
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
import servers
from harness.process import request
from servers import until

REQUESTS = 1000
CLIENTS = 8
SEED = 1


@pytest.fixture
def port(tmp_path):
    with servers.uvicorn("orders_api:app", tmp_path) as port:
        yield port


def path(view, key, number, rng):
    """About a tenth of the requests fail in their query, and a tenth are cancelled during it."""
    is_cancelled = rng.random() < 0.1
    divisor = int(rng.random() >= 0.1)
    seconds, deadline = (0.3, rng.uniform(0.005, 0.1)) if is_cancelled else (0.01, servers.PATIENCE_SECONDS)
    # Neighbouring requests share a miss. In foreground mode, they also come back to refresh the key.
    name = number if view == "default" else number // 4 % 50
    return f"/{view}/{key}-{name}?divisor={divisor}&seconds={seconds}&deadline={deadline}"


def busy_connections():
    with psycopg.connect(host="127.0.0.1", port=os.environ["SHOP_POSTGRES_PORT"], user="postgres") as connection:
        statement = "select state from pg_stat_activity where application_name = 'orders' and state <> 'idle'"
        return connection.execute(statement).fetchall()


@pytest.mark.parametrize("view", ["threads", "dependency", "scoped", "default"])
def test_cancellations_and_errors_leave_no_connection_checked_out(port, view, key):
    rng = random.Random(SEED)
    paths = [path(view, key, number, rng) for number in range(REQUESTS)]
    with ThreadPoolExecutor(CLIENTS) as pool:
        responses = list(pool.map(lambda path: request(port, "GET", path), paths))
    statuses = Counter(status for status, _ in responses)
    assert set(statuses) == ({200, 502} if view == "threads" else {200, 502, 504}), statuses
    assert statuses[200] > REQUESTS / 2
    assert len({body for status, body in responses if status == 200}) > 50, "no key was refreshed"
    until("no connection is checked out", lambda: request(port, "GET", "/checked-out") == (200, "0"))
    until("PostgreSQL has no open transaction", lambda: not busy_connections())
