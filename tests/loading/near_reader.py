"""Reads through a client with a near cache, and checks what every such read must satisfy."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from driver import Call, Event
from scene import Scene, until

#: The default of every library.
MAX_STALENESS_MS = 2000
#: Nodes and libraries count whole milliseconds.
ROUNDING_MS = 5


@dataclass(frozen=True)
class Read:
    state: str
    value: str
    is_near: bool
    verified_ms: float | None

    @staticmethod
    def of(event: Event) -> Read:
        assert not event.get("error"), event
        read = Read(event["state"], event.get("value") or "", bool(event.get("near")), event.get("verified_ms"))
        if read.is_near:
            assert read.state in ("fresh", "not_found"), f"the near cache kept {read}"
            assert read.verified_ms is not None, f"the near cache served an unproven {read}"
            assert 0 <= read.verified_ms <= MAX_STALENESS_MS, f"the near cache served {read} beyond its bound"
        return read

    @property
    def result(self) -> tuple[str, str]:
        return self.state, self.value

    def check_outdated(self, seconds: float) -> None:
        """Checks a read that began this long after a write was acknowledged, and does not reflect it."""
        if self.verified_ms is not None:
            assert self.verified_ms + ROUNDING_MS >= seconds * 1000, f"{self} missed a write of {seconds:.3f} s before"


@dataclass(frozen=True)
class NearReader:
    """Reads a scene's key. A stall of the machine can make any one read remote, so tests wait for a local one."""

    scene: Scene
    client: str = "near"
    #: `get`, or `call` for get-or-load.
    op: str = "get"

    def start(self) -> Call:
        return self.scene.app.call(self.scene.key, self.op, self.client)

    def read(self) -> Read:
        return Read.of(self.start().expect("result"))

    def batch(self, scenes: Sequence[Scene]) -> list[Read]:
        event = self.scene.app.batch([scene.key for scene in scenes], self.client).expect("result")
        assert not event.get("error"), event
        assert len(event["results"]) == len(scenes)
        return [Read.of(result) for result in event["results"]]

    def await_local(self, value: str, state: str = "fresh") -> None:
        """Reads until the near cache serves the key. Every read must have this result."""

        def is_local() -> bool:
            read = self.read()
            assert read.result == (state, value)
            return read.is_near

        until(f"{self.op} is served locally", is_local)

    def await_change(self, old: tuple[str, str], new: tuple[str, str], *, may_fail: bool = False) -> None:
        """Reads until a write that was acknowledged before this call shows. No read may claim to be verified since."""
        written_at = time.monotonic()

        def has_changed() -> bool:
            began_at = time.monotonic()
            event = self.start().expect("result")
            if may_fail and event.get("error"):
                return False
            read = Read.of(event)
            assert read.result in (old, new)
            if read.result == old:
                read.check_outdated(began_at - written_at)
            return read.result == new

        until(f"the client reads {new}", has_changed)
