"""The rules of a near cache (docs/dev/exchange.md), as more scenarios of the same table.

A stall of the machine can make any one read remote. A rule that needs a local hit at a given moment therefore holds
once it is seen in one attempt. A rule that forbids a result holds for every read.
"""

import signal
import time
from datetime import datetime
from functools import partial

from near_reader import MAX_STALENESS_MS, NearReader, Read
from scenarios import HOUR_MS, halt, scenario
from scene import until

near_scenario = partial(scenario, current_server=True)

OLD = ("fresh", "old")
NEW = ("fresh", "new")
#: The result of a read after each kind of write.
AFTER_WRITE = {
    "set": ("fresh", "written"),
    "delete": ("miss", ""),
    "invalidate": ("stale", "old"),
    "tag": ("stale", "old"),
    "prefix": ("miss", ""),
}
SMALL_CACHE_BYTES = 65_536
#: Longer than a follower takes to report a read to the leader.
REPORT_SECONDS = 1.5


def kept(s):
    """Returns the reader of a new key, whose value "old" is in the near cache and has a stale window."""
    other = s.with_other_key()
    other.tag = f"tag:{other.key}"
    other.call(ttl_ms=HOUR_MS, stale_ms=HOUR_MS, tags=[other.tag]).finish("old").result()
    other.await_stored(*OLD)
    reader = NearReader(other)
    reader.await_local("old")
    return reader


def stored_keys(s, values):
    scenes = [s.with_other_key() for _ in values]
    for scene, value in zip(scenes, values, strict=True):
        scene.store(value)
    return scenes


# ---- Failures ----


def tracking_node(nodes):
    return max(nodes, key=lambda node: node.metric("memory_budget_used_bytes", '"client_tracking"'))


def leader(nodes):
    until("a node leads", lambda: any(node.metric("is_leader") for node in nodes))
    return max(nodes, key=lambda node: node.metric("is_leader"))


def lose_node(s, choose, how):
    """Halts a node, changes a kept key through the others, and waits for local hits of the new value."""
    reader = kept(s)
    node = choose(s.nodes)
    halt(node.process, how)
    reader.scene.nodes = [other for other in s.nodes if other is not node]
    until("the other nodes take a write", lambda: reader.scene.try_store("new"))
    reader.await_change(OLD, NEW, may_fail=True)
    reader.await_local("new")
    return node


@near_scenario(nodes=3)
def near_cache_outlasts_lost_nodes_and_a_leader_change(s):
    first_leader = leader(s.nodes)
    frozen = lose_node(s, tracking_node, signal.SIGSTOP)
    frozen.process.send_signal(signal.SIGCONT)
    if frozen is not first_leader:
        until("the node is back", frozen.is_writable)
        frozen = lose_node(s, leader, signal.SIGSTOP)
        frozen.process.send_signal(signal.SIGCONT)
    until("the node is back", frozen.is_writable)
    lose_node(s, tracking_node, signal.SIGKILL)


@near_scenario()
def near_cache_of_a_paused_application_is_unproven(s):
    reader = kept(s)
    halt(s.app.process, signal.SIGSTOP)
    reader.scene.store("new")
    time.sleep(MAX_STALENESS_MS / 1000 + 0.2)
    # These are waiting when the application resumes, and so compete with the invalidation.
    calls = [NearReader(reader.scene, op=op).start() for op in ("get", "call") * 3]
    s.app.process.send_signal(signal.SIGCONT)
    assert {Read.of(call.expect("result")).result for call in calls} == {NEW}
    reader.await_local("new")


@near_scenario(nodes=1)
def near_value_ends_with_its_ttl_without_an_invalidation(s):
    [node] = s.nodes
    # The application starts before the lifetime does.
    kept(s)
    reader = NearReader(s)
    expires_at = 0

    def is_kept():
        nonlocal expires_at
        s.store("brief", "ttl=1s&stale_while_revalidate=0s&stale_if_error=0s")
        expires_at = time.monotonic() + 1
        return [reader.read().is_near for _ in range(3)][-1]

    until("the value is served locally", is_kept)
    # The proof outlasts the value, and a frozen node cannot announce its end.
    node.freeze()
    time.sleep(max(0, expires_at + 0.05 - time.monotonic()))
    call = reader.start()
    time.sleep(0.3)
    node.process.send_signal(signal.SIGCONT)
    assert not Read.of(call.expect("result")).is_near
    s.await_stored("miss")
    assert reader.read().result == ("miss", "")


# ---- Refreshes ----


def instant(text):
    return datetime.fromisoformat(text.replace("Z", "+00:00"))


@near_scenario()
def near_hits_earn_a_fetched_key_its_refresh(s):
    s.key = s.key.replace("key/", "fetched/")
    reader = NearReader(s)
    first = reader.read()
    remote_at = time.monotonic()

    def are_hits_counted():
        nonlocal remote_at
        if not reader.read().is_near:
            remote_at = time.monotonic()
        local_seconds = time.monotonic() - remote_at
        if local_seconds <= REPORT_SECONDS:
            return False
        found = s.inspect()
        now, last_read = instant(found["now"]), instant(found["forecast"]["last_read"])
        return (now - last_read).total_seconds() < local_seconds - REPORT_SECONDS and found["forecast"]["will_refresh"]

    until("local hits make the leader plan a refresh", are_hits_counted)
    until("the next value is served locally", lambda: (read := reader.read()).is_near and read.value != first.value)


