"""The contract of get-or-load (docs/dev/loading.md), as scenarios that every library must pass.

Clients with different names share nothing but the cluster, like separate processes.
"""

import os
import signal
import time
from dataclasses import dataclass
from functools import partial

from driver import COMMANDS, PATIENCE_SECONDS
from harness.process import request
from scene import QUIET_SECONDS, until

ALL = tuple(COMMANDS)
#: A blocking Python call cannot be cancelled.
CANCELLABLE = tuple(library for library in ALL if library != "threads")
#: The libraries whose first load can outlive its caller, in background mode.
DETACHING = ("rust", "go", "typescript")
#: Longer than a lease that is not renewed.
LAPSE_SECONDS = 8
HOUR_MS = 3_600_000


@dataclass(frozen=True)
class Scenario:
    name: str
    run: object
    libraries: tuple
    #: The size of a cluster of its own, or 0 for the shared one.
    nodes: int
    #: The libraries are also tested against the previous release, which has other defaults.
    needs_current_server: bool
    #: Uses the shared cluster whose nodes each hold only some shards.
    needs_placement: bool


TABLE = []


def scenario(libraries=ALL, nodes=0, current_server=False, placement=False, **variants):
    """Adds the function to the table, once for each variant, which is its second argument."""

    def add(function):
        runs = {f"{function.__name__}-{name}": partial(function, variant=it) for name, it in variants.items()}
        for name, run in (runs or {function.__name__: function}).items():
            TABLE.append(Scenario(name, run, libraries, nodes, current_server, placement))

    return add


def halt(process, how):
    """Returns once all threads of the process have stopped or ended."""
    process.send_signal(how)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


def results(calls):
    return {call.result() for call in calls}


# ---- Leases ----


@scenario(killed=signal.SIGKILL, frozen=signal.SIGSTOP)
def dead_holder_costs_seconds(s, variant):
    holder = s.process()
    # The longest lease timeout outlasts the test, so only the missing renewals can admit the next caller.
    holder.call(s.key, lease_timeout_ms=300_000).loading()
    time.sleep(2)
    halt(holder.process, variant)
    assert s.call().loading(s.target(15)).finish("next").result() == ("fresh", "next")
    assert s.stored() == ("fresh", "next")


@scenario(awaiting=0, blocking=(LAPSE_SECONDS + 1) * 1000)
def slow_loader_keeps_its_lease(s, variant):
    waiter = s.app
    slow = s.process().call(s.key, block_ms=variant).loading()
    calls = [waiter.call(s.key), slow.driver.call(s.key)]
    s.keep_waiting(calls, LAPSE_SECONDS)
    assert results([slow.finish("slow"), *calls]) == {("fresh", "slow")}


@scenario()
def stalled_holder_still_stores_its_value(s):
    holder = s.process()
    stalled = holder.call(s.key).loading()
    halt(holder.process, signal.SIGSTOP)
    time.sleep(LAPSE_SECONDS)
    s.call().loading()
    holder.process.send_signal(signal.SIGCONT)
    assert stalled.finish("first").result() == ("fresh", "first")
    assert s.stored() == ("fresh", "first")


@scenario(same_client="a", other_client="b")
def hung_loader_is_replaced_after_the_lease_timeout(s, variant):
    hung = s.call(lease_timeout_ms=2000).loading()
    assert s.call(variant).finish("next").result() == ("fresh", "next")
    hung.finish("late").result()
    assert s.stored() == ("fresh", "next")


@scenario()
def result_after_the_lease_timeout_is_stored(s):
    slow = s.call(lease_timeout_ms=1000).loading()
    time.sleep(2.5)
    assert slow.finish("late").result() == ("fresh", "late")
    assert s.stored() == ("fresh", "late")


@scenario(nodes=3, killed=signal.SIGKILL, frozen=signal.SIGSTOP)
def lease_outlives_its_leader(s, variant):
    slow = s.call().loading()
    halt(s.nodes[-1].process, variant)
    s.nodes = s.nodes[:-1]
    time.sleep(LAPSE_SECONDS)
    waiter = s.process().call(s.key)
    s.keep_waiting([waiter])
    assert results([slow.finish("slow"), waiter]) == {("fresh", "slow")}


