"""The options of a get-or-load call."""

from __future__ import annotations

from dataclasses import dataclass

from ..times import Seconds, seconds

#: The server's default lease timeout.
_LEASE_SECONDS = 60.0


@dataclass
class Terms:
    """See `get_or_load` for the fields."""

    ttl: Seconds | None = None
    stale_while_revalidate: Seconds | None = None
    stale_if_error: Seconds | None = None
    content_type: str = ""
    lease_timeout: Seconds | None = None
    fetch_on_miss: bool = True
    fetch_on_stale_threshold: Seconds | None = None
    foreground: bool | None = None

    def __post_init__(self) -> None:
        check_modes(self.foreground, self.fetch_on_miss)
        if not self.fetch_on_miss:
            self.foreground = False

    @property
    def lease_seconds(self) -> float:
        return _LEASE_SECONDS if self.lease_timeout is None else seconds(self.lease_timeout)


def check_modes(foreground: bool | None, fetch_on_miss: bool) -> None:
    if foreground and not fetch_on_miss:
        raise ValueError("fetch_on_miss=False loads in the background, so it cannot be combined with foreground=True")
