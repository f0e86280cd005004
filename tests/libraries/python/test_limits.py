"""The rate limiters of `limits`, which Flask-Limiter and SlowAPI use."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from limits import parse, strategies
from limits.storage import storage_from_string

LIMIT = parse("20/day")


@pytest.fixture(params=[strategies.FixedWindowRateLimiter, strategies.SlidingWindowCounterRateLimiter])
def limiter(request, url):
    storage = storage_from_string(url)
    assert storage.check()
    return request.param(storage)


def test_concurrent_hits_stop_at_the_limit(limiter):
    user = f"busy {type(limiter).__name__}"
    with ThreadPoolExecutor(8) as pool:
        allowed = list(pool.map(lambda _: limiter.hit(LIMIT, user), range(80)))
    assert allowed.count(True) == 20
    assert not limiter.test(LIMIT, user)
    window = limiter.get_window_stats(LIMIT, user)
    assert window.remaining == 0
    assert window.reset_time > time.time()


def test_clear_and_reset_restore_the_allowance(limiter):
    user = f"cleared {type(limiter).__name__}"
    assert limiter.hit(LIMIT, user, cost=20)
    assert not limiter.hit(LIMIT, user)
    limiter.clear(LIMIT, user)
    assert limiter.hit(LIMIT, user, cost=20)
    assert limiter.storage.reset() >= 1
    assert limiter.get_window_stats(LIMIT, user).remaining == 20