# ---- Outages ----


@scenario(nodes=1, dead=signal.SIGKILL, frozen=signal.SIGSTOP)
def callers_share_a_load_without_a_cluster(s, variant):
    [last] = s.connected_clients(1)
    halt(s.nodes[0].process, variant)
    calls = s.calls(30)
    # Each call joins the load only once its own read has failed, and this call's read starts after theirs.
    s.app.call("last", client=last).loading(s.target(2.5) if variant == signal.SIGKILL else PATIENCE_SECONDS)
    s.only_loader(calls).finish("direct")
    assert results(calls) == {("fresh", "direct")}
    s.load_in_turn(["a"] * 20, 1.5)


@scenario(nodes=1)
def first_caller_loads_at_once_if_connections_are_refused(s):
    clients = s.connected_clients(8)
    halt(s.nodes[0].process, signal.SIGKILL)
    s.load_in_turn(clients, 2.5)


@scenario(nodes=1)
def caching_resumes_after_an_outage(s):
    s.call().finish("stored").result()
    halt(s.nodes[0].process, signal.SIGSTOP)
    assert s.app.call("other").finish("direct").result() == ("fresh", "direct")
    s.nodes[0].process.send_signal(signal.SIGCONT)

    def is_cached():
        call = s.call()
        s.app.wait(lambda: call.has("loading") or call.has("result"))
        return (call.finish("direct") if call.has("loading") else call).result() == ("fresh", "stored")

    until("the stored value is served", is_cached)
    s.delete()
    assert s.call().finish("new").result() == ("fresh", "new")
    assert s.stored() == ("fresh", "new")


@scenario(nodes=3)
def caller_loads_at_once_without_a_quorum(s):
    s.store("stored")
    assert s.call().result() == ("fresh", "stored")
    clients = s.connected_clients(8)
    for node in s.nodes[1:]:
        node.process.kill()
    until("the node has no leader", lambda: request(s.nodes[0].admin_port, "GET", "/readyz/write")[0] != 200)
    # The survivor reports for how long it has had no leader, and a library compares that with its timeout.
    time.sleep(6)
    s.load_in_turn([*clients, *["a"] * 4], 1.8)
    assert s.call().result() == ("fresh", "stored")


@scenario(("go",), nodes=1)
def known_deadline_leaves_time_to_load(s):
    app = s.app
    halt(s.nodes[0].process, signal.SIGSTOP)
    assert app.call(s.key, deadline_ms=3000).finish("direct").result() == ("fresh", "direct")


@scenario(CANCELLABLE, nodes=1)
def callers_with_deadlines_recover_from_a_frozen_cluster(s):
    app = s.app
    halt(s.nodes[0].process, signal.SIGSTOP)
    app.call("first", deadline_ms=2000).result()
    assert app.call(s.key, deadline_ms=2000).finish("direct").result() == ("fresh", "direct")


# ---- Sharing ----


@scenario(entry=False, released=True)
def callers_of_all_clients_share_one_load(s, variant):
    calls = [call for client in "abc" for call in s.calls(5, client, released=variant)]
    s.only_loader(calls).finish("shared")
    assert {value for _, value in results(calls)} == {"shared"}
    assert s.stored() == ("fresh", "shared")


@scenario(entry=False, released=True)
def waiter_never_gets_a_placeholder(s, variant):
    s.key = f"async/{s.key}"
    first = s.call().loading()
    waiter = s.call("b", released=variant)
    s.keep_waiting([waiter])
    first.finish("real")
    assert waiter.result()[1] == "real"


@scenario(nodes=1)
def callers_share_a_value_that_is_too_large(s):
    calls = s.calls(10)
    s.only_loader(calls).finish("x", repeat=1_200_000)
    assert results(calls) == {("fresh", "x" * 100)}
    assert {call.expect("result")["size"] for call in calls} == {1_200_000}
    # The first completion is that of the application's warm-up.
    s.await_ended_lease("completed", before=1)
    assert s.call("b").loading(s.target(3))


