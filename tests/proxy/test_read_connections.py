"""A read is sent again if a reused connection closes. That must not double the load on a failing origin."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from api import Api, call

CONNECTIONS = 8


def test_origin_that_drops_every_request_gets_one_extra_call(start: Callable[..., list], own_api: Api) -> None:
    [node] = start({"url": own_api.url})
    paths = [f"/{number}" for number in range(CONNECTIONS)]
    together = threading.Barrier(CONNECTIONS, timeout=20)

    def respond(_: object) -> tuple:
        together.wait()
        return 200, {"Cache-Control": "no-store"}, b"content"

    def read(path: str) -> int:
        return call(node.proxy_port, path).status

    own_api.routes = dict.fromkeys(paths, respond)
    with ThreadPoolExecutor(CONNECTIONS) as readers:
        assert set(readers.map(read, paths)) == {200}

    own_api.requests.clear()
    own_api.routes = {f"/dropped{path}": lambda _: None for path in paths}
    assert set(map(read, own_api.routes)) == {502}
    assert len(own_api.requests) == CONNECTIONS + 1
