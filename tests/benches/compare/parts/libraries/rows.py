"""The loads of the part `libraries`, and their CPU targets."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from ...waves.workloads import Keys

LANGUAGES = {"rust": "Rust", "threads": "Python", "asyncio": "asyncio", "typescript": "TypeScript", "go": "Go"}
CALLERS = (1, 32)
SMALL = Keys("small/", 100)
#: Of a hit of get-or-load or the decorator, against the same library's Get.
OWN_GET_TARGET = 1.2
#: Of a near hit, against the Redis library's local hit.
LOCAL_HIT_TARGET = 0.5


@dataclass(frozen=True)
class Row:
    title: str
    #: What the application calls.
    op: str
    keys: Keys = SMALL
    #: The highest acceptable ratio to the Redis library's CPU: in any language, or by language and number of callers.
    target: float | None = None
    targets: Mapping[tuple[str, int], float] = field(default_factory=dict)
    languages: tuple[str, ...] = tuple(LANGUAGES)
    is_near: bool = False

    @property
    def writes(self) -> bool:
        return self.op in ("load-miss", "set")


_GET_TARGETS = {
    (language, callers): target
    for language, targets in {
        "threads": (1, 1),
        "asyncio": (0.8, 0.3),
        "typescript": (1.5, 1),
        "go": (1.5, 0.5),
    }.items()
    for callers, target in zip(CALLERS, map(float, targets), strict=True)
}
# Writes come last, so that their background work does not slow the reads.
ROWS = {
    "app-get": Row("Get", "get", targets=_GET_TARGETS),
    "app-batch": Row("Batch of 100", "batch", target=1.5),
    "app-100k": Row("Get of 100 KB", "get", Keys("medium/", 20, 100_000), 1.5),
    "app-1m": Row("Get of 1 MB", "get", Keys("large/", 4, 1_000_000)),
    "app-load-hit": Row("Get-or-load hit", "load-hit"),
    "app-decorator": Row("Decorator hit", "decorator", languages=("threads", "asyncio")),
    "app-near": Row("Near hit", "get", target=0.1, is_near=True),
    "app-near-load": Row("Near hit of get-or-load", "load-hit", target=0.1, is_near=True),
    "app-load-miss": Row("Get-or-load miss", "load-miss"),
    "app-set": Row("Set", "set", Keys("written/", 100)),
}