@scenario(CANCELLABLE, nodes=1)
def last_caller_cancels_the_load_and_releases_its_lease(s):
    first = s.call().loading()
    second = s.call()
    s.keep_waiting([second])
    second.cancel()
    assert second.result() == ("cancelled", "")
    first.cancel()
    first.expect("aborted")
    s.await_ended_lease("abandoned")
    assert s.call("b").loading(s.target(3)).finish("next").result() == ("fresh", "next")


@scenario()
def callers_share_the_loaders_error(s):
    calls = s.calls(10)
    s.only_loader(calls).finish(error=True)
    assert results(calls) == {("loader", "")}
    s.stored()
    assert s.call().result() == (("loader", "") if s.library == "rust" else ("failing", "loader"))
    assert s.call("b").result() == ("failing", "")


@scenario()
def waiter_takes_over_from_a_client_that_stores_nothing(s):
    first = s.call().loading()
    calls = s.calls(5, "b")
    s.keep_waiting(calls)
    first.finish("x", repeat=1_200_000)
    s.only_loader(calls).finish("small")
    assert results(calls) == {("fresh", "small")}


# ---- Callers that leave ----


def leave_to_a_waiter(s, seconds=QUIET_SECONDS, **options):
    """Returns a call that was cancelled during its load, and one that had waited for that load."""
    first = s.call(**options).loading()
    second = s.call(**options)
    s.keep_waiting([second], seconds)
    first.cancel()
    assert first.result() == ("cancelled", "")
    return first, second


@scenario(CANCELLABLE, entry=False, released=True)
def hung_load_fails_only_its_caller(s, variant):
    first, second = leave_to_a_waiter(s, released=variant)
    second.loading()
    third = s.call()
    s.keep_waiting([third])
    assert second.finish("second").result()[1] == "second"
    assert third.result() == ("fresh", "second")
    assert s.stored() == ("fresh", "second")
    first.expect("aborted")


@scenario(CANCELLABLE)
def second_hung_load_is_replaced_too(s):
    _, second = leave_to_a_waiter(s)
    second.loading()
    third = s.call()
    s.keep_waiting([third])
    second.cancel()
    assert third.finish("third").result() == ("fresh", "third")
    assert s.stored() == ("fresh", "third")


@scenario()
def hung_load_of_a_patient_caller_is_replaced(s):
    first = s.call().loading()
    hasty = s.call(deadline_ms=4000)
    time.sleep(QUIET_SECONDS)
    patient = s.call()
    assert hasty.result() == ("deadline", "")
    assert patient.finish("second").result() == ("fresh", "second")
    assert s.stored() == ("fresh", "second")
    assert not first.has("aborted")
    assert first.finish("late").result()[1] in ("late", "second")
    assert s.stored() == ("fresh", "second")


@scenario(DETACHING)
def background_load_outlives_its_caller_and_the_first_value_wins(s):
    first, second = leave_to_a_waiter(s, foreground=False)
    second.loading()
    first.finish("first")
    assert second.result() == ("fresh", "first")
    assert s.stored() == ("fresh", "first")
    second.expect("aborted")


@scenario(CANCELLABLE, alone=False, despite_an_unrelated_tag=True)
def slow_background_load_outlives_impatient_callers(s, variant):
    first, second = leave_to_a_waiter(s, LAPSE_SECONDS, foreground=False)
    second.loading()
    if variant:
        s.write("tag")
    third = s.call()
    s.keep_waiting([third])
    second.cancel()
    s.keep_waiting([third])
    (first if s.library in DETACHING else second).finish("slow")
    assert third.result() == ("fresh", "slow")
    assert s.stored() == ("fresh", "slow")


@scenario(DETACHING)
def error_after_its_caller_left_is_not_shared(s):
    first, second = leave_to_a_waiter(s, foreground=False)
    second.loading()
    third = s.call()
    first.finish(error=True)
    s.keep_waiting([third])
    assert results([second.finish("own"), third]) == {("fresh", "own")}
    assert s.stored() == ("fresh", "own")


