"""Compares direct and proxied calls to an HTTPS origin in Node, which speaks HTTP/2 and compresses with gzip."""

import http.client
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
import requests
from api import DEFAULTS, call, until
from harness.process import free_ports, spawn
from harness.tls import Credentials

SCRIPT = Path(__file__).with_name("http2.cjs")
# Longer than a caller may leave a response unread.
LONG_SECONDS = 135


def serve(stack, directory, *options):
    files, [port] = Credentials.create(directory), free_ports(1)
    command = ["node", SCRIPT, "serve", port, files.cert, files.key, *options]
    server = stack.enter_context(spawn(command, directory / "origin.log", is_graceful=False))
    url = f"https://127.0.0.1:{port}"
    server.wait_until_ready(lambda: curl(f"{url}/uploads", files.ca).returncode == 0)
    return SimpleNamespace(url=url, files=files, ca=str(files.ca), http={"url": url, "tls": {"ca": str(files.ca)}})


def curl(url, ca, *options):
    command = ["curl", "-sf", "--noproxy", "*", "--cacert", ca, *options, url]
    return subprocess.run(command, capture_output=True, check=False)


@pytest.fixture(scope="module")
def origin(tmp_path_factory):
    with ExitStack() as stack:
        yield serve(stack, tmp_path_factory.mktemp("origin"))


@pytest.fixture(scope="module")
def nodes(origin, start_for_module):
    timeouts = {"response_timeout": "10min", "idle_timeout": "10min"}
    return start_for_module(origin.http, nodes=3, proxy=timeouts, **DEFAULTS)


@pytest.fixture
def ways(origin, nodes):
    """The base URL of each way to the origin."""
    follower, _, leader = (f"http://127.0.0.1:{node.proxy_port}" for node in nodes)
    return {"direct": origin.url, "follower": follower, "leader": leader}


def everywhere(ways, observe):
    """Makes an observation on all ways at once, and returns it if they agree."""
    with ThreadPoolExecutor() as pool:
        seen = dict(zip(ways, pool.map(observe, ways, ways.values()), strict=True))
    assert seen == dict.fromkeys(ways, seen["direct"])
    return seen["direct"]


def uploads(origin):
    return requests.get(f"{origin.url}/uploads", verify=origin.ca, timeout=30).json()


@pytest.mark.parametrize("query", ["bytes=1000&length", "bytes=1000", "bytes=100000&length", "bytes=100000"])
def test_cut_response_fails_and_is_not_stored(origin, ways, query):
    whole = curl(f"{origin.url}/text", origin.ca).stdout

    def read_twice(way, url):
        first, second = (curl(f"{url}/cut?{query}&{way}", origin.ca) for _ in range(2))
        # Without a length, curl itself takes a reset with NO_ERROR for the end.
        has_failed = first.returncode != 0 or (way == "direct" and "length" not in query)
        return has_failed, second.stdout == whole

    assert everywhere(ways, read_twice) == (True, True)


@pytest.mark.parametrize("length", ["", "60000", "6000000"])
def test_abandoned_upload_is_never_complete(origin, ways, length):
    def abandon(way, url):
        target = f"/upload?abandoned={length}&{way}"
        subprocess.run(["node", SCRIPT, "abandon", url + target, origin.ca, length], check=True)
        until(lambda: uploads(origin).get(target) != "running")
        return uploads(origin).get(target, "abandoned")

    assert everywhere(ways, abandon) == "abandoned"


def test_abandoned_rest_write_is_not_stored(origin, nodes):
    port = nodes[0].client_port
    subprocess.run(["node", SCRIPT, "abandon", f"http://127.0.0.1:{port}/v1/kv/half", origin.ca], check=True)
    assert call(port, "/v1/kv/whole", "PUT", b"x").status < 300
    assert call(port, "/v1/kv/half").status == 404


@pytest.mark.parametrize("is_stored", [False, True])
def test_range_has_the_plain_bytes(origin, ways, is_stored):
    text = curl(f"{origin.url}/text", origin.ca).stdout
    ranges = [(0, 9999), (10000, 19999), (150000, 150999)]

    def read(way, url):
        def get(**headers):
            return requests.get(f"{url}/text?{way}={is_stored}", headers=headers, verify=origin.ca, timeout=30)

        if is_stored:
            assert get().headers["Content-Encoding"] == "gzip"
        parts = [get(Range=f"bytes={first}-{last}") for first, last in ranges]
        return [(part.status_code, part.content) for part in parts], get().content

    assert everywhere(ways, read) == ([(206, text[first : last + 1]) for first, last in ranges], text)


def test_early_refusal_reaches_a_caller_that_sends_everything_first(origin, ways):
    def upload(way, url):
        address = urlsplit(url).netloc
        if way == "direct":
            connection = http.client.HTTPSConnection(address, timeout=30, context=origin.files.context)
        else:
            connection = http.client.HTTPConnection(address, timeout=30)
        with closing(connection):
            seen = []
            for _ in range(3):
                connection.request("PUT", "/refuse", bytes(20 << 20))
                response = connection.getresponse()
                seen.append((response.status, response.read()))
            return seen

    assert everywhere(ways, upload) == [(401, b"the token has expired")] * 3


def test_upload_goes_on_after_an_early_success(origin, ways):
    def upload(way, url):
        target = f"/upload?early&{way}"
        assert requests.put(url + target, bytes(20 << 20), verify=origin.ca, timeout=30).text == "accepted"
        until(lambda: uploads(origin)[target] != "running")
        return uploads(origin)[target]

    assert everywhere(ways, upload) == 20 << 20


@pytest.mark.parametrize("size", [1000, 100_000])
def test_writes_survive_goaway(origin, ways, size):
    def upload(way, url):
        def put(number):
            return requests.put(f"{url}/upload?{way}={size}-{number}", bytes(size), verify=origin.ca, timeout=30).text

        with ThreadPoolExecutor(16) as pool:
            return set(pool.map(put, range(150)))

    assert everywhere(ways, upload) == {str(size)}


def test_upload_reaches_an_origin_without_http1(start, stack, tmp_path_factory):
    [node] = start(serve(stack, tmp_path_factory.mktemp("origin"), "only-http2").http)
    assert call(node.proxy_port, "/upload", "PUT", bytes(1 << 20)).body == b"%d" % (1 << 20)


def test_busy_origin_may_delay_pings_and_handshakes(origin, ways):
    def write(way, url):
        # The others must connect while the origin is busy with the leader's call.
        time.sleep(0 if way == "leader" else 1)
        return curl(f"{url}/busy?seconds={9 if way == 'leader' else 0}", origin.ca, "--data", "{}").stdout

    assert everywhere(ways, write) == b"report"


def test_calls_last_as_long_as_the_timeouts_allow(origin, ways):
    def parts():
        for _ in range(LONG_SECONDS):
            time.sleep(1)
            yield bytes(100_000)

    def call_slowly(way, url):
        slow = f"{url}/slow?seconds={LONG_SECONDS}&{way}"
        calls = [("PUT", f"{url}/upload?long&{way}", parts()), ("POST", slow, b"{}"), ("GET", slow, None)]
        calls.append(("GET", f"{slow}&events", None))

        def send(method, url, body):
            return requests.request(method, url, data=body, verify=origin.ca, timeout=2 * LONG_SECONDS).text

        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda call: send(*call), calls))

    news = "data: news\n\n"
    assert everywhere(ways, call_slowly) == [str(LONG_SECONDS * 100_000), news, news, f"data: hello\n\n{news}"]
