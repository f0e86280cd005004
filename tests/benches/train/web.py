"""An origin with several kinds of responses, and the requests of several kinds of HTTP clients."""

import email.utils
import hashlib
import json
import os
import re
import zlib
from random import Random

from compare.waves.driver import HttpChannel
from compare.waves.workloads import Exchange
from harness.origin import Origin

from .data import READ_KEYS, STORED_KEYS, Mix, Names, value

ORDERS = Names(b"/orders/%d", 300)
PAGES = Names(b"/repos/acme/widgets/issues?state=open&per_page=30&page=%d", 150)
# These two have `Vary`.
ARTICLES = Names(b"/articles/%d.json", 120)
LABELS = Names(b"/labels/%d?v=3", 30)
# Refreshed every two seconds.
RATES = Names(b"/rates/%d", 30)
UNSEEN = Names(b"/search?q=%x", 10**9)
EXPORTS = Names(b"/exports/%x.json", 10**9)
# These last a second or two. A quote has changed at each refresh, and a status has not.
QUOTES = Names(b"/quotes/%d", 1_000)
STATUSES = Names(b"/statuses/%d?full=1", 1_600)
UNSTORED = Names(b"/now/%d", 350)
CARTS = Names(b"/carts/%d", 150)
INBOXES = Names(b"/inbox/%d", 25)
CALLER_COUNT = 7
QUERY_COUNT = 60
URLS = Mix(((ORDERS, 35), (PAGES, 25), (ARTICLES, 28), (LABELS, 10), (RATES, 2)))

CLIENTS = (
    b"user-agent: curl/8.5.0\r\naccept: */*\r\n",
    b"User-Agent: Go-http-client/1.1\r\nAccept-Encoding: gzip\r\nX-Correlation-Id: ID\r\n",
    b"accept: application/json, text/plain, */*\r\nuser-agent: axios/1.7.9\r\naccept-encoding: gzip, compress\r\n"
    b"x-b3-traceid: ID\r\nx-b3-sampled: 0\r\nx-envoy-attempt-count: 1\r\nx-forwarded-for: 198.51.100.4\r\n"
    b"x-forwarded-proto: http\r\nx-request-id: ID\r\nconnection: keep-alive\r\n",
    b"Accept: application/vnd.api+json\r\nAccept-Language: de\r\nAccept-Encoding: gzip\r\nUser-Agent: okhttp/4.12.0\r\n"
    b"traceparent: 00-ID-00f067aa0ba902b7-00\r\ntracestate: app=1\r\nVia: 1.1 gateway\r\nConnection: Keep-Alive\r\n",
)
# By the start of the URL.
RESPONSE_HEADERS = {
    b"/orders": b"cache-control: max-age=7200\r\nserver: envoy\r\nx-envoy-upstream-service-time: 12\r\n",
    b"/repos": b"Cache-Control: public, max-age=3600, s-maxage=3600\r\nSurrogate-Key: issues widgets\r\n"
    b"Last-Modified: Tue, 04 Mar 2025 17:05:11 GMT\r\nX-Frame-Options: deny\r\nReferrer-Policy: no-referrer\r\n"
    b"Content-Security-Policy: default-src 'none'\r\nAccess-Control-Expose-Headers: ETag, Link, Retry-After\r\n"
    b"X-RateLimit-Remaining: 4711\r\nX-RateLimit-Reset: 1741107911\r\nX-Content-Type-Options: nosniff\r\n",
    b"/articles": b"Cache-Control: max-age=1800, stale-while-revalidate=60\r\nVary: Accept-Encoding\r\n"
    b"Server: Apache\r\nAccept-Ranges: bytes\r\nAge: 3\r\nVia: 1.1 cdn\r\n",
    b"/labels": b"cache-control: max-age=1800\r\nvary: Origin, Accept-Language\r\nvary: Accept\r\ncache-tag: all\r\n",
    b"/rates": b"Cache-Control: max-age=2\r\n",
    b"/quotes": b"Cache-Control: max-age=1\r\n",
    b"/statuses": b"Cache-Control: s-maxage=2\r\nLast-Modified: Tue, 04 Mar 2025 17:05:11 GMT\r\n",
    b"/now": b"Cache-Control: no-cache, no-store\r\nPragma: no-cache\r\n",
    b"/inbox": b"Cache-Control: private, max-age=600\r\n",
    b"/catalog/prices": b"Cache-Control: max-age=2\r\n",
}