@scenario(CANCELLABLE)
def error_of_a_caller_that_took_over_is_shared(s):
    _, second = leave_to_a_waiter(s)
    second.loading()
    third = s.call()
    s.keep_waiting([third])
    assert results([second.finish(error=True), third]) == {("loader", "")}


@scenario(CANCELLABLE, nodes=1)
def hung_load_fails_only_its_caller_without_a_cluster(s):
    app = s.app
    halt(s.nodes[0].process, signal.SIGKILL)
    assert app.call("other").finish("direct").result() == ("fresh", "direct")
    _, second = leave_to_a_waiter(s)
    assert second.finish("second").result() == ("fresh", "second")


@scenario()
def loaders_error_is_freed_after_its_backoff(s):
    s.key = f"brief/{s.key}"
    call = s.call().finish(error=True)
    assert call.result() == ("loader", "")

    def is_freed():
        s.app.send("collect", 0)
        return s.app.wait(lambda: call.has("freed"), 0.5)

    until("the error is freed", is_freed)


@scenario()
def loaders_error_is_kept_during_a_long_backoff(s):
    assert s.call().finish(error=True).result() == ("loader", "")
    time.sleep(4)
    assert s.call().result() == (("loader", "") if s.library == "rust" else ("failing", "loader"))


# ---- Foreground mode ----


@scenario(entry={}, released={"released": True}, explicit={"foreground": True})
def foreground_caller_waits_for_its_refresh(s, variant):
    s.store_stale("old")
    call = s.call(**variant).loading()
    assert results([s.call(client) for client in "ab"]) == {("stale", "old")}
    assert not call.has("result")
    assert call.finish("new").result()[1] == "new"
    assert s.stored() == ("fresh", "new")


@scenario()
def failed_foreground_refresh_returns_the_old_value(s):
    s.store_stale("old")
    assert s.call().finish(error=True).result() == ("stale", "old")


@scenario(CANCELLABLE)
def foreground_loader_ends_before_its_call(s):
    first, second = leave_to_a_waiter(s, foreground=True, linger_ms=500)
    assert first.has("aborted")
    second.loading()
    third = s.call(foreground=True)
    s.keep_waiting([third])
    second.cancel()
    assert second.result() == ("cancelled", "")
    assert second.has("aborted")
    assert third.finish("third").result() == ("fresh", "third")
    assert s.stored() == ("fresh", "third")


@scenario(CANCELLABLE)
def loader_is_cancelled_with_its_call_by_default(s):
    first, second = leave_to_a_waiter(s, linger_ms=500)
    assert first.has("aborted")
    assert second.finish("second").result() == ("fresh", "second")


# A Rust call cannot delay its own drop.
@scenario(("asyncio", "go", "typescript"), finishes=True, is_deserted=False)
def cancelled_call_stays_for_a_slow_load_that_others_need(s, variant):
    _, second = leave_to_a_waiter(s, LAPSE_SECONDS)
    second.loading()
    third = s.call()
    s.keep_waiting([third])
    second.cancel()
    s.keep_waiting([third])
    assert not second.has("result")
    if variant:
        second.finish("slow")
        assert third.result() == ("fresh", "slow")
    else:
        third.cancel()
    assert second.result() == ("cancelled", "")
    assert second.has("aborted") != variant


# ---- After an invalidation ----


def load_and_invalidate(s, by_tag=False, **options):
    s.call(ttl_ms=HOUR_MS, tags=[s.tag], **options).finish("old").result()
    s.invalidate(**({"tag": s.tag} if by_tag else {}))


@scenario(current_server=True, key=(False, {}), tag=(True, {}), background=(False, {"foreground": False}))
def all_callers_get_the_new_value_after_an_invalidation(s, variant):
    by_tag, options = variant
    load_and_invalidate(s, by_tag)
    calls = [call for client in "ab" for call in s.calls(3, client, **options)]
    s.only_loader(calls).finish("new")
    assert results(calls) == {("fresh", "new")}


