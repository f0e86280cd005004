//! Named scenarios: scripted faults with exact limits on simulated time.

mod clocks;
mod disks;
mod failover;
mod forwarding;
mod leaders;
mod leases;
mod links;
mod members;
mod moves;
mod partitions;
mod placement;
mod recovery;
mod removals;
mod requests;
mod returns;
mod targets;
mod upstreams;
mod write_pause;
mod writers;

use std::time::Duration;

use self::write_pause::LeaderFault;
use crate::{
    machine::Freeze,
    world::{NodeId, Scenario, Script, UpstreamHealth, World},
};

pub(crate) const ROUTINE: &[Scenario] = &[
    Scenario {
        name: "voters_80_ms_apart_fail_over",
        build: |setup, world| failover::distant_voters(setup, world, ms(80)),
    },
    Scenario {
        name: "voters_150_ms_apart_fail_over",
        build: |setup, world| failover::distant_voters(setup, world, ms(150)),
    },
    Scenario {
        name: "voters_300_ms_apart_fail_over",
        build: |setup, world| failover::distant_voters(setup, world, ms(300)),
    },
    Scenario {
        name: "follower_700_ms_away_reconnects",
        build: |_, world| script(world, failover::distant_follower_reconnects(world)),
    },
    Scenario {
        name: "syncs_of_400_ms_fail_over_within_6_s",
        build: |_, world| script(world, failover::slow_disks(world, ms(400), ms(6_000))),
    },
    // After the election timeout come six syncs in a row, and each may wait for another.
    Scenario {
        name: "syncs_of_1_s_fail_over_within_16_s",
        build: |_, world| script(world, failover::slow_disks(world, ms(1_000), ms(16_000))),
    },
    Scenario {
        name: "write_pause_after_a_leader_is_killed",
        build: |_, world| {
            script(
                world,
                write_pause::measure(world, LeaderFault::Kill, ms(700)),
            )
        },
    },
    Scenario {
        name: "write_pause_after_a_leader_loses_power",
        build: |_, world| {
            script(
                world,
                write_pause::measure(world, LeaderFault::PowerLoss, ms(1_000)),
            )
        },
    },
    // A commit that needs the disk waits until the leader gives up after 2 s, and for an election.
    Scenario {
        name: "write_pause_while_a_leaders_disk_stalls",
        build: |_, world| {
            script(
                world,
                write_pause::measure(world, LeaderFault::Stall, ms(3_200)),
            )
        },
    },
    Scenario {
        name: "past_stall_does_not_slow_a_failover",
        build: |_, world| script(world, write_pause::after_a_past_stall(world, ms(1_000))),
    },
    Scenario {
        name: "failover_does_not_wait_for_a_slow_voter",
        build: write_pause::slow_voter_and_longer_log,
    },
    Scenario {
        name: "sole_voter_leads_at_once_after_a_stall",
        build: write_pause::sole_voter_restarts,
    },
    Scenario {
        name: "leadership_leaves_a_broken_link",
        build: |_, world| script(world, links::leader_loses_a_follower(world)),
    },
    Scenario {
        name: "balancing_avoids_a_broken_link",
        build: links::voter_returns_without_a_link,
    },
    Scenario {
        name: "leaving_voter_leads_across_a_broken_link",
        build: links::hub_is_leaving,
    },
    Scenario {
        name: "links_to_a_shards_own_voters_count_first",
        build: links::hub_misses_another_node,
    },
    Scenario {
        name: "failed_sync_during_a_start_loses_nothing",
        build: |_, world| script(world, disks::failed_sync_during_a_start(world)),
    },
    Scenario {
        name: "nearly_full_follower_catches_up",
        build: disks::nearly_full_follower,
    },
    Scenario {
        name: "writes_resume_after_a_follower_had_no_space",
        build: disks::full_follower_of_two_voters,
    },
    Scenario {
        name: "leaders_spread_again_after_a_restart",
        build: leaders::spread_after_a_restart,
    },
    Scenario {
        name: "leaders_spread_within_the_preferred_region",
        build: leaders::spread_within_the_preferred_region,
    },
    Scenario {
        name: "manual_transfer_suspends_balancing",
        build: leaders::manual_transfer_suspends_balancing,
    },
    Scenario {
        name: "stopping_node_hands_over_every_shard",
        build: leaders::stopping_node_hands_over,
    },
    Scenario {
        name: "one_clock_a_year_ahead_is_ignored",
        build: |setup, world| clocks::one_wrong_clock(setup, world, clocks::YEAR_MS),
    },
    Scenario {
        name: "one_clock_a_year_behind_is_ignored",
        build: |setup, world| clocks::one_wrong_clock(setup, world, -clocks::YEAR_MS),
    },
    Scenario {
        name: "one_slow_clock_is_ignored_while_a_voter_is_absent",
        build: |_, world| script(world, clocks::slow_clock_and_absent_voter(world)),
    },
    Scenario {
        name: "paused_node_knows_that_it_is_behind",
        build: |_, world| script(world, clocks::frozen_node(world, Freeze::Process)),
    },
    Scenario {
        name: "suspended_node_knows_that_it_is_behind",
        build: |_, world| script(world, clocks::frozen_node(world, Freeze::System)),
    },
    Scenario {
        name: "paused_virtual_machine_knows_that_it_is_behind",
        build: |_, world| script(world, clocks::frozen_node(world, Freeze::Hypervisor)),
    },
    Scenario {
        name: "time_advances_after_all_clocks_were_a_year_ahead",
        build: |setup, world| clocks::all_clocks_corrected(setup, world, clocks::YEAR_MS),
    },
    Scenario {
        name: "time_advances_after_all_clocks_were_an_hour_ahead",
        build: |setup, world| clocks::all_clocks_corrected(setup, world, clocks::HOUR_MS),
    },
    Scenario {
        name: "value_that_expired_during_an_outage_is_never_served",
        build: |_, world| script(world, clocks::expiry_during_an_outage(world)),
    },
    Scenario {
        name: "linearizable_read_after_a_partition_uses_the_leaders_time",
        build: clocks::read_on_a_replica_that_ran_ahead,
    },
    Scenario {
        name: "isolated_node_serves_reads_and_states_its_lag",
        build: partitions::isolated_node,
    },
    Scenario {
        name: "isolated_node_ends_its_writes_in_flight",
        build: |_, world| script(world, partitions::write_in_flight(world)),
    },
    Scenario {
        name: "forwarded_write_follows_a_leader_transfer",
        build: |_, world| script(world, forwarding::writes_during_transfers(world)),
    },
    Scenario {
        name: "routed_write_with_a_lost_response_is_applied_once",
        build: forwarding::lost_response,
    },
    Scenario {
        name: "routed_writes_outlast_a_rolling_restart",
        build: forwarding::rolling_restart,
    },
    Scenario {
        name: "forwarded_read_shows_whole_transactions",
        build: upstreams::transaction_during_a_forwarded_read,
    },
    Scenario {
        name: "late_duplicate_does_not_revive_a_voided_lease",
        build: leases::late_duplicate,
    },
    Scenario {
        name: "max_age_holds_for_a_miss_on_a_lagging_follower",
        build: upstreams::max_age_on_a_lagging_follower,
    },
    Scenario {
        name: "max_age_holds_for_a_miss_that_the_leader_answers",
        build: upstreams::max_age_on_a_forwarded_miss,
    },
    Scenario {
        name: "no_cache_read_that_the_leader_answers_fetches_once",
        build: upstreams::no_cache_on_a_forwarded_miss,
    },
    Scenario {
        name: "age_includes_the_wait_for_the_commit",
        build: upstreams::late_commit,
    },
    Scenario {
        name: "no_cache_read_gets_no_old_value_after_a_failed_fetch",
        build: |setup, world| {
            upstreams::no_cache_during_invalidations(setup, world, UpstreamHealth::Hung)
        },
    },
    Scenario {
        name: "no_cache_read_gets_no_old_value_after_fenced_fetches",
        build: |setup, world| {
            upstreams::no_cache_during_invalidations(setup, world, UpstreamHealth::Slow(ms(300)))
        },
    },
    Scenario {
        name: "no_cache_read_gets_no_value_that_was_set_before_it",
        build: upstreams::no_cache_after_a_set,
    },
    Scenario {
        name: "atomic_read_on_a_joining_node_shows_whole_transactions",
        build: members::atomic_read_while_joining,
    },
    Scenario {
        name: "removed_leader_adds_no_member",
        build: members::join_during_leader_removal,
    },
    Scenario {
        name: "cluster_grows_to_9_nodes_and_shrinks_to_5",
        build: |setup, world| placement::grow_and_shrink(setup, world, 9, 6),
    },
    Scenario {
        name: "losing_one_of_three_zones_loses_nothing",
        build: placement::zone_loss,
    },
    Scenario {
        name: "isolated_region_reads_every_shard",
        build: placement::isolated_region,
    },
    Scenario {
        name: "reads_leave_a_frozen_holder",
        build: placement::frozen_holder,
    },
    Scenario {
        name: "stalled_destination_neither_serves_nor_votes",
        build: moves::stalled_destination,
    },
    Scenario {
        name: "late_report_does_not_end_a_newer_move",
        build: moves::late_mark_placed,
    },
    Scenario {
        name: "former_holder_restarts_as_a_member",
        build: moves::former_holder_restarts,
    },
    Scenario {
        name: "emptied_replica_elects_no_stale_voter",
        build: returns::stale_candidate,
    },
    Scenario {
        name: "emptied_replica_does_not_elect_itself",
        build: returns::former_sole_voter,
    },
    Scenario {
        name: "earlier_map_deletes_no_voter",
        build: returns::earlier_map,
    },
    Scenario {
        name: "promotion_keeps_a_member_that_was_just_emptied",
        build: removals::late_promotion,
    },
    Scenario {
        name: "add_reports_a_removal_that_it_cannot_cancel",
        build: removals::late_add,
    },
    Scenario {
        name: "learner_leaves_a_cluster_that_lacks_voters",
        build: removals::learner_of_two_voters,
    },
    Scenario {
        name: "recovered_shard_repeats_no_index_or_version",
        build: recovery::from_the_last_replica,
    },
];

/// The scenarios that take too long for every test run.
const ON_REQUEST: &[Scenario] = &[Scenario {
    name: "cluster_grows_to_30_nodes_and_shrinks_to_5",
    build: |setup, world| placement::grow_and_shrink(setup, world, 30, 20),
}];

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

fn all_but(node: NodeId) -> Vec<NodeId> {
    NODES.into_iter().filter(|&other| other != node).collect()
}

async fn transfer(world: World, via: NodeId, to: NodeId) -> anyhow::Result<()> {
    let transferred = world.transfer_leader(via, to).await;
    transferred.map_err(|error| anyhow::anyhow!("the transfer to n{to} failed: {error}"))
}
