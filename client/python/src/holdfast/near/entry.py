"""One result in the near cache."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..v1 import cache_pb2 as v1

if TYPE_CHECKING:
    from .tracking import Tracking

#: The approximate memory of an entry's objects and of its places in the tables.
_OVERHEAD_BYTES = 600
#: A hit is reported at most this often in the value's lifetime, or else once in so many seconds.
_REPORTS_PER_LIFETIME = 8
_REPORT_SECONDS_MAX = 60.0


class NearEntry:
    """Holds only bytes, because a part of a message would keep the whole message in memory."""

    __slots__ = (
        "_answer",
        "_replica",
        "is_used",
        "key",
        "report_at",
        "report_interval",
        "seen_by",
        "sent_at",
        "size",
        "token",
        "tracking",
        "until",
        "value",
    )

    def __init__(
        self,
        tracking: Tracking,
        key: bytes,
        answer: v1.Answer,
        replica: bytes,
        token: bytes,
        sent_at: float,
        keep_ms: int,
    ) -> None:
        self.tracking = tracking
        self.key = key
        self.value = answer.value if answer.HasField("value") else None
        self.token = token
        self.sent_at = sent_at
        #: When it may be served no more. Dropping the entry sets this too, for readers that have already found it.
        self.until = sent_at + keep_ms / 1000
        #: Whether it had a hit since eviction last passed it.
        self.is_used = False
        #: The lineage of the last session that has seen `token`.
        self.seen_by: object = None
        self.report_at = sent_at
        self.report_interval = _REPORT_SECONDS_MAX
        if answer.HasField("ttl_ms"):
            lifetime = (answer.age_ms + answer.ttl_ms) / 1000
            self.report_interval = min(lifetime / _REPORTS_PER_LIFETIME, _REPORT_SECONDS_MAX)
        rest = v1.Answer()
        rest.CopyFrom(answer)
        rest.ClearField("value")
        self._answer = rest.SerializeToString()
        self._replica = replica
        self.size = _OVERHEAD_BYTES + len(key) + len(self.value or b"") + len(self._answer) + len(token)

    @property
    def answer(self) -> v1.Answer:
        """The answer as it was received, without its value."""
        return v1.Answer.FromString(self._answer)

    @property
    def replica(self) -> v1.Replica:
        return v1.Replica.FromString(self._replica)