@scenario(current_server=True)
def invalidated_value_is_the_fallback_of_all_callers(s):
    load_and_invalidate(s)
    calls = s.calls(2) + s.calls(2, "b")
    s.only_loader(calls).finish(error=True)
    assert results(calls) == {("stale_on_error", "old")}


@scenario(current_server=True)
def not_found_reaches_all_callers_after_an_invalidation(s):
    load_and_invalidate(s)
    calls = s.calls(2) + s.calls(2, "b")
    s.only_loader(calls).finish(not_found=True, ttl_ms=10_000)
    assert results(calls) == {("not_found", "")}
    s.await_stored("miss")
    assert s.call().finish(error=True).result() == ("loader", "")


@scenario(current_server=True)
def removed_value_is_no_fallback(s):
    load_and_invalidate(s)
    first = s.call().loading()
    waiter = s.call("b")
    s.keep_waiting([waiter])
    first.finish("expired", ttl_ms=0)
    assert waiter.finish(error=True).result() == ("loader", "")


@scenario(current_server=True)
def waiter_does_not_take_an_overtaken_value(s):
    overtaken = s.call().loading()
    s.invalidate()
    holder = s.call("b").loading()
    waiter = s.call("c")
    s.keep_waiting([waiter], 0.5)
    overtaken.finish("old").result()
    s.keep_waiting([waiter], 1)
    assert results([holder.finish("new"), waiter]) == {("fresh", "new")}


@scenario(call=("key", {"stale_ms": 10_000}), policy=("lenient", {}))
def explicit_window_outlasts_an_invalidation(s, variant):
    prefix, options = variant
    s.key = f"{prefix}/{s.key}"
    load_and_invalidate(s, **options)
    refresh = s.call(foreground=False, **options)
    assert refresh.result() == ("stale", "old")
    refresh.finish("new")
    s.await_stored("fresh", "new")


@scenario(current_server=True)
def hung_refresh_soon_delays_only_its_caller(s):
    load_and_invalidate(s)
    hung = s.call().loading()
    assert results([s.call("a"), s.call("b")]) == {("stale_on_error", "old")}
    s.serve_in_turn(("stale_on_error", "old"))
    assert not hung.has("result")


@scenario(CANCELLABLE, nodes=1, current_server=True)
def callers_do_not_wait_for_one_hung_refresh_after_another(s):
    load_and_invalidate(s)
    # Calls that each waited for seconds would miss this deadline, but a stall of the machine would not.
    deadline = time.monotonic() + PATIENCE_SECONDS
    for ended in range(10):
        hung = s.call().loading()
        time.sleep(1.1)
        assert s.call("b").result() == ("stale_on_error", "old")
        hung.cancel()
        hung.result()
        s.await_ended_lease("abandoned", before=ended)
    assert time.monotonic() < deadline


# ---- Loads within a loader ----


@scenario(miss=False, refresh=True)
def inner_call_refreshes_a_stale_value(s, variant):
    price = s.with_other_key()
    price.store_stale("old")
    if variant:
        s.store_stale("old")
    assert s.call().nest(price.key).finish("new").result() == ("fresh", "new")
    s.await_stored("fresh", "new")


@scenario(failing=True, loaded_by_another=False)
def result_built_from_a_stale_value_is_stale(s, variant):
    price = s.with_other_key()
    price.store_stale("old")
    if not variant:
        price.call("b").loading()
    page = s.call()
    inner = page.nest(price.key)
    if variant:
        inner.finish(error=True)
    assert results([inner, page]) == {("stale", "old")}
    s.await_stored("stale", "old")


@scenario(miss=False, refresh=True)
def loader_does_not_wait_for_its_own_key(s, variant):
    if variant:
        s.store_stale("old")
    assert s.call().nest(s.key).finish("inner").result() == ("fresh", "inner")
    s.await_stored("fresh", "inner")


