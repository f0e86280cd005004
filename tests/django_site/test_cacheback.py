"""Unmodified django-cacheback keeps its results in Holdfast, through Django's `RedisCache`."""

import os
import pickle

import pytest
from django.test import override_settings
from servers import until


@pytest.fixture
def legacy(queue):
    from shop import legacy

    with override_settings(CACHEBACK_TASK_QUEUE=queue):
        yield legacy


def is_from_worker(result):
    """django-cacheback refreshes in the caller if it cannot enqueue a task, which must not pass for a refresh."""
    return result is not None and result[0] != os.getpid()


def test_result_is_stored_set_and_deleted(legacy, client, key):
    price, job = legacy.price, legacy.price.job
    first = price(key)
    assert price(key) == first
    stored = job.cache.make_key(job.key(*job.prepare_args(price.fn, key)))
    assert pickle.loads(client.get(stored).value)[1] == first

    job.set(price.fn, key, "known")
    assert price(key) == "known"
    job.delete(price.fn, key)
    assert job.raw_get(price.fn, key) is None
    assert price(key) not in (first, "known")


def test_worker_refreshes_an_invalidated_result(legacy, key):
    first = legacy.price(key)
    assert not is_from_worker(first)
    legacy.price.job.invalidate(legacy.price.fn, key)
    until("the worker has stored a result", lambda: is_from_worker(legacy.price(key)))


def test_stale_result_is_served_while_a_worker_refreshes_it(legacy, key):
    job = legacy.AlwaysStale()
    first = job.get(key)
    assert job.get(key) == first
    until("the worker has stored a result", lambda: is_from_worker(job.raw_get(key)[1]))


def test_worker_fills_a_miss(legacy, key):
    job = legacy.Deferred()
    assert job.get(key) is None
    until("the worker has stored a result", lambda: is_from_worker(job.get(key)))
