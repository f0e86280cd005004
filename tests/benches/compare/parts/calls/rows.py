"""The loads of the `calls` and `latency` parts, and the origin that counts what each of them caused."""

import json
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from random import Random

from harness.origin import Origin

from ...waves import api
from ...waves.workloads import Exchange

CALLERS, HIT_CALLERS = 25, 50
# About 19 KB, as a generated client sends with all the fragments of a page.
DOCUMENT = "query Page($id: ID!) {\n  user(id: $id) {\n%s  }\n}\n" % "".join(f"    ...F{n}\n" for n in range(100))
DOCUMENT += "".join(
    f"fragment F{n} on User {{\n  list{n}: orders(first: 20, filter: {{status: OPEN}}) {{\n"
    "    edges { node { id total createdAt items { sku name } } }\n    pageInfo { endCursor }\n  }\n}\n"
    for n in range(100)
)


class Call(Enum):
    """What the origin saw of a request, and how it responded."""

    FETCH = "unconditional read"
    CHANGED = "revalidation with 200"
    UNCHANGED = "revalidation with 304"
    WRITE = "write"


class Kind(Enum):
    """A kind of request. Its value is the first segment of the URL."""

    HIT = b"hit"
    MISS = b"miss"
    CHANGED = b"changed"
    UNCHANGED = b"unchanged"
    NO_STORE = b"live"
    WRITE = b"write"
    PER_CALLER = b"own"
    GRAPHQL = b"graphql"
    POST_READ = b"search"


# The call that each request must cause. The other kinds are hits.
CALLS = {
    Kind.MISS: Call.FETCH,
    Kind.NO_STORE: Call.FETCH,
    Kind.CHANGED: Call.CHANGED,
    Kind.UNCHANGED: Call.UNCHANGED,
    Kind.WRITE: Call.WRITE,
}
REFRESHES = (Kind.CHANGED, Kind.UNCHANGED)
POSTS = (Kind.GRAPHQL, Kind.POST_READ)


@dataclass(frozen=True)
class CallRow:
    title: str
    kind: Kind
    # The highest acceptable ratio of Holdfast's CPU time to that of the control, or else of nginx.
    target: float | None = None
    size: int = 1_000
    callers: int = CALLERS
    waves_per_slice: int = 8
    # The number of resources that are requested in turn. With 0, none is requested twice.
    resources: int = 0
    nodes: int = 3
    # Settings of Holdfast's proxy.
    proxy: Mapping[str, object] = field(default_factory=dict)
    # Another row, which Holdfast serves in the same rounds.
    control: "CallRow | None" = None

    def exchange(self, number: int, *, is_fill: bool = False) -> Exchange:
        """Returns a side's request of that number. With `is_fill`, returns the read that stores its resource."""
        number = number % self.resources if self.resources else number
        url = b"/%s/%d/users/%d?fields=name,email" % (self.kind.value, self.size, number)
        body, etag = api.resource(url + b"#2" if self.kind is Kind.CHANGED and not is_fill else url)
        method, headers, content = b"GET", b"", b""
        if self.kind is Kind.PER_CALLER:
            headers = b"Authorization: Bearer %040x\r\n" % Random(number % self.callers).getrandbits(160)
        elif self.kind in POSTS:
            method, content = b"POST", json.dumps({"variables": {"id": url.decode()}, "query": DOCUMENT}).encode()
            url = b"/" + self.kind.value
        elif self.kind is Kind.WRITE and not is_fill:
            method, content = b"PUT", body
        if content:
            headers = b"Content-Type: application/json\r\nContent-Length: %d\r\n" % len(content)
        return Exchange(api.request(url, _RANDOM, method, headers) + content, body, header=etag.encode())


class CountingOrigin(Origin):
    """Serves the requests of `CallRow`. The first response of a refresh row lasts a second, and the next a day."""

    def __init__(self) -> None:
        super().__init__(bytes)
        self.counts: Counter[Call] = Counter()

    def respond(self, request: bytes) -> bytes:
        if not self.is_up:
            return super().respond(request)
        method, url, _ = request.split(b" ", 2)
        if method == b"POST" and (variable := re.search(rb'"id": "(.*?)"', request)):
            url = variable[1]
        kind, call, cache_control = Kind(url.split(b"/")[1]), Call.FETCH, api.LASTING
        if method == b"PUT":
            call = Call.WRITE
        elif kind is Kind.NO_STORE:
            cache_control = "no-store"
        elif kind in REFRESHES and api.resource(url)[1].encode() in request:
            call = CALLS[kind]
        elif kind in REFRESHES:
            cache_control = "public, max-age=1"
        self.counts[call] += 1
        url += b"#2" if call is Call.CHANGED else b""
        return api.response(url, cache_control, is_modified=call is not Call.UNCHANGED)


def _hit(title: str, kind: Kind, target: float | None = None, size: int = 1_000) -> CallRow:
    return CallRow(title, kind, target, size, HIT_CALLERS, resources=1_000)


_RANDOM = Random(0)
_POST_READ = CallRow("a `post_reads` hit", Kind.POST_READ, callers=HIT_CALLERS, waves_per_slice=4, resources=200)
ROWS = {
    "miss-1k": CallRow("Miss, 1 KB", Kind.MISS, 3.0),
    "miss-lone": CallRow("Miss, 1 KB, one caller", Kind.MISS, 4.0, callers=1, waves_per_slice=20),
    "miss-20k": CallRow("Miss, 20 KB", Kind.MISS, 3.5, size=20_000, waves_per_slice=4),
    "refresh-200": CallRow("Refresh that gets a 200", Kind.CHANGED),
    "refresh-304": CallRow("Refresh that gets a 304", Kind.UNCHANGED),
    "no-store": CallRow("`no-store`, one node", Kind.NO_STORE, 1.6, resources=200, nodes=1),
    "no-store-all": CallRow(
        "`no-store`, `fallback: all`", Kind.NO_STORE, 2.0, resources=200, proxy={"fallback": "all"}
    ),
    "write": CallRow("Write", Kind.WRITE, 8.0, waves_per_slice=4, resources=1_000, proxy={"allow_writes": True}),
    "hit": _hit("Plain hit, 1 KB", Kind.HIT),
    "caller-1k": _hit("Hit with `per_caller`, 1 KB", Kind.PER_CALLER, 0.9),
    "caller-20k": _hit("Hit with `per_caller`, 20 KB", Kind.PER_CALLER, 1.1, 20_000),
    "graphql": replace(
        _POST_READ,
        title="GraphQL hit, 19 KB document",
        kind=Kind.GRAPHQL,
        target=1.2,
        proxy={"graphql": ["/graphql"], "post_reads": ["/search"]},
        control=_POST_READ,
    ),
}