@near_scenario()
def near_computed_value_is_refreshed_by_its_loader(s):
    loads, current, was_local = 0, "", False

    def is_refreshed_ahead():
        nonlocal loads, current, was_local
        # Each lifetime is longer, so that even a slow machine gets to see the last fifth of one.
        call = s.call("near", ttl_ms=3000 * (loads + 1))
        s.app.wait(lambda: call.has("loading") or call.has("result"))
        if not call.has("loading"):
            read = Read.of(call.expect("result"))
            assert read.value == current
            was_local |= read.is_near
            return False
        is_ahead = was_local and s.stored() == ("fresh", current)
        loads += 1
        current, was_local = f"value{loads}", False
        assert call.finish(current).result()[1] == current
        return is_ahead

    until("a value with local hits is refreshed while it is fresh", is_refreshed_ahead)
    assert NearReader(s).read().value == current


# ---- Local hits ----


@near_scenario()
def near_cache_serves_repeated_reads(s):
    # The driver overwrites each result, so every later read also shows that the cache has its own bytes.
    for op in ("get", "call"):
        [scene] = stored_keys(s, [op])
        for _ in range(3):
            NearReader(scene, op=op).await_local(op)

    s.store("shared")
    reader = NearReader(s)
    until("a remote read is verified", lambda: NearReader(s, "a").read().verified_ms is not None)
    assert not any(NearReader(s, "a").read().is_near for _ in range(3)), "a client without the option kept a value"

    def is_partly_local():
        reader.await_local("shared")
        before, after = stored_keys(s, ["before", "after"])
        reads = reader.batch([before, s, s.with_other_key(), after])
        assert [read.result for read in reads] == [
            ("fresh", "before"),
            ("fresh", "shared"),
            ("miss", ""),
            ("fresh", "after"),
        ]
        return [read.is_near for read in reads] == [False, True, False, False]

    until("a batch asks only for the keys that are not kept", is_partly_local)

    values = ["one", "two", "three"]
    scenes = stored_keys(s, values)

    def is_local():
        reads = reader.batch(scenes)
        assert [read.value for read in reads] == values
        return all(read.is_near for read in reads)

    for _ in range(2):
        until("a batch is served locally", is_local)


@near_scenario()
def near_cache_keeps_not_found_but_no_miss(s):
    reader = NearReader(s)
    assert {(read.state, read.is_near) for read in (reader.read() for _ in range(5))} == {("miss", False)}
    assert s.call("near").finish(not_found=True, ttl_ms=HOUR_MS).result() == ("not_found", "")
    reader.await_local("", "not_found")
    NearReader(s, op="call").await_local("", "not_found")
    s.store("new")
    reader.await_change(("not_found", ""), NEW)


@near_scenario()
def near_cache_is_bounded(s):
    size = 2000
    values = [f"{number:02}".ljust(size, "x") for number in range(48)]
    scenes = stored_keys(s, values)
    # The last keys are kept too, so a full cache evicts.
    for scene, value in zip(scenes, values, strict=True):
        NearReader(scene, "near-small").await_local(value[:100])
    reads = NearReader(s, "near-small").batch(scenes)
    assert [read.value for read in reads] == [value[:100] for value in values]
    assert sum(read.is_near for read in reads) <= SMALL_CACHE_BYTES // size

    s.store("x" * (SMALL_CACHE_BYTES + 1))
    reads = [NearReader(s, "near-small").read() for _ in range(3)]
    assert {(read.value, read.is_near) for read in reads} == {("x" * 100, False)}
    NearReader(s).await_local("x" * 100)


# ---- Writes ----


@near_scenario(own="near", of_another_client="b")
def near_cache_drops_only_what_a_write_covers(s, variant):
    bystander = kept(s)

    def spares_the_bystander(kind):
        reader = kept(s)
        bystander.await_local("old")
        reader.scene.write(kind, variant)
        if variant == "near":
            assert reader.read().result == AFTER_WRITE[kind]
        else:
            reader.await_change(OLD, AFTER_WRITE[kind])
        is_spared = bystander.read().is_near
        assert reader.batch([reader.scene])[0].result == AFTER_WRITE[kind]
        if kind == "set":
            reader.await_local("written")
        return is_spared

    for kind in AFTER_WRITE:
        until(f"another key stays local after a write of the kind `{kind}`", partial(spares_the_bystander, kind))


@near_scenario(placement=True)
def near_cache_is_right_with_placement(s):
    scenes = stored_keys(s, ["old"] * 12)
    readers = [NearReader(scene) for scene in scenes]

    def has_local_hits(result):
        reads = [reader.read() for reader in readers] + readers[0].batch(scenes)
        assert {read.result for read in reads} == {result}
        return any(read.is_near for read in reads)

    until("some keys are served locally", partial(has_local_hits, OLD))
    for reader in readers:
        until("the write is acknowledged", partial(reader.scene.try_store, "new"))
        reader.await_change(OLD, NEW)
    until("some keys are served locally again", partial(has_local_hits, NEW))
    for reader in readers:
        reader.scene.write("set", "near")
        assert reader.read().result == AFTER_WRITE["set"]
    until("some keys are served locally after the client's writes", partial(has_local_hits, AFTER_WRITE["set"]))
