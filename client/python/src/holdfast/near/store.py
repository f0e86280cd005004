"""The entries of a client's near cache. Streams change them under a lock, and a hit takes none."""

from __future__ import annotations

import math
import os
import threading
import time
from collections import OrderedDict

from ..answer import Found
from ..session import Session
from ..times import seconds
from ..waiting import Waiting
from .clock import JUMP_SECONDS, now, wall_offset
from .entry import NearEntry
from .options import NearCache
from .tracking import Tracking

#: After this many hits, a caller lets other threads, greenlets and tasks run, among them the streams' readers.
HITS_PER_TURN = 512
#: Not zero, because gevent then does not poll its sockets.
_TURN_SECONDS = 1e-9


class NearStore:
    def __init__(self, options: NearCache) -> None:
        self.max_staleness = seconds(options.max_staleness)
        #: Guards the entries, and the keys of each `Tracking`.
        self.lock = threading.Lock()
        #: The hits since the last `yield_turn`.
        self.hits = 0
        #: The oldest is first.
        self._entries: OrderedDict[bytes, NearEntry] = OrderedDict()
        self._free_bytes = self._max_bytes = options.max_bytes
        self._pid = os.getpid()
        self._wall_offset = wall_offset()[0]
        #: Calls that were sent before the last jump of the clock may be older than they seem.
        self._jumped_at = -math.inf

    def look_up(self, key: bytes, session: Session) -> Found | None:
        """Returns the key's entry if it may be served to the session."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        # A message drops its entries before it replaces the proof, so the proof must be read before `until`.
        proven_at, position = entry.tracking.proof
        at = now()
        if not -JUMP_SECONDS < time.time() - at - self._wall_offset < JUMP_SECONDS:
            self.check_clock()
            at = now()
        if at >= entry.until or at - proven_at > self.max_staleness or os.getpid() != self._pid:
            return None
        if position not in session.covered_by and not session.is_covered_by(position):
            return None
        if entry.seen_by is not session.lineage:
            lineage = session.lineage
            session.see_encoded(entry.token)
            entry.seen_by = lineage
        entry.is_used = True
        self.hits += 1
        if at >= entry.report_at:
            entry.report_at = at + entry.report_interval
            entry.tracking.report(entry)
        found = object.__new__(Found)
        fields = found.__dict__
        fields["value"] = entry.value
        fields["_reading"] = (entry, position, at - entry.sent_at, at - proven_at)
        return found

    async def yield_turn(self, waiting: Waiting) -> None:
        self.hits = 0
        await waiting.sleep(_TURN_SECONDS)

    def track(self) -> Tracking:
        return Tracking(self)

    def check_clock(self) -> None:
        """Drops all entries if the wall clock has jumped. Regular checks keep a drift from adding up to a jump."""
        offset, error = wall_offset()
        if abs(offset - self._wall_offset) > JUMP_SECONDS + error:
            with self.lock:
                self._jumped_at = now()
                for key in list(self._entries):
                    self.drop(key)
                self._wall_offset = offset
        elif error < JUMP_SECONDS / 100:
            self._wall_offset = offset

    def add(self, entry: NearEntry) -> None:
        """Stores an entry whose key has none. The caller holds the lock."""
        if entry.size > self._max_bytes or entry.sent_at <= self._jumped_at:
            return
        # Hits continue meanwhile, so the second chances are limited.
        chances = len(self._entries)
        while self._free_bytes < entry.size:
            oldest = next(iter(self._entries.values()))
            if oldest.is_used and chances:
                oldest.is_used, chances = False, chances - 1
                self._entries.move_to_end(oldest.key)
            else:
                self.drop(oldest.key)
        self._free_bytes -= entry.size
        entry.tracking.keys.add(entry.key)
        self._entries[entry.key] = entry

    def drop(self, key: bytes) -> None:
        """Removes the key's entry, if it has one. The caller holds the lock."""
        if entry := self._entries.get(key):
            entry.until = -math.inf
            del self._entries[key]
            entry.tracking.keys.discard(key)
            self._free_bytes += entry.size
