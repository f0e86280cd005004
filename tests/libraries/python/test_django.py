"""Django's RedisCache and django-redis."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from django.conf import settings
from django.core.cache.backends.redis import RedisCache
from django_redis.cache import RedisCache as DjangoRedisCache

settings.configure()

# django-redis documents a URL that ends in /1.
BACKENDS = {"django": (RedisCache, 0), "django-redis": (DjangoRedisCache, 1)}


@pytest.fixture(params=BACKENDS)
def cache(request, url):
    backend, database = BACKENDS[request.param]
    return backend(f"{url}/{database}", {})


@pytest.fixture
def django_redis(url):
    return DjangoRedisCache(f"{url}/1", {})


def test_set_get_and_delete(cache):
    cache.set("user", {"name": "Ada"})
    assert cache.get("user") == {"name": "Ada"}
    assert cache.has_key("user")
    assert cache.delete("user")
    assert cache.get("user", "missing") == "missing"


def test_add_keeps_the_first_value(cache):
    assert cache.add("first", 1)
    assert not cache.add("first", 2)
    assert cache.get_or_set("first", 3) == 1


@pytest.mark.parametrize("count", [3, 1200])
def test_set_many_stores_values_and_timeouts(cache, url, request, count):
    values = {f"many:{count}:{number}": f"value {number}" for number in range(count)}
    assert not cache.set_many(values, timeout=600)
    assert cache.get_many(list(values)) == values
    _, database = BACKENDS[request.node.callspec.params["cache"]]
    assert 0 < redis.from_url(f"{url}/{database}").ttl(cache.make_key(f"many:{count}:2")) <= 600
    cache.delete_many(list(values))
    assert cache.get_many(list(values)) == {}


def test_touch_changes_the_timeout(cache):
    cache.set("touched", "value")
    assert cache.touch("touched", None)
    assert cache.get("touched") == "value"
    assert cache.touch("touched", 0)
    assert cache.get("touched") is None
    assert not cache.touch("touched", 60)


def test_concurrent_incr_is_exact(cache):
    cache.set("visits", 0)
    with ThreadPoolExecutor(8) as pool:
        counts = list(pool.map(lambda _: cache.incr("visits"), range(200)))
    assert sorted(counts) == list(range(1, 201))
    assert cache.decr("visits", 50) == 150


def test_incr_of_a_missing_key_fails(cache):
    with pytest.raises(ValueError):
        cache.incr("uncounted")
    assert not cache.has_key("uncounted")


def test_incr_version_moves_the_value(cache):
    cache.set("versioned", "value")
    assert cache.incr_version("versioned") == 2
    assert (cache.get("versioned"), cache.get("versioned", version=2)) == (None, "value")


def test_clear_empties_only_its_database(cache, url):
    other = redis.from_url(f"{url}/2")
    other.set(cache.make_key("cleared"), "kept")
    cache.set("cleared", "value")
    cache.clear()
    assert cache.get("cleared") is None
    assert other.get(cache.make_key("cleared")) == b"kept"


def test_ttl_expire_and_persist(django_redis):
    django_redis.set("timed", "value", timeout=600)
    assert 300 < django_redis.ttl("timed") <= 600
    assert django_redis.expire("timed", 300)
    assert 0 < django_redis.pttl("timed") <= 300_000
    assert django_redis.persist("timed")
    assert django_redis.ttl("timed") is None


def test_keys_and_delete_pattern(django_redis):
    matching = [f"report:{number:02}" for number in range(30)]
    for key in [*matching, "reporter"]:
        django_redis.set(key, "value")
    assert sorted(django_redis.keys("report:*")) == matching
    assert sorted(django_redis.iter_keys("report:*")) == matching
    assert django_redis.delete_pattern("report:*") == 30
    assert django_redis.keys("report*") == ["reporter"]


def test_lock_is_released(django_redis):
    with django_redis.lock("job", timeout=600, blocking_timeout=30):
        assert not django_redis.lock("job").acquire(blocking=False)
    assert django_redis.lock("job").acquire(blocking=False)
