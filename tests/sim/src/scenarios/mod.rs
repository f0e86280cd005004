//! Named scenarios: scripted faults with exact limits on simulated time.

mod beats;
mod clocks;
mod deadlines;
mod disks;
mod failover;
mod fetches;
mod forwarding;
mod leaders;
mod leases;
mod links;
mod members;
mod moves;
mod partitions;
mod pending_fills;
mod placement;
mod proxied_calls;
mod proxy_setup;
mod proxy_timing;
mod rare_events;
mod recovery;
mod refreshes;
mod removals;
mod requests;
mod returns;
mod slow_commits;
mod stuck;
mod targets;
mod ticks;
mod uplinks;
mod upstreams;
mod wall_clocks;
mod write_pause;
mod writers;

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use holdfast_raft::Replica;

use self::{links::LinkFault, wall_clocks::MINUTE_MS, write_pause::LeaderFault};
use crate::{
    machine::Freeze,
    world::{NodeId, Scenario, Script, UpstreamHealth, World},
};

/// Lists scenarios as `name => module::function(arguments)`. The function first takes the [`Setup`] and
/// the [`World`], and returns the script. One that is marked `.await` takes no setup, and is the script.
///
/// [`Setup`]: crate::world::Setup
macro_rules! scenarios {
    ($($name:ident => $module:ident::$function:ident $arguments:tt $(.$mark:tt)?,)*) => {
        &[$(Scenario {
            name: stringify!($name),
            build: scenarios!(@build $module::$function $arguments $($mark)?),
        }),*]
    };
    (@build $module:ident::$function:ident($($argument:expr),*)) => {
        |setup, world| $module::$function(setup, world, $($argument),*)
    };
    (@build $module:ident::$function:ident($($argument:expr),*) await) => {
        |_, world| script(world, $module::$function(world, $($argument),*))
    };
}

