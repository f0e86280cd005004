"""Traffic of a typical JSON API: requests and responses with a dozen headers each, and a body for each URL."""

import email.utils
import hashlib
import uuid
from dataclasses import dataclass
from functools import lru_cache
from random import Random

from harness.origin import Origin

from .workloads import Exchange, ProxyGets

# From this size on, a URL begins with /large/, for which nginx uses `sendfile`.
LARGE_BYTES = 10_000
REQUEST = (
    b"%s %s HTTP/1.1\r\n"
    b"Host: my-api.internal\r\n"
    b"User-Agent: python-requests/2.32.3\r\n"
    b"Accept: application/json\r\n"
    b"Accept-Encoding: gzip, deflate, br\r\n"
    b"Accept-Language: en-US,en;q=0.9\r\n"
    b"Connection: keep-alive\r\n"
    b"X-Request-Id: %032x\r\n"
    b"X-Forwarded-For: 192.0.2.%d\r\n"
    b"X-Forwarded-Proto: https\r\n"
    b"Traceparent: 00-%032x-%016x-00\r\n"
)
LASTING = "public, max-age=86400"
RESPONSE = (
    "HTTP/1.1 {status}\r\n"
    "Server: gunicorn\r\n"
    "Date: {date}\r\n"
    "{content}"
    "Last-Modified: Mon, 06 Jan 2025 09:30:00 GMT\r\n"
    "ETag: {etag}\r\n"
    "Cache-Control: {cache_control}\r\n"
    "Cache-Tag: users\r\n"
    "X-Request-Id: {request_id}\r\n"
    "X-RateLimit-Limit: 5000\r\n"
    "X-Content-Type-Options: nosniff\r\n"
    "Strict-Transport-Security: max-age=31536000\r\n"
    "Access-Control-Allow-Origin: *\r\n"
    "{vary}\r\n"
)


@dataclass(frozen=True)
class ApiGets(ProxyGets):
    """Proxy reads from `ApiOrigin`. Each response must have its URL's body and ETag."""

    has_vary: bool = False

    def pipeline(self, random: Random) -> Exchange:
        return self._api_get(self.keys.pick(random), random)

    def store(self, name: bytes) -> Exchange:
        return self._api_get(name, Random(name))

    def _api_get(self, name: bytes, random: Random) -> Exchange:
        kind = b"varied" if self.has_vary else b"large" if self.keys.value_bytes >= LARGE_BYTES else b"small"
        url = b"/%s/%d/%s?fields=name,email" % (kind, self.keys.value_bytes, name)
        body, etag = resource(url)
        return Exchange(request(url, random), body, header=etag.encode())


class ApiOrigin(Origin):
    """Serves the URLs of `ApiGets`."""

    def __init__(self) -> None:
        super().__init__(bytes)

    def respond(self, request: bytes) -> bytes:
        return response(request.split(b" ", 2)[1])


def request(url: bytes, random: Random, method: bytes = b"GET", headers: bytes = b"") -> bytes:
    """Returns the head of a request. `headers` has whole lines to add."""
    return REQUEST % (method, url, *(random.getrandbits(bits) for bits in (128, 8, 128, 64))) + headers + b"\r\n"


def response(url: bytes, cache_control: str = LASTING, *, is_modified: bool = True) -> bytes:
    body, etag = resource(url)
    head = RESPONSE.format(
        status="200 OK" if is_modified else "304 Not Modified",
        date=email.utils.formatdate(usegmt=True),
        content=f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n" if is_modified else "",
        etag=etag,
        cache_control=cache_control,
        request_id=uuid.uuid4(),
        vary="Vary: Accept-Encoding, Accept\r\n" if url.startswith(b"/varied/") else "",
    )
    return head.encode() + (body if is_modified else b"")


# The limit holds all URLs of a row of hits.
@lru_cache(maxsize=4_096)
def resource(url: bytes) -> tuple[bytes, str]:
    """Returns the body and the ETag of a URL, whose second segment is the body's size. The body is valid GraphQL."""
    text = hashlib.shake_128(url).hexdigest(int(url.split(b"/")[2]) // 2 - 10)
    return f'{{"data":{{"text":"{text}"}}}}'.encode(), f'"{text[:16][::-1]}"'