class Site(Origin):
    """Serves `value` of the URL. Below /catalog, it serves that of the key which maps to the URL."""

    def __init__(self) -> None:
        super().__init__(bytes)

    def respond(self, request: bytes) -> bytes:
        url = request.split(b" ", 2)[1]
        # A quote is another resource each time.
        url += b"#%d" % self.calls if url.startswith(b"/quotes") else b""
        body = _body(url, request.partition(b"\r\n\r\n")[2])
        head = b"".join(headers for start, headers in RESPONSE_HEADERS.items() if url.startswith(start))
        head += b"Date: %s\r\nETag: %s\r\n" % (email.utils.formatdate(usegmt=True).encode(), _etag(url))
        head += b"X-Amzn-RequestId: %s\r\n" % os.urandom(12).hex().encode()
        # One response in four is sent again although it has not changed.
        if _etag(url) in request and self.calls % 4:
            return b"HTTP/1.1 304 Not Modified\r\n%s\r\n" % head
        head += b"Content-Type: application/json; charset=utf-8\r\nContent-Length: %d\r\n" % len(body)
        return b"HTTP/1.1 200 OK\r\n%s\r\n%s" % (head, body)


class WebChannel(HttpChannel):
    """Also takes responses without a body, and those of which only the status is known."""

    def expect(self, exchange: Exchange) -> None:
        if exchange.reply:
            super().expect(exchange)
            return
        head, body = self._receive_head(exchange)
        length = re.search(rb"(?i)\ncontent-length: (\d+)", head)
        if length and exchange.status != 304 and not exchange.request.startswith(b"HEAD"):
            while missing := int(length[1]) - len(body):
                body += self._receive(missing)


def every_response() -> list[Exchange]:
    """Returns a request for each URL and variant, so that later reads are hits."""
    pairs = [(url, CLIENTS[0]) for names in (ORDERS, PAGES, RATES) for url in names.all()]
    pairs += [(url, client) for client in CLIENTS for names in (ARTICLES, LABELS) for url in names.all()]
    return [Exchange(_request(b"GET", url, Random(url), client=client), value(url)) for url, client in pairs]


def proxy_read(random: Random) -> Exchange:
    url = URLS.pick(random)
    return Exchange(_request(b"GET", url, random), value(url))


def proxy_conditional(random: Random) -> Exchange:
    url = URLS.pick(random)
    if random.random() < 0.2:
        return Exchange(_request(b"GET", url, random, b'If-None-Match: "old"\r\n'), value(url))
    return Exchange(_request(b"GET", url, random, b"If-None-Match: %s\r\n" % _etag(url)), b"", 304)


def proxy_head(random: Random) -> Exchange:
    return Exchange(_request(b"HEAD", URLS.pick(random), random), b"")


def proxy_miss(random: Random) -> Exchange:
    url = UNSEEN.pick(random)
    return Exchange(_request(b"GET", url, random), value(url))


def proxy_large_miss(random: Random) -> Exchange:
    url = EXPORTS.pick(random)
    return Exchange(_request(b"GET", url, random), _body(url))


def proxy_hot_read(random: Random) -> Exchange:
    """Has so few URLs that it needs no fill."""
    url = ORDERS.pattern % random.randrange(20)
    return Exchange(_request(b"GET", url, random), value(url))


def every_expiring_response() -> list[Exchange]:
    return [_expiring_read(url) for url in QUOTES.all() + STATUSES.all()]


def proxy_refresh(random: Random) -> Exchange:
    """No URL is hot, so that most reads find theirs expired."""
    names = random.choice([QUOTES, STATUSES, STATUSES])
    return _expiring_read(names.pattern % random.randrange(names.count))


def proxy_unstored(random: Random) -> Exchange:
    url = UNSTORED.pick(random)
    return Exchange(_request(b"GET", url, random), value(url))


