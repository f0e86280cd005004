"""requests-cache, which keeps responses in strings and their redirects in one hash."""

import io
from collections import Counter

import pytest
from requests.adapters import HTTPAdapter
from requests_cache import CachedSession, RedisCache
from urllib3 import HTTPResponse

SITE = "http://origin.invalid"


class Origin(HTTPAdapter):
    """Answers without a network, and redirects /old/NAME to /new/NAME."""

    def __init__(self):
        super().__init__()
        self.calls = Counter()

    def send(self, request, **_):
        self.calls[request.path_url] += 1
        is_old = request.path_url.startswith("/old/")
        raw = HTTPResponse(
            io.BytesIO(b"\xff\0" + request.path_url.encode()),
            status=302 if is_old else 200,
            headers={"Location": request.url.replace("/old/", "/new/")} if is_old else {},
            preload_content=False,
            request_url=request.url,
        )
        return self.build_response(request, raw)


@pytest.fixture
def origin():
    return Origin()


@pytest.fixture
def session(request, client, origin):
    with CachedSession(backend=RedisCache(request.node.name, connection=client), expire_after=600) as session:
        session.mount(SITE, origin)
        yield session


def test_redirected_response_is_served_from_the_cache(session, origin, client):
    assert not session.get(f"{SITE}/old/a").from_cache
    again = session.get(f"{SITE}/old/a")
    assert again.from_cache
    assert again.content == b"\xff\0/new/a"
    assert origin.calls == {"/old/a": 1, "/new/a": 1}
    assert [client.type(key) for key in client.keys("test_redirected_*redirects")] == [b"hash"]


def test_redirects_are_listed_deleted_and_cleared(session):
    for number in range(30):
        session.get(f"{SITE}/old/{number}")
    redirects = session.cache.redirects
    assert len(redirects) == len(dict(redirects.items())) == len(list(redirects.keys())) == 30
    session.cache.delete(urls=[f"{SITE}/old/0", f"{SITE}/new/0"])
    assert len(redirects) == 29
    assert not session.get(f"{SITE}/old/0").from_cache
    session.cache.clear()
    assert len(redirects) == len(session.cache.responses) == 0
