"""Endpoints as callers write them."""

from __future__ import annotations

import re
from collections.abc import Iterable

from .security import Tls

_ENDPOINT = re.compile(r"(?:(?P<scheme>https?)://)?(?P<address>(?:\[[0-9a-fA-F:.]+\]|[^\s/:\[\]]+):\d{1,5})")


def addresses(endpoints: str | Iterable[str], tls: Tls | None) -> tuple[list[str], Tls | None]:
    """As `host:port`, and how they are encrypted: `https://` before all of them is as `tls` with the system's CAs."""
    endpoints = [endpoints] if isinstance(endpoints, str) else list(endpoints)
    if not endpoints:
        raise ValueError("no endpoints configured: add at least one host:port")
    found = {endpoint: _ENDPOINT.fullmatch(endpoint) for endpoint in endpoints}
    schemes = set()
    nodes = []
    for endpoint, match in found.items():
        if match is None:
            raise ValueError(f"endpoint `{endpoint}` is not host:port, http://host:port or https://host:port")
        schemes.add(match["scheme"])
        nodes.append(match["address"])
    if "http" in schemes and tls is not None:
        raise ValueError("an endpoint uses http, but TLS is enabled: use https:// or omit the scheme")
    if "https" in schemes and tls is None:
        # What answers name as the leader has no scheme: one has to do for all.
        if schemes != {"https"}:
            raise ValueError("only some endpoints use https: use the same scheme for all")
        tls = Tls()
    return nodes, tls
