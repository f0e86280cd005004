"""Checks how the benchmark reads a trace, and what its driver counts."""

import gzip
import lzma
import sys
import time
from argparse import ArgumentTypeError
from contextlib import ExitStack
from pathlib import Path

import pytest
from compare import trace
from compare.parts.origin import traces
from compare.parts.origin.caches import Cache, new_value
from compare.parts.origin.driver import Phase, Read, drive
from compare.parts.origin.writes import Write
from harness.origin import Origin
from harness.process import cpu_clock, spawn


@pytest.fixture
def load(tmp_path):
    def load(content, options=""):
        (tmp_path / "trace").write_bytes(content)
        return trace.load(str(tmp_path / "trace"), options.split())

    return load


@pytest.mark.parametrize("pack", [bytes, gzip.compress, lzma.compress])
def test_keys_are_any_text(load, pack):
    content = "\ufeff/a b\r\n\r\n12 größe\r\n/a b\r\n".encode()
    assert load(pack(content), "rate=2").reads == [(0, 0), (0.5, 1), (1, 0)]


def test_whole_seconds_are_sorted_and_spread(load):
    assert load(b"102 c\n100 a\n100\tb\n").reads == [(0, 0), (0.5, 1), (2, 2)]
    assert load(b"1.5 a\n1.5 b\n2 a\n").reads == [(0, 0), (0, 1), (0.5, 0)]


def test_speed_scales_all_times(load):
    fast = load(b"0 a\n20 b\n50 a\n", "ttl=50 warm-up=10 latency=1 speed=10")
    assert (fast.ttl_seconds, fast.latency_seconds) == (5, 0.1)
    assert [[read[:2] for read in phase.reads] for phase in traces.split(fast)] == [[(0, 0)], [(1, 1), (4, 0)]]


@pytest.mark.parametrize(
    ("content", "options", "message"),
    [
        (b"\n", "", "no reads"),
        (b"0 a\n\nnan b\n", "", "line 3 is 'nan b'"),
        (b"a\nb\n", "", "needs rate="),
        (b"0 a\n1 b\n", "rate=5", "remove rate="),
        ("0 a\n".encode("utf-16"), "", "UTF-16"),
        (lzma.compress(b"0 a\n")[:-4], "", "cannot read"),
        (gzip.compress(b"0 a\n", mtime=0)[:-4], "", "cannot read"),
        (b"0 a\n9 b\n", "warm-up=10", "must outlast"),
        (b"0 a\n9 b\n", "speed=60", "at least 2 s"),
        (b"0 a\n9 b\n", "speed=0", "above 0"),
        (b"0 a\n9 b\n", "ttl=5min", "without a sign or a unit"),
        (b"0 a\n9 b\n", "other.txt", "its own --trace"),
    ],
)
def test_bad_trace_is_refused(load, content, options, message):
    with pytest.raises(ArgumentTypeError, match=message):
        load(content, options)


def test_busy_trace_outlasts_its_warm_up_at_its_rate():
    busy = trace.load(str(traces.BUSY_TRACE), traces.BUSY_OPTIONS)
    _, measured = traces.split(busy)
    assert measured.reads[-1].seconds > 2 * busy.ttl_seconds
    assert len(measured.reads) / measured.reads[-1].seconds == pytest.approx(2_000, rel=0.01)


def test_driver_counts_each_outcome():
    # Each origin stands in for its own cache.
    origins = {"miss": Origin(new_value), "stale": Origin(lambda: b"%f" % (time.monotonic() - 60))}
    caches = [Cache(name, origin, 5, [], [origin.port]) for name, origin in origins.items()]
    reads = [Read(number / 50, number, number % 3) for number in range(10)]
    up, down = Phase("Up", reads), Phase("Down", reads, is_origin_up=False)
    with ExitStack() as stack:
        drive([(caches, [up, down])], stack)
    assert up.counts["miss"].waited == 10
    outcomes = [(it.reads, it.calls, it.stale, it.failed) for phase in (up, down) for it in phase.counts.values()]
    assert outcomes == [(10, 10, 0, 0), (10, 10, 10, 0), (10, 10, 0, 10), (10, 10, 0, 10)]


def test_driver_counts_the_reads_of_written_keys() -> None:
    frozen = new_value()
    current, cached = Origin(new_value), Origin(new_value)
    respond = cached.respond
    # It stands in for a cache that passes writes on, and keeps its first response.
    hit = b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(frozen), frozen)
    cached.respond = lambda request: respond(request) if request.startswith(b"POST") else hit
    caches = [Cache(name, origin, 60, [], [origin.port]) for name, origin in (("current", current), ("cached", cached))]
    phase = Phase("Writes", [Read(0, 0, 0), Read(2, 0, 0), Read(2, 1, 0)], writes=[Write(0.1, 0, 0)])
    with ExitStack() as stack:
        drive([(caches, [phase])], stack)
    outcomes = [(it.calls, it.written.writes, it.written.reads, it.written.outdated) for it in phase.counts.values()]
    assert outcomes == [(3, 1, 2, 0), (3, 1, 2, 1)]
    assert max(phase.counts["current"].written.ages) == 0
    assert max(phase.counts["cached"].written.ages) >= 2


def test_replay_charges_each_cache_its_own_cpu(tmp_path: Path) -> None:
    with ExitStack() as stack:
        caches = []
        for name, code in (("busy", "while True: pass"), ("idle", "import time; print(flush=True); time.sleep(60)")):
            server = stack.enter_context(spawn([sys.executable, "-c", code], tmp_path / name))
            origin = Origin(new_value)
            caches.append(Cache(name, origin, 5, [server], [origin.port], is_api=True))
        server.wait_until_ready(server.log.read_text)
        busy, respond = caches[0], caches[0].origin.respond

        def respond_after_work(request: bytes) -> bytes:
            # A loaded machine may give the process little CPU in a fixed time.
            enough = cpu_clock(busy.servers[0].process.pid) + 0.01
            busy.servers[0].wait_until_ready(lambda: cpu_clock(busy.servers[0].process.pid) > enough)
            return respond(request)

        busy.origin.respond = respond_after_work
        phase = Phase("Replay", [Read(0, 0, 0), Read(0.5, 1, 0)])
        drive([(caches, [phase])], stack)
    assert [counts.failed for counts in phase.counts.values()] == [0, 0]
    assert phase.counts["idle"].cpu_seconds < 0.01 < phase.counts["busy"].cpu_seconds