@scenario()
def loader_does_not_wait_for_an_enclosing_key(s):
    outer = s.call()
    outer.nest(s.with_other_key().key).nest(s.key).finish("inner")
    assert outer.result() == ("fresh", "inner")


# ---- Changes during a load ----


@scenario(nodes=1, **{kind: kind for kind in ("set", "delete", "invalidate", "tag", "prefix")})
def failed_write_closes_the_clients_load(s, variant):
    app = s.app
    halt(s.nodes[0].process, signal.SIGKILL)
    before = app.call(s.key).loading()
    s.write(variant)
    assert s.call().finish("new").result() == ("fresh", "new")
    assert before.finish("old").result() == ("fresh", "old")


@scenario(invalidate="invalidate", tag="tag")
def caller_reads_its_own_change_despite_stale_windows(s, variant):
    before = s.call(tags=[s.tag]).loading()
    s.write(variant)
    after = s.call(tags=[s.tag])
    time.sleep(QUIET_SECONDS)
    assert before.finish("old").result()[1] == "old"
    assert after.finish("new").result() == ("fresh", "new")


@scenario()
def load_does_not_undo_a_write(s):
    call = s.call().loading()
    s.store("written")
    assert call.finish("loaded").result()[1] == "loaded"
    assert s.stored() == ("fresh", "written")


@scenario(deleted=lambda s: s.delete(), invalidated=lambda s: s.invalidate(), tag=lambda s: s.invalidate(tag=s.tag))
def caller_after_a_change_does_not_get_the_earlier_load(s, variant):
    no_windows = {"stale_ms": 0, "stale_if_error_ms": 0}
    before = s.call(**no_windows).loading()
    variant(s)
    after = s.call(**no_windows)
    time.sleep(0.5)
    assert before.finish("old", tags=[s.tag]).result()[1] == "old"
    assert after.finish("new", tags=[s.tag]).result() == ("fresh", "new")
    assert s.stored() == ("fresh", "new")


@scenario(too_large={"value": "x", "repeat": 1_200_000}, failed={"error": True})
def caller_after_an_invalidation_does_not_get_an_unstored_outcome(s, variant):
    before = s.call().loading()
    s.invalidate()
    after = s.call()
    time.sleep(0.5)
    before.finish(**variant).result()
    assert after.finish("new").result() == ("fresh", "new")


@scenario()
def result_tag_invalidated_during_the_load_counts(s):
    call = s.call(stale_ms=HOUR_MS).loading()
    s.invalidate(tag=s.tag)
    state, value = call.finish("old", tags=[s.tag]).result()
    assert value == "old"
    assert (state, s.stored()) == ("stale", ("stale", "old"))


# ---- Stale values ----


@scenario()
def stale_value_is_marked_and_refreshed_once(s):
    s.store_stale("old")
    calls = s.calls(5, foreground=False) + s.calls(5, "b", foreground=False)
    assert results(calls) == {("stale", "old")}
    assert s.app.wait(lambda: any(call.has("loading") for call in calls))
    time.sleep(1)
    (refresh,) = [call for call in calls if call.has("loading")]
    refresh.finish("new")
    s.await_stored("fresh", "new")
    assert s.call().result() == ("fresh", "new")


@scenario()
def failed_load_falls_back_to_a_marked_value(s):
    s.store("old", "ttl=1ms&stale_if_error=1h")
    s.await_stored("stale_on_error", "old")
    call = s.call().loading()
    # A caller with a fallback joins no flight.
    assert results([s.call("a"), s.call("b")]) == {("stale_on_error", "old")}
    assert call.finish(error=True).result() == ("stale_on_error", "old")
    assert s.call().result() == ("stale_on_error", "old")


@scenario()
def caller_with_a_fallback_waits_for_the_policys_soft_timeout(s):
    s.key = f"patient/{s.key}"
    s.store("old", "ttl=1ms&stale_while_revalidate=0s&stale_if_error=1h")
    s.await_stored("stale_on_error", "old")
    first = s.call().loading()
    waiter = s.call("b")
    s.keep_waiting([waiter])
    assert results([first.finish("new"), waiter]) == {("fresh", "new")}