pub(crate) const ROUTINE: &[Scenario] = scenarios! {
    voters_80_ms_apart_fail_over => failover::distant_voters(ms(80)),
    voters_150_ms_apart_fail_over => failover::distant_voters(ms(150)),
    voters_300_ms_apart_fail_over => failover::distant_voters(ms(300)),
    follower_700_ms_away_reconnects => failover::distant_follower_reconnects().await,
    far_linearizable_read_takes_one_round_trip => failover::far_reads(ms(200)),
    troubled_follower_causes_no_election => failover::troubled_follower().await,
    syncs_of_150_ms_fail_over_within_3_s => failover::slow_disks(ms(150), ms(3_000)).await,
    syncs_of_400_ms_fail_over_within_6_s => failover::slow_disks(ms(400), ms(6_000)).await,
    // After the election timeout come six syncs in a row, and each may wait for another.
    syncs_of_1_s_fail_over_within_16_s => failover::slow_disks(ms(1_000), ms(16_000)).await,
    write_pause_after_a_leader_is_killed => write_pause::measure(LeaderFault::Kill, ms(700)).await,
    write_pause_after_a_leader_loses_power => write_pause::measure(LeaderFault::PowerLoss, ms(1_000)).await,
    // A commit that needs the disk waits until the leader gives up after 2 s, and for an election.
    write_pause_while_a_leaders_disk_stalls => write_pause::measure(LeaderFault::Stall, ms(3_200)).await,
    write_pause_during_a_rolling_restart => write_pause::rolling_restart(ms(500)).await,
    past_stall_does_not_slow_a_failover => write_pause::after_a_past_stall(ms(1_000)).await,
    failover_does_not_wait_for_a_slow_voter => write_pause::slow_voter_and_longer_log(),
    sole_voter_leads_at_once_after_a_stall => write_pause::sole_voter_restarts(),
    transfer_to_a_dead_voter_ends_in_an_election => failover::transfer_to_a_dead_voter(),
    idle_shards_need_no_heartbeats => beats::idle_shards(),
    idle_shard_ticks_rarely_and_keeps_time => ticks::idle_shard(),
    leadership_leaves_a_broken_link => links::leader_loses_a_follower(LinkFault::Hangs).await,
    balancing_avoids_a_broken_link => links::voter_returns_without_a_link(LinkFault::Hangs),
    leadership_leaves_a_node_that_a_follower_cannot_dial => links::leader_loses_a_follower(LinkFault::Closes).await,
    balancing_avoids_a_refused_link => links::voter_returns_without_a_link(LinkFault::Closes),
    reaching_a_learner_outranks_the_leader_region => links::preferred_voter_misses_a_learner(),
    leaving_voter_leads_across_a_broken_link => links::hub_is_leaving(),
    shard_adapts_to_a_slow_link_without_shard_0 => links::link_slows_without_shard_0(),
    near_follower_keeps_its_leader_without_shard_0 => links::one_link_slows_without_shard_0(),
    links_to_a_shards_own_voters_count_first => links::hub_misses_another_node(),
    follower_catches_up_from_the_log_at_one_mbit => uplinks::catch_up(0),
    follower_catches_up_from_a_snapshot_at_one_mbit => uplinks::catch_up(1),
    cancelled_snapshot_stops_using_the_link => uplinks::cancelled_snapshot(),
    leader_on_a_slow_link_keeps_its_term => uplinks::large_write_on_the_leader().await,
    large_value_crosses_a_followers_slow_link_once => uplinks::large_write_on_a_follower(),
    new_voter_stops_no_write_while_it_copies => uplinks::promotion_during_a_copy(),
    leader_that_cannot_replicate_returns_only_on_request => uplinks::blocked_leader().await,
    leader_without_a_successor_resumes_with_its_link => uplinks::blocked_leader_of_two(),
    member_that_receives_no_entries_is_reported => uplinks::blocked_learner(),
    stuck_follower_withdraws_until_it_has_caught_up => stuck::one_follower().await,
    nodes_stay_ready_while_all_are_stuck => stuck::all_nodes(),
    failed_sync_during_a_start_loses_nothing => disks::failed_sync_during_a_start().await,
    nearly_full_follower_catches_up => disks::nearly_full_follower(),
    writes_resume_after_a_follower_had_no_space => disks::full_follower_of_two_voters(),
    leader_notices_freed_space_during_a_hand_over => disks::leader_is_briefly_full().await,
    leaders_spread_again_after_a_restart => leaders::spread_after_a_restart(),
    leaders_spread_within_the_preferred_region => leaders::spread_within_the_preferred_region(),
    manual_transfer_suspends_balancing => leaders::manual_transfer_suspends_balancing(),
    stopping_node_hands_over_every_shard => leaders::stopping_node_hands_over(),
    one_clock_a_year_ahead_is_ignored => clocks::one_wrong_clock(clocks::YEAR_MS),
    one_clock_a_year_behind_is_ignored => clocks::one_wrong_clock(-clocks::YEAR_MS),
    one_slow_clock_is_ignored_while_a_voter_is_absent => clocks::slow_clock_and_absent_voter().await,
    queued_heartbeats_do_not_set_a_restarted_node_back => clocks::late_node_gets_queued_heartbeats().await,
    restart_without_a_voter_ignores_a_slow_clock => wall_clocks::restart_with_a_known_error(-MINUTE_MS).await,
    restart_without_a_voter_ignores_a_fast_clock => wall_clocks::restart_with_a_known_error(MINUTE_MS).await,
    restart_without_a_voter_ignores_a_reset_clock => wall_clocks::restart_without_a_voter(-clocks::HOUR_MS).await,
    clock_jump_adds_to_the_lag_until_the_next_proof => wall_clocks::jump_adds_to_the_lag(),
    first_stamp_includes_a_pause_of_all_machines => wall_clocks::all_machines_paused().await,
    leader_that_missed_a_pause_takes_its_followers_time => wall_clocks::leader_missed_a_pause(),
    paused_node_knows_that_it_is_behind => clocks::frozen_node(Freeze::Process).await,
    suspended_node_knows_that_it_is_behind => clocks::frozen_node(Freeze::System).await,
    paused_virtual_machine_knows_that_it_is_behind => clocks::frozen_node(Freeze::Hypervisor).await,
    time_advances_after_all_clocks_were_a_year_ahead => clocks::all_clocks_corrected(clocks::YEAR_MS),
    time_advances_after_all_clocks_were_an_hour_ahead => clocks::all_clocks_corrected(clocks::HOUR_MS),
    value_that_expired_during_an_outage_is_never_served => clocks::expiry_during_an_outage().await,
    linearizable_read_after_a_partition_uses_the_leaders_time => clocks::read_on_a_replica_that_ran_ahead(),
    isolated_node_serves_reads_and_states_its_lag => partitions::isolated_node(),
    isolated_node_ends_its_writes_in_flight => partitions::write_in_flight().await,
    requests_do_not_wait_for_an_unreachable_leader => partitions::unreachable_leader().await,
    calls_without_a_quorum_end_by_their_deadline => deadlines::without_a_quorum().await,
    forwarded_write_follows_a_leader_transfer => forwarding::writes_during_transfers().await,
    routed_write_with_a_lost_response_is_applied_once => forwarding::lost_response(),
    routed_writes_outlast_a_rolling_restart => forwarding::rolling_restart(),
    routed_read_moves_on_to_a_reachable_holder => forwarding::read_past_a_lost_holder(),
    forwarded_read_shows_whole_transactions => upstreams::transaction_during_a_forwarded_read(),
    late_duplicate_does_not_revive_a_voided_lease => leases::late_duplicate(),
    max_age_holds_for_a_miss_on_a_lagging_follower => upstreams::max_age_on_a_lagging_follower(),
    max_age_holds_for_a_miss_that_the_leader_answers => upstreams::max_age_on_a_forwarded_miss(),
    no_cache_read_that_the_leader_answers_fetches_once => upstreams::no_cache_on_a_forwarded_miss(),
    misses_get_a_version_with_voters_120_ms_apart => slow_commits::distant_voters(ms(120)),
    misses_get_a_version_with_voters_300_ms_apart => slow_commits::distant_voters(ms(300)),
    linearizable_read_waits_for_the_commit_of_its_fetch => slow_commits::linearizable_reads(),
    linearizable_read_fails_if_the_commit_outlasts_its_wait => slow_commits::commit_outlasts_the_wait(),
    linearizable_read_skips_a_value_that_cannot_replace_the_stored_one => slow_commits::value_too_large(),
    age_includes_the_wait_for_the_commit => upstreams::late_commit(),
    no_cache_read_gets_no_old_value_after_a_failed_fetch =>
        upstreams::no_cache_during_invalidations(UpstreamHealth::Hung),
    no_cache_read_gets_no_old_value_after_fenced_fetches =>
        upstreams::no_cache_during_invalidations(UpstreamHealth::Slow(ms(300))),
    no_cache_read_gets_no_value_that_was_set_before_it => upstreams::no_cache_after_a_set(),
    by_rate_refreshes_only_steadily_read_keys => refreshes::by_rate(),
    follower_reads_stay_fresh_across_rolling_restart => refreshes::rolling_restart(),
    hot_key_is_refreshed_once_per_interval => fetches::hot_key(),
    new_leader_refetches_soon_after_a_freeze => fetches::frozen_leader(),
    restart_without_an_upstream_serves_stale_at_once => fetches::restart_without_an_upstream(),
    flood_of_misses_leaves_other_keys_fresh_and_fast => fetches::flood(),
    atomic_read_on_a_joining_node_shows_whole_transactions => members::atomic_read_while_joining(),
    removed_leader_adds_no_member => members::join_during_leader_removal(),
    interrupted_removal_of_a_leader_completes => members::interrupted_removal(1, false),
    interrupted_removal_completes_in_every_shard => members::interrupted_removal(3, false),
    interrupted_removal_completes_after_a_restart => members::interrupted_removal(1, true),
    cluster_grows_to_9_nodes_and_shrinks_to_5 => placement::grow_and_shrink(9, 6),
    losing_one_of_three_zones_loses_nothing => placement::zone_loss(),
    isolated_region_reads_every_shard => placement::isolated_region(),
    reads_leave_a_frozen_holder => placement::frozen_holder(),
    stalled_destination_neither_serves_nor_votes => moves::stalled_destination(),
    late_report_does_not_end_a_newer_move => moves::late_mark_placed(),
    former_holder_restarts_as_a_member => moves::former_holder_restarts(),
    emptied_replica_elects_no_stale_voter => returns::stale_candidate(),
    emptied_replica_does_not_elect_itself => returns::former_sole_voter(),
    earlier_map_deletes_no_voter => returns::earlier_map(),
    promotion_keeps_a_member_that_was_just_emptied => removals::late_promotion(),
    add_reports_a_removal_that_it_cannot_cancel => removals::late_add(),
    learner_leaves_a_cluster_that_lacks_voters => removals::learner_of_two_voters(),
    recovered_shard_repeats_no_index_or_version => recovery::from_the_last_replica(),
    pending_fill_outlives_its_leader => pending_fills::lost_leader(),
    read_after_a_reload_does_not_go_back => pending_fills::reload(),
    later_call_decides_over_a_denial => proxied_calls::overlapping_denial(),
    later_call_decides_over_a_confirmed_denial => proxied_calls::confirmed_denial(),
    head_after_a_write_passes_an_open_breaker => proxied_calls::head_after_a_write(),
    slow_rejection_reaches_the_next_reader => proxied_calls::slow_rejection(),
    overtaken_fill_leads_to_another_variant => proxied_calls::overtaken_variant(),
    overlapping_first_calls_store_both_variants => proxied_calls::overlapping_variants(),
    failed_read_is_not_repeated_by_the_leader => proxied_calls::failing_reads(),
    working_url_is_fetched_beside_a_hang => proxied_calls::beside_a_hang(),
    miss_takes_one_trip_to_a_distant_leader => proxied_calls::distant_leader(),
    private_outage_page_is_neither_shared_nor_fetched_again => proxy_timing::private_outage_page(),
    slow_response_is_shared_and_stored => proxy_timing::slow_response(),
    readers_of_a_no_cache_response_make_few_calls => proxy_timing::busy_no_cache_response(),
    slow_poll_loses_no_message => proxy_timing::slow_polls(),
    long_polls_do_not_wait_for_each_other => proxy_timing::simultaneous_polls(),
    wait_for_a_private_response_does_not_use_up_a_timeout => proxy_timing::wait_for_a_private_response(),
    reader_behind_a_quota_gets_the_stored_response_at_once => proxy_timing::reader_behind_a_quota(),
    working_origin_answers_every_read => proxy_timing::unreusable_responses(),
    expired_response_waits_for_a_slow_origin => proxy_timing::expired_responses(),
    recovery_ends_the_fallback_within_error_ttl => proxy_timing::recovery_of_the_origin(),
    head_gets_the_newer_of_its_two_stored_responses => proxy_timing::head_with_two_responses(),
    wiped_voter_is_replaced_and_removed => rare_events::wiped_voter(),
    power_loss_discards_only_unacknowledged_writes => rare_events::unsynced_writes().await,
    move_is_cancelled_while_a_map_is_delayed => rare_events::cancelled_move(),
    interrupted_deletion_completes => rare_events::interrupted_deletion(),
    values_expire_on_time_while_clocks_drift => rare_events::drifting_clocks(),
    sessions_hold_on_a_learner_that_is_cut_off => rare_events::cut_off_learner(),
    upstream_workload_reaches_every_check => rare_events::upstream(),
    pressure_workload_reaches_every_check => rare_events::pressure(),
    proxy_workload_reaches_every_check => rare_events::proxy(),
};