def proxy_write(random: Random) -> Exchange:
    """Also reads, so that the writes have responses to remove."""
    url, method = CARTS.pick(random), random.choice([b"POST", b"POST", b"PUT", b"PATCH", b"DELETE", b"GET", b"GET"])
    return _with_content(method, url, random, b"" if method in (b"DELETE", b"GET") else value(url + b"/new"))


def proxy_own_read(random: Random) -> Exchange:
    url, caller = INBOXES.pick(random), random.randrange(CALLER_COUNT)
    credential = (b"X-Api-Key: key-%012d\r\n" if caller % 2 else b"Cookie: theme=dark; session=%024d\r\n") % caller
    return Exchange(_request(b"GET", url, random, credential, CLIENTS[caller % len(CLIENTS)]), _body(url))


def proxy_graphql(random: Random) -> Exchange:
    return _with_content(b"POST", b"/api/gql", random, _query(random.randrange(QUERY_COUNT)))


def proxy_post_read(random: Random) -> Exchange:
    return _with_content(b"POST", b"/v2/embed", random, value(b"input/%d" % random.randrange(QUERY_COUNT)))


def rest_read(random: Random) -> Exchange:
    name = READ_KEYS.pick(random)
    return Exchange(_request(b"GET", b"/v1/kv/" + name, random), value(name))


def rest_stored_read(random: Random) -> Exchange:
    name = STORED_KEYS.pick(random)
    return Exchange(_request(b"GET", b"/v1/kv/" + name, random), value(name))


def rest_absent(random: Random) -> Exchange:
    return Exchange(_request(b"GET", b"/v1/kv/absent/%d" % random.randrange(10_000), random), b"", 404)


def rest_write(random: Random) -> Exchange:
    name = STORED_KEYS.pick(random)
    headers = b"Content-Type: text/plain\r\nContent-Length: %d\r\n" % len(value(name))
    return Exchange(_request(b"PUT", b"/v1/kv/%s?ttl=2h" % name, random, headers) + value(name), b"", 204)


def _expiring_read(url: bytes) -> Exchange:
    """Each URL has one client, and so one variant."""
    return Exchange(_request(b"GET", url, Random(url)), b"" if url.startswith(b"/quotes") else value(url))


def _body(url: bytes, content: bytes = b"") -> bytes:
    if url.startswith((b"/exports", b"/inbox")):
        # From 300 bytes to 48 KB, and for an export at least 3 KB.
        least = 3_000 if url.startswith(b"/exports") else 300
        size = least * (48_000 / least) ** Random(url).random()
        return b'"%s"' % hashlib.shake_128(url).hexdigest(int(size) // 2).encode()
    if content:
        return b'{"data": {"result": %s}}' % value(b"%d" % zlib.crc32(content))
    return value(url[1:] if url.startswith(b"/catalog") else url)


def _query(number: int) -> bytes:
    """Returns a GraphQL request of 150 bytes to 7 KB. Three requests share each document."""
    field = 'r%d: repository(owner: $owner, name: "widgets") { stars labels(last: 5) { nodes { name } } }'
    fields = " ".join(field % index for index in range(1 + (number // 3) ** 2 // 5))
    document = f"query Repositories($owner: String!) {{ {fields} }}"
    request = {"operationName": "Repositories", "query": document, "variables": {"owner": f"team{number}"}}
    return json.dumps(request).encode()


def _with_content(method: bytes, url: bytes, random: Random, content: bytes) -> Exchange:
    headers = b"content-type: application/json\r\ncontent-length: %d\r\n" % len(content) if content else b""
    request = _request(method, url, random, headers, Random(content).choice(CLIENTS))
    return Exchange(request + content, _body(url, content))


def _request(method: bytes, url: bytes, random: Random, headers: bytes = b"", client: bytes = b"") -> bytes:
    usual = (client or random.choice(CLIENTS)).replace(b"ID", b"%032x" % random.getrandbits(128))
    return b"%s %s HTTP/1.1\r\nHost: localhost:8080\r\n%s%s\r\n" % (method, url, usual, headers)


def _etag(url: bytes) -> bytes:
    return b'W/"%08x"' % zlib.crc32(url)