@scenario(current_server=True)
def default_window_is_short(s):
    s.call(ttl_ms=1000).finish("old").result()
    s.await_stored("stale", "old")
    s.call().loading()
    assert s.call("b").result() == ("stale", "old")
    s.await_stored("stale_on_error", "old")


@scenario(
    current_server=True,
    default=("key", {}, "stale_on_error"),
    of_the_call=("key", {"stale_ms": 10_000}, "stale"),
    of_the_policy=("lenient", {}, "stale"),
)
def returned_lifetime_has_only_an_explicit_window(s, variant):
    prefix, options, state = variant
    s.key = f"{prefix}/{s.key}"
    s.call(**options).finish("token", ttl_ms=1000).result()
    until("the token has expired", lambda: s.stored() != ("fresh", "token"))
    assert s.stored() == (state, "token")


# ---- The loader's result ----


@scenario()
def token_follows_the_ttl_of_its_result(s):
    options = {"ttl_ms": HOUR_MS, "stale_ms": 0, "stale_if_error_ms": 0}
    s.call(**options).finish("first", ttl_ms=2000).result()
    s.await_stored("miss")
    assert s.call(**options).finish("second").result() == ("fresh", "second")


@scenario()
def slow_load_does_not_lengthen_a_tokens_life(s):
    s.key = f"patient/{s.key}"
    call = s.call(stale_ms=0, stale_if_error_ms=0).loading()
    time.sleep(1.5)
    assert call.finish("token", ttl_ms=1000).result()[1] == "token"
    time.sleep(0.2)
    assert s.stored() == ("miss", "")


@scenario()
def expired_result_is_returned_but_not_served(s):
    s.store("old", "ttl=1ms&stale_if_error=1h")
    s.await_stored("stale_on_error", "old")
    assert s.call().finish("expired", ttl_ms=0).result()[1] == "expired"
    assert s.stored() == ("miss", "")


@scenario(
    too_large={"repeat": 1_200_000},
    far_too_large={"repeat": 20_000_000},
    too_many_tags={"tags": [f"row:{number}" for number in range(65)]},
    long_tag={"tags": ["t" * 300]},
)
def unstorable_result_removes_the_old_value(s, variant):
    s.store_stale("old")
    call = s.call(foreground=False)
    assert call.result() == ("stale", "old")
    call.finish("x", **variant)
    s.await_stored("miss")
    assert s.call().finish("x", **variant).result() == ("fresh", "x" * min(variant.get("repeat", 1), 100))


@scenario(of_the_options=0, of_the_result=1)
def value_has_the_tags(s, variant):
    tags = [f"{s.tag}/option", f"{s.tag}/result"]
    s.call(tags=tags[:1], stale_ms=HOUR_MS).finish("report", tags=tags[1:]).result()
    s.invalidate(tag=tags[variant])
    assert s.stored() == ("stale", "report")


@scenario()
def not_found_is_shared_and_cached_until_its_tag_changes(s):
    calls = s.calls(5)
    s.only_loader(calls).finish(not_found=True, ttl_ms=HOUR_MS, tags=[s.tag])
    assert results(calls) == {("not_found", "")}
    assert s.stored() == ("negative", "")
    assert s.call("b").result() == ("not_found", "")
    s.invalidate(tag=s.tag)
    assert s.call("b").finish("created").result() == ("fresh", "created")


@scenario()
def not_found_replaces_a_stale_value_and_has_the_negative_ttl(s):
    s.store_stale("deleted")
    call = s.call(ttl_ms=HOUR_MS, foreground=False)
    assert call.result() == ("stale", "deleted")
    call.finish(not_found=True)
    s.await_stored("negative")
    s.await_stored("miss")


# Python's released call returns None for it.
@scenario(("rust", "go", "typescript"))
def released_call_loads_over_not_found(s):
    s.call().finish(not_found=True, ttl_ms=HOUR_MS).result()
    assert s.call("b", released=True).finish("value").result()[1] == "value"