/// The scenarios that take too long for every test run.
const ON_REQUEST: &[Scenario] = scenarios! {
    cluster_grows_to_30_nodes_and_shrinks_to_5 => placement::grow_and_shrink(30, 20),
};

pub(crate) fn all() -> impl Iterator<Item = &'static Scenario> {
    ROUTINE.iter().chain(ON_REQUEST)
}

/// The nodes of a scenario's default plan.
const NODES: [NodeId; 3] = [0, 1, 2];
/// The limit on waits whose length a scenario does not check.
const TIMEOUT: Duration = Duration::from_secs(30);

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Reports the error of `steps` as a violation.
fn script(world: World, steps: impl Future<Output = anyhow::Result<()>> + 'static) -> Script {
    Box::pin(async move {
        if let Err(error) = steps.await {
            world.violation(format_args!("{error:#}"));
        }
    })
}

/// Waits for a leader of shard 0, and returns it.
async fn leader(world: World) -> NodeId {
    loop {
        if let Some(leader) = world.leader(0) {
            return leader;
        }
        let is_elected = || world.leader(0).is_some();
        world.until("a leader", TIMEOUT, is_elected).await;
    }
}

/// Returns a running node's replica of shard 0, for its getters.
fn first_replica(world: World, node: NodeId) -> anyhow::Result<Arc<Replica>> {
    let replica = world.node(node).and_then(|up| up.replicas.replica(0));
    replica.with_context(|| format!("n{node} is not running"))
}

fn all_but(node: NodeId) -> Vec<NodeId> {
    NODES.into_iter().filter(|&other| other != node).collect()
}

async fn transfer(world: World, via: NodeId, to: NodeId) -> anyhow::Result<()> {
    let transferred = world.transfer_leader(via, to).await;
    transferred.map_err(|error| anyhow::anyhow!("the transfer to n{to} failed: {error}"))
}
