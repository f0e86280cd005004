# promtool test rules rules.test.yaml
#
# Each alert has a case in which it stays silent and one in which it fires. The last scenarios are ordinary events.
rule_files: [rules.yaml]
evaluation_interval: 1m

tests:
  - name: NoLeader ignores an election and fires on a lost quorum
    interval: 1m
    input_series:
      - {series: 'holdfast_has_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "1x5 0x1 1x10 0x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastNoLeader", alertstate="firing"}
        eval_time: 7m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastNoLeader", alertstate="firing"}
        eval_time: 22m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastNoLeader", alertstate="firing", job="holdfast", shard="0", severity="critical"}', value: 1}
  - name: NoLeader fires when all nodes are down
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x5 0x1 1x10 0x20"}
      - {series: 'up{instance="node2:7402", job="holdfast"}', values: "1x5 0x1 1x10 0x20"}
      - {series: 'up{instance="node3:7402", job="holdfast"}', values: "1x5 0x1 1x10 0x20"}
      - {series: 'holdfast_has_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "1x5 stale _ 1x10 stale"}
      - {series: 'holdfast_has_leader{instance="node2:7402", job="holdfast", shard="0"}', values: "1x5 stale _ 1x10 stale"}
      - {series: 'holdfast_has_leader{instance="node3:7402", job="holdfast", shard="0"}', values: "1x5 stale _ 1x10 stale"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastNoLeader", alertstate="firing"}
        eval_time: 7m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastNoLeader", alertstate="firing"}
        eval_time: 22m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastNoLeader", alertstate="firing", job="holdfast", severity="critical"}', value: 1}

  - name: ClusterMissing fires for the one of two clusters that vanishes
    interval: 1m
    input_series:
      - {series: 'up{instance="a:7402", namespace="test", job="holdfast"}', values: "1x10 stale"}
      - {series: 'up{instance="b:7402", namespace="test", job="holdfast"}', values: "1x10 stale"}
      - {series: 'up{instance="c:7402", namespace="live", job="holdfast"}', values: "1x60"}
      - {series: 'up{instance="d:9100", namespace="test", job="other"}', values: "1x10 stale"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastClusterMissing", alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastClusterMissing", alertstate="firing", namespace="test", job="holdfast", severity="critical"}', value: 1}
      - {expr: 'count(ALERTS{alertname="HoldfastClusterMissing", alertstate="firing"})', eval_time: 60m, exp_samples: [{labels: '{}', value: 1}]}
      - expr: ALERTS{alertname="HoldfastClusterMissing", alertstate="firing"}
        eval_time: 13m
        exp_samples: []

  - name: ClusterMissing spares a Helm release that is suspended or uninstalled
    interval: 1m
    input_series:
      - {series: 'up{instance="a:7402", namespace="lost", job="holdfast/cache"}', values: "1x10 stale"}
      - {series: 'holdfast:release:running{namespace="lost", job="holdfast/cache"}', values: "1x30"}
      - {series: 'up{instance="a:7402", namespace="suspended", job="holdfast/cache"}', values: "1x10 stale"}
      - {series: 'holdfast:release:running{namespace="suspended", job="holdfast/cache"}', values: "1x11 0x20"}
      - {series: 'up{instance="a:7402", namespace="uninstalled", job="holdfast/cache"}', values: "1x10 stale"}
      - {series: 'holdfast:release:running{namespace="uninstalled", job="holdfast/cache"}', values: "1x11 stale"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastClusterMissing", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastClusterMissing", alertstate="firing", namespace="lost", job="holdfast/cache", severity="critical"}', value: 1}

  - name: ClusterMissing ends when a target returns under another address
    interval: 1m
    input_series:
      - {series: 'up{instance="a:7402", job="holdfast"}', values: "1x10 stale"}
      - {series: 'up{instance="b:7402", job="holdfast"}', values: "_x20 1x10"}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="HoldfastClusterMissing", alertstate="firing"})', eval_time: 19m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: 'ALERTS', eval_time: 21m, exp_samples: []}

  - name: ClusterMissing ignores a scale-down, and then the replacement of the sole pod
    interval: 1m
    input_series:
      - {series: 'up{instance="a:7402", job="holdfast"}', values: "1x20 stale"}
      - {series: 'up{instance="b:7402", job="holdfast"}', values: "1x5 stale"}
      - {series: 'up{instance="c:7402", job="holdfast"}', values: "1x5 stale"}
      - {series: 'up{instance="d:7402", job="holdfast"}', values: "_x23 1x20"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[40m])', eval_time: 40m, exp_samples: []}

  - name: NodeDown ignores a restart
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x80"}
      - {series: 'up{instance="node2:7402", job="holdfast"}', values: "1x5 0x10 1x10 0x40"}
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x80"}
      - {series: 'holdfast_ready{instance="node2:7402", job="holdfast"}', values: "1x5 stale _x9 1x10 stale"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastNodeDown", alertstate="firing"}
        eval_time: 16m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastNodeDown", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastNodeDown", alertstate="firing", instance="node2:7402", job="holdfast", severity="warning"}', value: 1}

  - name: NodeDown fires for a running node that is not ready
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x80"}
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x5 0x10 1x10 0x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastNodeDown", alertstate="firing"}
        eval_time: 16m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastNodeDown", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastNodeDown", alertstate="firing", instance="node1:7402", job="holdfast", severity="warning"}', value: 1}

  - name: QuorumAtRisk fires when two of five nodes are down
    interval: 1m
    input_series:
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x80"}
      - {series: 'holdfast_ready{instance="node2:7402", job="holdfast"}', values: "1x80"}
      - {series: 'holdfast_ready{instance="node3:7402", job="holdfast"}', values: "1x80"}
      - {series: 'holdfast_ready{instance="node4:7402", job="holdfast"}', values: "1x30 stale"}
      - {series: 'holdfast_ready{instance="node5:7402", job="holdfast"}', values: "1x5 stale"}
      - {series: 'holdfast_voters{instance="node1:7402", job="holdfast"}', values: "5x80"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 29m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing", job="holdfast", severity="critical"}', value: 1}

  - name: QuorumAtRisk waits again after a voter has returned
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x80"}
      - {series: 'up{instance="node2:7402", job="holdfast"}', values: "1x80"}
      - {series: 'up{instance="node3:7402", job="holdfast"}', values: "1x5 0x10 1x10 0x40"}
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x80"}
      - {series: 'holdfast_ready{instance="node2:7402", job="holdfast"}', values: "1x80"}
      - {series: 'holdfast_ready{instance="node3:7402", job="holdfast"}', values: "1x5 stale _x9 1x10 stale"}
      - {series: 'holdfast_voters{instance="node1:7402", job="holdfast"}', values: "3x80"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 16m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing", job="holdfast", severity="critical"}', value: 1}

  - name: QuorumAtRisk fires when one of three voters is down, despite two learners
    interval: 1m
    input_series:
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_is_voter{instance="node1:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_voters{instance="node1:7402", job="holdfast"}', values: "3x60"}
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_ready{instance="node2:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_is_voter{instance="node2:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_voters{instance="node2:7402", job="holdfast"}', values: "3x60"}
      - {series: 'up{instance="node2:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_ready{instance="node3:7402", job="holdfast"}', values: "1x20 stale"}
      - {series: 'holdfast_is_voter{instance="node3:7402", job="holdfast"}', values: "1x20 stale"}
      - {series: 'holdfast_voters{instance="node3:7402", job="holdfast"}', values: "3x20 stale"}
      - {series: 'up{instance="node3:7402", job="holdfast"}', values: "1x20 0x40"}
      - {series: 'holdfast_ready{instance="node4:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_is_voter{instance="node4:7402", job="holdfast"}', values: "0x60"}
      - {series: 'holdfast_voters{instance="node4:7402", job="holdfast"}', values: "3x60"}
      - {series: 'up{instance="node4:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_ready{instance="node5:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_is_voter{instance="node5:7402", job="holdfast"}', values: "0x60"}
      - {series: 'holdfast_voters{instance="node5:7402", job="holdfast"}', values: "3x60"}
      - {series: 'up{instance="node5:7402", job="holdfast"}', values: "1x60"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing", job="holdfast", severity="critical"}', value: 1}

  - name: QuorumAtRisk ignores learners that are down
    interval: 1m
    input_series:
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_is_voter{instance="node1:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_voters{instance="node1:7402", job="holdfast"}', values: "3x60"}
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_ready{instance="node2:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_is_voter{instance="node2:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_voters{instance="node2:7402", job="holdfast"}', values: "3x60"}
      - {series: 'up{instance="node2:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_ready{instance="node3:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_is_voter{instance="node3:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_voters{instance="node3:7402", job="holdfast"}', values: "3x60"}
      - {series: 'up{instance="node3:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_ready{instance="node4:7402", job="holdfast"}', values: "1x20 stale"}
      - {series: 'holdfast_is_voter{instance="node4:7402", job="holdfast"}', values: "0x20 stale"}
      - {series: 'holdfast_voters{instance="node4:7402", job="holdfast"}', values: "3x20 stale"}
      - {series: 'up{instance="node4:7402", job="holdfast"}', values: "1x20 0x40"}
      - {series: 'holdfast_ready{instance="node5:7402", job="holdfast"}', values: "1x20 stale"}
      - {series: 'holdfast_is_voter{instance="node5:7402", job="holdfast"}', values: "0x20 stale"}
      - {series: 'holdfast_voters{instance="node5:7402", job="holdfast"}', values: "3x20 stale"}
      - {series: 'up{instance="node5:7402", job="holdfast"}', values: "1x20 0x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 45m
        exp_samples: []

  - name: QuorumAtRisk ignores a Prometheus that scrapes only learners
    interval: 1m
    input_series:
      - {series: 'holdfast_ready{instance="node4:7402", job="holdfast"}', values: "1x60"}
      - {series: 'holdfast_is_voter{instance="node4:7402", job="holdfast"}', values: "0x60"}
      - {series: 'holdfast_voters{instance="node4:7402", job="holdfast"}', values: "3x60"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 45m
        exp_samples: []

  - name: VotersMissing ignores a replacement and fires when a voter is not replaced
    interval: 1m
    input_series:
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x80"}
      - {series: 'holdfast_voters_expected{instance="node1:7402", job="holdfast"}', values: "3x80"}
      - {series: 'holdfast_voters{instance="node1:7402", job="holdfast"}', values: "3x5 2x15 3x5 2x55"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastVotersMissing", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastVotersMissing", alertstate="firing"}
        eval_time: 70m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastVotersMissing", alertstate="firing", job="holdfast", severity="warning"}', value: 1}

  - name: FailoverActive ignores a short outage
    interval: 1m
    input_series:
      - {series: 'holdfast_failover_active{instance="node4:7402", job="holdfast", shard="0"}', values: "0x5 1x2 0x10 1x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastFailoverActive", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastFailoverActive", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastFailoverActive", alertstate="firing", instance="node4:7402", job="holdfast", severity="warning"}', value: 1}

  - name: LeaderChanges ignores five restarts and fires on one change a minute
    interval: 1m
    input_series:
      - {series: 'holdfast_leader_changes_total{instance="node1:7402", job="holdfast", shard="0"}', values: "1x10 2x2 3x2 4x2 5x2 6x30 7+1x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastLeaderChanges", alertstate="firing"}
        eval_time: 25m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastLeaderChanges", alertstate="firing"}
        eval_time: 65m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastLeaderChanges", alertstate="firing", job="holdfast", shard="0", severity="warning"}', value: 1}

  - name: ReplicationLag ignores a restart and fires for an isolated node
    interval: 1m
    input_series:
      - {series: 'holdfast_has_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "1x80"}
      - {series: 'holdfast_has_leader{instance="node2:7402", job="holdfast", shard="0"}', values: "1x80"}
      - {series: 'holdfast_replica_lag_seconds{instance="node1:7402", job="holdfast", shard="0"}', values: "0.1x80"}
      - {series: 'holdfast_replica_lag_seconds{instance="node2:7402", job="holdfast", shard="0"}', values: "0.1x5 90x2 0.1x10 60+60x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastReplicationLag", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastReplicationLag", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastReplicationLag", alertstate="firing", instance="node2:7402", job="holdfast", shard="0", severity="warning"}', value: 1}

  - name: ReplicationLag is silent without a leader
    interval: 1m
    input_series:
      - {series: 'holdfast_has_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "0x20 1x20"}
      - {series: 'holdfast_replica_lag_seconds{instance="node1:7402", job="holdfast", shard="0"}', values: "60+60x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastReplicationLag", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastReplicationLag", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastReplicationLag", alertstate="firing", instance="node1:7402", job="holdfast", shard="0", severity="warning"}', value: 1}

  - name: StateDiverged fires unless the replica is repaired in time
    interval: 1m
    input_series:
      - {series: 'holdfast_state_is_diverged{instance="node2:7402", job="holdfast", shard="0"}', values: "0x5 1x3 0x10 1x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastStateDiverged", alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastStateDiverged", alertstate="firing"}
        eval_time: 27m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastStateDiverged", alertstate="firing", instance="node2:7402", job="holdfast", shard="0", severity="critical"}', value: 1}

  - name: ClockSkewed fires unless the clock is corrected in time
    interval: 1m
    input_series:
      - {series: 'holdfast_clock_is_skewed{instance="node1:7402", job="holdfast", shard="0"}', values: "0x5 1x10 0x10 1x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastClockSkewed", alertstate="firing"}
        eval_time: 16m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastClockSkewed", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastClockSkewed", alertstate="firing", instance="node1:7402", job="holdfast", shard="0", severity="warning"}', value: 1}

  - name: RequestsFailing ignores client errors and fires without a quorum
    interval: 1m
    input_series:
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Set", state="", code="OK"}', values: "0+60x100"}
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Set", state="ERROR", code="FAILED_PRECONDITION"}', values: "0+60x100"}
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Set", state="ERROR", code="UNAVAILABLE"}', values: "0+1x40 40+30x60"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing"}
        eval_time: 40m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing"}
        eval_time: 60m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing", job="holdfast", method="Set", severity="critical"}', value: 1}

  - name: RequestsFailing ignores commands that wait for a removal or a recovery
    interval: 1m
    input_series:
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Remove", state="ERROR", code="DEADLINE_EXCEEDED"}', values: "0+20x60"}
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="RecoverShard", state="ERROR", code="DEADLINE_EXCEEDED"}', values: "0+10x60"}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 60m, exp_samples: []}

  - name: Overloaded ignores a burst and fires on sustained load
    interval: 1m
    input_series:
      - {series: 'holdfast_requests_shed_total{instance="node1:7402", job="holdfast", kind="read"}', values: "0x5 500x20 500+60x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastOverloaded", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastOverloaded", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastOverloaded", alertstate="firing", instance="node1:7402", job="holdfast", kind="read", severity="warning"}', value: 1}

  - name: SlowWrites ignores writes of half a second
    interval: 1m
    input_series:
      - {series: 'holdfast_request_duration_seconds_bucket{instance="node1:7402", job="holdfast", le="0.5", method="Set", state=""}', values: "0+60x30 1800x40"}
      - {series: 'holdfast_request_duration_seconds_bucket{instance="node1:7402", job="holdfast", le="2.5", method="Set", state=""}', values: "0+60x70"}
      - {series: 'holdfast_request_duration_seconds_bucket{instance="node1:7402", job="holdfast", le="+Inf", method="Set", state=""}', values: "0+60x70"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastSlowWrites", alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastSlowWrites", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastSlowWrites", alertstate="firing", job="holdfast", severity="warning"}', value: 1}

  - name: SlowSync ignores syncs of 125 ms and fires on syncs of over a second
    interval: 1m
    input_series:
      - {series: 'holdfast_log_sync_duration_seconds_bucket{instance="node1:7402", job="holdfast", le="0.128"}', values: "0+60x30 1800x40"}
      - {series: 'holdfast_log_sync_duration_seconds_bucket{instance="node1:7402", job="holdfast", le="0.512"}', values: "0+60x30 1800x40"}
      - {series: 'holdfast_log_sync_duration_seconds_bucket{instance="node1:7402", job="holdfast", le="2.0"}', values: "0+60x70"}
      - {series: 'holdfast_log_sync_duration_seconds_bucket{instance="node1:7402", job="holdfast", le="+Inf"}', values: "0+60x70"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastSlowSync", alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastSlowSync", alertstate="firing"}
        eval_time: 60m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastSlowSync", alertstate="firing", instance="node1:7402", job="holdfast", severity="warning"}', value: 1}

  - name: DiskNearlyFull ignores space that compaction reclaims in time
    interval: 1m
    input_series:
      - {series: 'holdfast_disk_used_permille{instance="node1:7402", job="holdfast"}', values: "700x5 960x10 850x10 930x30"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastDiskNearlyFull", alertstate="firing"}
        eval_time: 16m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastDiskNearlyFull", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastDiskNearlyFull", alertstate="firing", instance="node1:7402", job="holdfast", severity="warning"}', value: 1}

  - name: DiskNearlyFull ignores a full cache and fires when eviction cannot keep up
    interval: 1m
    input_series:
      - {series: 'holdfast_disk_used_permille{instance="node1:7402", job="holdfast"}', values: "940x60"}
      - {series: 'holdfast_capacity_bytes{instance="node1:7402", job="holdfast"}', values: "600x60"}
      - {series: 'holdfast_stored_bytes{instance="node1:7402", job="holdfast", shard="0"}', values: "290x60"}
      - {series: 'holdfast_stored_bytes{instance="node1:7402", job="holdfast", shard="1"}', values: "290x30 500x30"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastDiskNearlyFull", alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastDiskNearlyFull", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastDiskNearlyFull", alertstate="firing", instance="node1:7402", job="holdfast", severity="warning"}', value: 1}

  - name: DiskFull fires unless the disk clears in time
    interval: 1m
    input_series:
      - {series: 'holdfast_disk_used_permille{instance="node1:7402", job="holdfast"}', values: "980x5 1000x2 980x10 1000x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastDiskFull", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastDiskFull", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastDiskFull", alertstate="firing", instance="node1:7402", job="holdfast", severity="critical"}', value: 1}

  - name: DiskFull counts voters, and LearnerDiskFull learners
    interval: 1m
    input_series:
      - {series: 'holdfast_is_voter{instance="node1:7402", job="holdfast"}', values: "1x40"}
      - {series: 'holdfast_is_voter{instance="node4:7402", job="holdfast"}', values: "0x40"}
      - {series: 'holdfast_disk_used_permille{instance="node1:7402", job="holdfast"}', values: "1000x40"}
      - {series: 'holdfast_disk_used_permille{instance="node4:7402", job="holdfast"}', values: "500x15 1000x25"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastLearnerDiskFull", alertstate="firing"}
        eval_time: 10m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastLearnerDiskFull", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastLearnerDiskFull", alertstate="firing", instance="node4:7402", job="holdfast", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="HoldfastDiskFull", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastDiskFull", alertstate="firing", instance="node1:7402", job="holdfast", severity="critical"}', value: 1}

  - name: UpstreamFailing ignores missing keys and fires on refused connections
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="200"}', values: "0+10x30 300x40"}
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="404"}', values: "0+50x30 1500x40"}
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="connect"}', values: "0x30 0+6x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastUpstreamFailing", alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastUpstreamFailing", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamFailing", alertstate="firing", job="holdfast", upstream="users", severity="warning"}', value: 1}

  - name: UpstreamRunwayEnds ignores a single failing key
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="200"}', values: "0+100x30 3000x40"}
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="503"}', values: "0+1x30 30+6x40"}
      - {series: 'holdfast_is_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "1x70"}
      - {series: 'holdfast_upstream_runway_seconds{instance="node1:7402", job="holdfast", upstream="users"}', values: "3000-60x30 3000-60x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing", job="holdfast", upstream="users", severity="critical"}', value: 1}

  - name: UpstreamRunwayEnds ignores a former leader
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="503"}', values: "0+6x70"}
      - {series: 'holdfast_is_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "1x70"}
      - {series: 'holdfast_is_leader{instance="node2:7402", job="holdfast", shard="0"}', values: "0x70"}
      - {series: 'holdfast_upstream_runway_seconds{instance="node1:7402", job="holdfast", upstream="users"}', values: "6000-60x70"}
      - {series: 'holdfast_upstream_runway_seconds{instance="node2:7402", job="holdfast", upstream="users"}', values: "0x70"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing", job="holdfast", upstream="users", severity="critical"}', value: 1}

  - name: OldValuesServed ignores STALE and fires on STALE_ON_ERROR
    interval: 1m
    input_series:
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Get", state="FRESH", code="OK"}', values: "0+50x70"}
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Get", state="STALE", code="OK"}', values: "0+50x30 1500x40"}
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Get", state="STALE_ON_ERROR", code="OK"}', values: "0x30 0+50x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastOldValuesServed", alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastOldValuesServed", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastOldValuesServed", alertstate="firing", job="holdfast", severity="warning"}', value: 1}

  - name: RefreshBacklog fires when more fetches are queued than running
    interval: 1m
    input_series:
      - {series: 'holdfast_flights_running{instance="node1:7402", job="holdfast", upstream="users"}', values: "32x70"}
      - {series: 'holdfast_flights_waiting{instance="node1:7402", job="holdfast", upstream="users"}', values: "20x10 500x5 20x15 400x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastRefreshBacklog", alertstate="firing"}
        eval_time: 16m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastRefreshBacklog", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastRefreshBacklog", alertstate="firing", job="holdfast", upstream="users", severity="warning"}', value: 1}

  - name: RefreshLate ignores a new leader and fires for an overloaded one
    interval: 1m
    input_series:
      - {series: 'holdfast_refresh_behind_seconds{instance="node1:7402", job="holdfast", shard="0"}', values: "0x10 60x3 0x15 60+5x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastRefreshLate", alertstate="firing"}
        eval_time: 14m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastRefreshLate", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastRefreshLate", alertstate="firing", job="holdfast", shard="0", severity="warning"}', value: 1}

  - name: CertificateExpires fires two weeks before expiry
    interval: 1m
    input_series:
      - {series: 'holdfast_tls_certificate_expiry_timestamp_seconds{instance="node1:7402", job="holdfast", listener="client"}', values: "1216800x300"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastCertificateExpires", alertstate="firing"}
        eval_time: 119m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastCertificateExpires", alertstate="firing"}
        eval_time: 4h
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastCertificateExpires", alertstate="firing", instance="node1:7402", job="holdfast", listener="client", severity="warning"}', value: 1}

  - name: CertificateExpiresSoon fires two days before expiry
    interval: 1m
    input_series:
      - {series: 'holdfast_tls_certificate_expiry_timestamp_seconds{instance="node1:7402", job="holdfast", listener="peer"}', values: "176400x300"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastCertificateExpiresSoon", alertstate="firing"}
        eval_time: 59m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastCertificateExpiresSoon", alertstate="firing"}
        eval_time: 2h
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastCertificateExpiresSoon", alertstate="firing", instance="node1:7402", job="holdfast", listener="peer", severity="critical"}', value: 1}

  - name: A certificate for one day alerts only when its renewal is late
    interval: 1m
    input_series:
      - {series: 'holdfast_tls_certificate_expiry_timestamp_seconds{instance="node1:7402", job="holdfast", listener="peer"}', values: "28800x330"}
      - {series: 'holdfast_tls_certificate_lifetime_seconds{instance="node1:7402", job="holdfast", listener="peer"}', values: "86400x330"}
    promql_expr_test:
      - expr: ALERTS{alertname=~"HoldfastCertificate.*"}
        eval_time: 119m
        exp_samples: []
      - expr: ALERTS{alertname=~"HoldfastCertificate.*"}
        eval_time: 4h
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastCertificateExpires", alertstate="firing", instance="node1:7402", job="holdfast", listener="peer", severity="warning"}', value: 1}
      - expr: ALERTS{alertname=~"HoldfastCertificate.*"}
        eval_time: 320m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastCertificateExpiresSoon", alertstate="firing", instance="node1:7402", job="holdfast", listener="peer", severity="critical"}', value: 1}

  - name: ConfigReloadFailed fires unless the file is corrected in time
    interval: 1m
    input_series:
      - {series: 'holdfast_config_reload_failed{instance="node1:7402", job="holdfast"}', values: "0x5 1x4 0x10 1x30"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastConfigReloadFailed", alertstate="firing"}
        eval_time: 10m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastConfigReloadFailed", alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastConfigReloadFailed", alertstate="firing", instance="node1:7402", job="holdfast", severity="warning"}', value: 1}

  - name: Insecure ignores a short trial
    interval: 1m
    input_series:
      - {series: 'holdfast_insecure{instance="node1:7402", job="holdfast"}', values: "1x30 0x20 1x100"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastInsecure", alertstate="firing"}
        eval_time: 31m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastInsecure", alertstate="firing"}
        eval_time: 120m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastInsecure", alertstate="firing", instance="node1:7402", job="holdfast", severity="info"}', value: 1}

  - name: ReplicaStuck ignores a large snapshot and ends when the replica has caught up
    interval: 1m
    input_series:
      - {series: 'holdfast_replica_is_stuck{instance="node1:7402", job="holdfast", shard="0"}', values: "0x5 1x7 0x5 1x20 0x5"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastReplicaStuck", alertstate="firing"}
        eval_time: 13m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastReplicaStuck", alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastReplicaStuck", alertstate="firing", job="holdfast", instance="node1:7402", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="HoldfastReplicaStuck", alertstate="firing"}
        eval_time: 42m
        exp_samples: []

  - name: PolicyQuotaFull lasts from a refused write until the policy has room
    interval: 1m
    input_series:
      - {series: 'holdfast_policy_refuses_writes{instance="node1:7402", job="holdfast", policy="user/*"}', values: "0x5 1x20 0x5"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastPolicyQuotaFull", alertstate="firing"}
        eval_time: 25m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastPolicyQuotaFull", alertstate="firing", job="holdfast", policy="user/*", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="HoldfastPolicyQuotaFull", alertstate="firing"}
        eval_time: 28m
        exp_samples: []

  - name: UpstreamPaused ignores a short repair
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_paused{instance="node1:7402", job="holdfast", shard="0", upstream="users"}', values: "0x5 1x40 0x5"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastUpstreamPaused", alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastUpstreamPaused", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamPaused", alertstate="firing", job="holdfast", upstream="users", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="HoldfastUpstreamPaused", alertstate="firing"}
        eval_time: 48m
        exp_samples: []

  - name: UpstreamFailing goes by the last call while there are no others
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="503"}', values: "0 1x60"}
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="200"}', values: "0x30 1x30"}
      - {series: 'holdfast_upstream_failing{instance="node1:7402", job="holdfast", upstream="users"}', values: "0 1x29 0x30"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastUpstreamFailing", alertstate="firing"}
        eval_time: 25m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamFailing", alertstate="firing", job="holdfast", upstream="users", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="HoldfastUpstreamFailing", alertstate="firing"}
        eval_time: 32m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastUpstreamFailing", alertstate="firing"}
        eval_time: 50m
        exp_samples: []

  - name: UpstreamForbidsStoring fires while the origin sends no-store
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_forbids_storing{instance="node1:7402", job="holdfast", upstream="users"}', values: "0x5 1x10 0x5"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastUpstreamForbidsStoring", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamForbidsStoring", alertstate="firing", job="holdfast", upstream="users", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="HoldfastUpstreamForbidsStoring", alertstate="firing"}
        eval_time: 18m
        exp_samples: []

  - name: NotificationsLost ignores a restart of the database
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_notifications_lost{instance="node1:7402", job="holdfast", upstream="users"}', values: "0x5 1x3 0x5 1x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastNotificationsLost", alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastNotificationsLost", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastNotificationsLost", alertstate="firing", job="holdfast", upstream="users", severity="warning"}', value: 1}

  - name: ForeignCluster ignores an address that is briefly reused
    interval: 1m
    input_series:
      - {series: 'holdfast_foreign_clusters{instance="node1:7402", job="holdfast"}', values: "0x5 1x2 0x5 1x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastForeignCluster", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastForeignCluster", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastForeignCluster", alertstate="firing", job="holdfast", severity="warning"}', value: 1}

  - name: BudgetExhausted ignores a burst, and ends with the refusals
    interval: 1m
    input_series:
      - {series: 'holdfast_budget_refusals_total{instance="node1:7402", job="holdfast", budget="bodies"}', values: "0x2 1x17 2+1x29 31x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastBudgetExhausted", alertstate="firing"}
        eval_time: 19m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastBudgetExhausted", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastBudgetExhausted", alertstate="firing", budget="bodies", instance="node1:7402", job="holdfast", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="HoldfastBudgetExhausted", alertstate="firing"}
        eval_time: 65m
        exp_samples: []

  - name: ResultsUnstorable ignores a single result, and ends when they stop
    interval: 1m
    input_series:
      - {series: 'holdfast_unstorable_results_total{instance="node1:7402", job="holdfast", reason="too_large"}', values: "0x2 1x17 2+1x29 31x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastResultsUnstorable", alertstate="firing"}
        eval_time: 19m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastResultsUnstorable", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastResultsUnstorable", alertstate="firing", job="holdfast", reason="too_large", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="HoldfastResultsUnstorable", alertstate="firing"}
        eval_time: 65m
        exp_samples: []

  - name: PoliciesDiffer ignores a rollout
    interval: 1m
    input_series:
      - {series: 'holdfast_policies_info{instance="node1:7402", job="holdfast", hash="1"}', values: "1x90"}
      - {series: 'holdfast_policies_info{instance="node2:7402", job="holdfast", hash="2"}', values: "1x90"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastPoliciesDiffer", alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastPoliciesDiffer", alertstate="firing"}
        eval_time: 70m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastPoliciesDiffer", alertstate="firing", job="holdfast", severity="warning"}', value: 1}

  - name: ClockSkewed fires when log time is far from a clock
    interval: 1m
    input_series:
      - {series: 'holdfast_log_time_ahead_seconds{instance="node1:7402", job="holdfast", shard="0"}', values: "1x20 -3x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastClockSkewed", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastClockSkewed", alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastClockSkewed", alertstate="firing", job="holdfast", instance="node1:7402", shard="0", severity="warning"}', value: 1}

  - name: DiskFull fires when other files fill the file system
    interval: 1m
    input_series:
      - {series: 'holdfast_disk_used_permille{instance="node1:7402", job="holdfast"}', values: "900x20"}
      - {series: 'holdfast_file_system_is_full{instance="node1:7402", job="holdfast"}', values: "1x10 0x10"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastDiskFull", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastDiskFull", alertstate="firing", job="holdfast", instance="node1:7402", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastDiskFull", alertstate="firing"}
        eval_time: 12m
        exp_samples: []

  # ---- critical alerts whose inputs become NaN or absent ----

  - name: NoLeader lasts while the survivors stop, disappear and start
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x10 0x1 stale _x30 1x20"}
      - {series: 'holdfast_has_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "0x10 stale _x32 0x5 1x10"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastNoLeader", alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastNoLeader", alertstate="firing", job="holdfast", shard="0", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastNoLeader", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastNoLeader", alertstate="firing", job="holdfast", shard="0", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastNoLeader", alertstate="firing"}
        eval_time: 44m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastNoLeader", alertstate="firing", job="holdfast", shard="0", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastNoLeader", alertstate="firing"}
        eval_time: 52m
        exp_samples: []

  - name: NoLeader fires while no node has joined a cluster
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x20"}
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "0x10 1x10"}
      - {series: 'holdfast_has_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "_x11 1x10"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastNoLeader", alertstate="firing"}
        eval_time: 8m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastNoLeader", alertstate="firing", job="holdfast", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastNoLeader", alertstate="firing"}
        eval_time: 12m
        exp_samples: []

  - name: QuorumAtRisk lasts when no voter is ready
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x20 0x30 1x10"}
      - {series: 'up{instance="node2:7402", job="holdfast"}', values: "1x20 0x30 1x10"}
      - {series: 'up{instance="node3:7402", job="holdfast"}', values: "0x51 1x10"}
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x20 stale _x30 1x10"}
      - {series: 'holdfast_is_voter{instance="node1:7402", job="holdfast"}', values: "1x20 stale _x30 1x10"}
      - {series: 'holdfast_voters{instance="node1:7402", job="holdfast"}', values: "3x20 stale _x30 3x10"}
      - {series: 'holdfast_ready{instance="node2:7402", job="holdfast"}', values: "1x20 stale _x30 1x10"}
      - {series: 'holdfast_is_voter{instance="node2:7402", job="holdfast"}', values: "1x20 stale _x30 1x10"}
      - {series: 'holdfast_voters{instance="node2:7402", job="holdfast"}', values: "3x20 stale _x30 3x10"}
      - {series: 'holdfast_ready{instance="node3:7402", job="holdfast"}', values: "_x52 1x10"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing", job="holdfast", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 21m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing", job="holdfast", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing", job="holdfast", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 55m
        exp_samples: []

  - name: QuorumAtRisk fires for a ready voter that is cut off from the leader
    interval: 1m
    input_series:
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x30"}
      - {series: 'holdfast_has_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "1x30"}
      - {series: 'holdfast_ready{instance="node2:7402", job="holdfast"}', values: "1x30"}
      - {series: 'holdfast_has_leader{instance="node2:7402", job="holdfast", shard="0"}', values: "1x30"}
      - {series: 'holdfast_ready{instance="node3:7402", job="holdfast"}', values: "1x30"}
      - {series: 'holdfast_has_leader{instance="node3:7402", job="holdfast", shard="0"}', values: "0x20 1x10"}
      - {series: 'holdfast_voters{instance="node1:7402", job="holdfast"}', values: "3x30"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing", job="holdfast", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 22m
        exp_samples: []

  - name: StateDiverged lasts while the node is down
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x10 0x30 1x5"}
      - {series: 'holdfast_state_is_diverged{instance="node1:7402", job="holdfast", shard="0"}', values: "1x10 stale _x30 0x5"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastStateDiverged", alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastStateDiverged", alertstate="firing", job="holdfast", instance="node1:7402", shard="0", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastStateDiverged", alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastStateDiverged", alertstate="firing", job="holdfast", instance="node1:7402", shard="0", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastStateDiverged", alertstate="firing"}
        eval_time: 43m
        exp_samples: []

  - name: DiskFull lasts while the node is down, until its target is removed
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x10 0x30 stale"}
      - {series: 'holdfast_disk_used_permille{instance="node1:7402", job="holdfast"}', values: "1000x10 stale"}
      - {series: 'up{instance="node4:7402", job="holdfast"}', values: "1x10 0x30"}
      - {series: 'holdfast_disk_used_permille{instance="node4:7402", job="holdfast"}', values: "1000x10 stale"}
      - {series: 'holdfast_is_voter{instance="node4:7402", job="holdfast"}', values: "0x10 stale"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastDiskFull", alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastDiskFull", alertstate="firing", job="holdfast", instance="node1:7402", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastDiskFull", alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastDiskFull", alertstate="firing", job="holdfast", instance="node1:7402", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastDiskFull", alertstate="firing"}
        eval_time: 43m
        exp_samples: []

  - name: CertificateExpiresSoon lasts when the expiry ends the scrapes
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x10 0x30 1x5"}
      - {series: 'holdfast_tls_certificate_expiry_timestamp_seconds{instance="node1:7402", job="holdfast", listener="admin"}', values: "630x10 stale _x30 9000000x5"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastCertificateExpiresSoon", alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastCertificateExpiresSoon", alertstate="firing", job="holdfast", instance="node1:7402", listener="admin", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastCertificateExpiresSoon", alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastCertificateExpiresSoon", alertstate="firing", job="holdfast", instance="node1:7402", listener="admin", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastCertificateExpiresSoon", alertstate="firing"}
        eval_time: 43m
        exp_samples: []

  - name: RequestsFailing lasts while clients have given up, until requests succeed
    interval: 1m
    input_series:
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Set", state="ERROR", code="UNAVAILABLE"}', values: "0+60x20 1200x40"}
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Set", state="", code="OK"}', values: "0x50 0+60x10"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing", job="holdfast", method="Set", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing"}
        eval_time: 26m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing", job="holdfast", method="Set", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing", job="holdfast", method="Set", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing"}
        eval_time: 54m
        exp_samples: []

  - name: RequestsFailing ignores the one failure of a rare method
    interval: 1m
    input_series:
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Promote", state="ERROR", code="UNAVAILABLE"}', values: "0x5 1x40"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing"}
        eval_time: 30m
        exp_samples: []

  - name: UpstreamRunwayEnds lasts while the upstream is paused
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="503"}', values: "0+6x10 60x50"}
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="200"}', values: "0x41 0+60x20"}
      - {series: 'holdfast_is_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "1x60"}
      - {series: 'holdfast_upstream_paused{instance="node1:7402", job="holdfast", shard="0", upstream="users"}', values: "0x10 1x30 0x20"}
      - {series: 'holdfast_upstream_runway_seconds{instance="node1:7402", job="holdfast", upstream="users"}', values: "3000-60x41 stale"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing", job="holdfast", upstream="users", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 17m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing", job="holdfast", upstream="users", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing", job="holdfast", upstream="users", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 44m
        exp_samples: []

  - name: UpstreamRunwayEnds lasts without calls, and ends when the runway is extended
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="503"}', values: "0+6x10 60x50"}
      - {series: 'holdfast_is_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "1x60"}
      - {series: 'holdfast_upstream_failing{instance="node1:7402", job="holdfast", upstream="users"}', values: "1x60"}
      - {series: 'holdfast_upstream_runway_seconds{instance="node1:7402", job="holdfast", upstream="users"}', values: "3000-60x30 90000x30"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing", job="holdfast", upstream="users", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 32m
        exp_samples: []

  - name: UpstreamRunwayEnds lasts while a new leader waits for the circuit breaker
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="503"}', values: "0+6x10 60x20"}
      - {series: 'holdfast_is_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "1x10 0x20"}
      - {series: 'holdfast_is_leader{instance="node2:7402", job="holdfast", shard="0"}', values: "0x10 1x20"}
      - {series: 'holdfast_upstream_breaker_open{instance="node2:7402", job="holdfast", shard="0", upstream="users"}', values: "1x30"}
      - {series: 'holdfast_upstream_runway_seconds{instance="node1:7402", job="holdfast", upstream="users"}', values: "3000-60x10 stale"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing", job="holdfast", upstream="users", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing", job="holdfast", upstream="users", severity="critical"}', value: 1}

  - name: UpstreamRunwayEnds fires without a leader, and lasts when the last node stops
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x20 0x30 1x10"}
      - {series: 'holdfast_is_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "0x20 stale _x30 1x10"}
      - {series: 'holdfast_has_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "0x20 stale _x30 1x10"}
      - {series: 'holdfast_upstream_runway_seconds{instance="node1:7402", job="holdfast", upstream="users"}', values: "4200-60x20 stale"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 10m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing", job="holdfast", upstream="users", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing", job="holdfast", upstream="users", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastUpstreamRunwayEnds", alertstate="firing"}
        eval_time: 54m
        exp_samples: []

  - name: RivalSuccessor lasts while the node is down, and ends when it reports no rival
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x5 0x10 1x5"}
      - {series: 'holdfast_rival_successor{instance="node1:7402", job="holdfast"}', values: "0x1 1x3 stale _x10 0x5"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastRivalSuccessor", alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastRivalSuccessor", alertstate="firing", job="holdfast", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastRivalSuccessor", alertstate="firing"}
        eval_time: 18m
        exp_samples: []

  # ---- no alert ----

  - name: ShardUnreachable ignores a starting node, and lasts while a node that was cut off is down
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x30 0x9 1x10"}
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "0x9 1x20 stale _x8 1x10"}
      - {series: 'holdfast_shards_unreachable{instance="node1:7402", job="holdfast"}', values: "3x9 0x9 1x10 stale _x8 0x10"}
      - {series: 'holdfast_has_leader{instance="node2:7402", job="holdfast", shard="2"}', values: "1x50"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastShardUnreachable", alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastShardUnreachable", alertstate="firing"}
        eval_time: 25m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastShardUnreachable", alertstate="firing", job="holdfast", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastShardUnreachable", alertstate="firing"}
        eval_time: 38m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastShardUnreachable", alertstate="firing", job="holdfast", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="HoldfastShardUnreachable", alertstate="firing"}
        eval_time: 45m
        exp_samples: []

  - name: QuorumAtRisk fires for a placed shard, also while a node that reports it restarts
    interval: 1m
    input_series:
      - {series: 'holdfast_shard_quorum_at_risk{instance="node1:7402", job="holdfast", shard="2"}', values: "0x5 1x3 0x10 1x30"}
      - {series: 'holdfast_shard_quorum_at_risk{instance="node2:7402", job="holdfast", shard="2"}', values: "0x5 1x3 0x10 1x10 stale 0 1x17"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 22m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastQuorumAtRisk", alertstate="firing", job="holdfast", shard="2", severity="critical"}', value: 1}

  - name: VotersMissing ignores a repair and fires for a placed shard that stays short
    interval: 1m
    input_series:
      - {series: 'holdfast_shard_lacks_voters{instance="node1:7402", job="holdfast", shard="2"}', values: "0x5 1x15 0x5 1x55"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastVotersMissing", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastVotersMissing", alertstate="firing"}
        eval_time: 70m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastVotersMissing", alertstate="firing", job="holdfast", shard="2", severity="warning"}', value: 1}

  - name: MoveBlocked ignores a restart of the destination and fires before the move is cancelled
    interval: 1m
    input_series:
      - {series: 'holdfast_moves_blocked{instance="node1:7402", job="holdfast"}', values: "0x5 1x1 0x11 1x9"}
    promql_expr_test:
      - expr: ALERTS{alertname="HoldfastMoveBlocked", alertstate="firing"}
        eval_time: 7m
        exp_samples: []
      - expr: ALERTS{alertname="HoldfastMoveBlocked", alertstate="firing"}
        eval_time: 27m
        exp_samples:
          - {labels: 'ALERTS{alertname="HoldfastMoveBlocked", alertstate="firing", job="holdfast", severity="warning"}', value: 1}

  - name: a rolling restart of five nodes, each the leader in turn, fires no alert
    interval: 1m
    input_series:
      - {series: 'up{instance="node1:7402", job="holdfast"}', values: "1x2 0x1 1x38"}
      - {series: 'up{instance="node2:7402", job="holdfast"}', values: "1x5 0x1 1x35"}
      - {series: 'up{instance="node3:7402", job="holdfast"}', values: "1x8 0x1 1x32"}
      - {series: 'up{instance="node4:7402", job="holdfast"}', values: "1x11 0x1 1x29"}
      - {series: 'up{instance="node5:7402", job="holdfast"}', values: "1x14 0x1 1x26"}
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x2 stale _ 0 1x38"}
      - {series: 'holdfast_ready{instance="node2:7402", job="holdfast"}', values: "1x5 stale _ 0 1x35"}
      - {series: 'holdfast_ready{instance="node3:7402", job="holdfast"}', values: "1x8 stale _ 0 1x32"}
      - {series: 'holdfast_ready{instance="node4:7402", job="holdfast"}', values: "1x11 stale _ 0 1x29"}
      - {series: 'holdfast_ready{instance="node5:7402", job="holdfast"}', values: "1x14 stale _ 0 1x26"}
      - {series: 'holdfast_has_leader{instance="node1:7402", job="holdfast", shard="0"}', values: "1x2 stale _ 0 1x38"}
      - {series: 'holdfast_has_leader{instance="node2:7402", job="holdfast", shard="0"}', values: "1x5 stale _ 0 1x35"}
      - {series: 'holdfast_has_leader{instance="node3:7402", job="holdfast", shard="0"}', values: "1x8 stale _ 0 1x32"}
      - {series: 'holdfast_has_leader{instance="node4:7402", job="holdfast", shard="0"}', values: "1x11 stale _ 0 1x29"}
      - {series: 'holdfast_has_leader{instance="node5:7402", job="holdfast", shard="0"}', values: "1x14 stale _ 0 1x26"}
      - {series: 'holdfast_clock_offset_seconds{instance="node1:7402", job="holdfast", peer="d"}', values: "0x2 stale _ 0x38"}
      - {series: 'holdfast_clock_offset_seconds{instance="node1:7402", job="holdfast", peer="a"}', values: "0x2 stale _ 0x38"}
      - {series: 'holdfast_clock_offset_seconds{instance="node1:7402", job="holdfast", peer="b"}', values: "0x2 stale _ 0x38"}
      - {series: 'holdfast_clock_offset_seconds{instance="node1:7402", job="holdfast", peer="c"}', values: "0x2 stale _ 0x38"}
      - {series: 'holdfast_clock_offset_seconds{instance="node2:7402", job="holdfast", peer="d"}', values: "0x5 stale _ 0x35"}
      - {series: 'holdfast_clock_offset_seconds{instance="node2:7402", job="holdfast", peer="a"}', values: "0x5 stale _ 0x35"}
      - {series: 'holdfast_clock_offset_seconds{instance="node2:7402", job="holdfast", peer="b"}', values: "0x5 stale _ 0x35"}
      - {series: 'holdfast_clock_offset_seconds{instance="node2:7402", job="holdfast", peer="c"}', values: "0x5 stale _ 0x35"}
      - {series: 'holdfast_clock_offset_seconds{instance="node3:7402", job="holdfast", peer="d"}', values: "0x8 stale _ 0x32"}
      - {series: 'holdfast_clock_offset_seconds{instance="node3:7402", job="holdfast", peer="a"}', values: "0x8 stale _ 0x32"}
      - {series: 'holdfast_clock_offset_seconds{instance="node3:7402", job="holdfast", peer="b"}', values: "0x8 stale _ 0x32"}
      - {series: 'holdfast_clock_offset_seconds{instance="node3:7402", job="holdfast", peer="c"}', values: "0x8 stale _ 0x32"}
      - {series: 'holdfast_clock_offset_seconds{instance="node4:7402", job="holdfast", peer="d"}', values: "0x11 stale _ 0x29"}
      - {series: 'holdfast_clock_offset_seconds{instance="node4:7402", job="holdfast", peer="a"}', values: "0x11 stale _ 0x29"}
      - {series: 'holdfast_clock_offset_seconds{instance="node4:7402", job="holdfast", peer="b"}', values: "0x11 stale _ 0x29"}
      - {series: 'holdfast_clock_offset_seconds{instance="node4:7402", job="holdfast", peer="c"}', values: "0x11 stale _ 0x29"}
      - {series: 'holdfast_clock_offset_seconds{instance="node5:7402", job="holdfast", peer="d"}', values: "0x14 stale _ 0x26"}
      - {series: 'holdfast_clock_offset_seconds{instance="node5:7402", job="holdfast", peer="a"}', values: "0x14 stale _ 0x26"}
      - {series: 'holdfast_clock_offset_seconds{instance="node5:7402", job="holdfast", peer="b"}', values: "0x14 stale _ 0x26"}
      - {series: 'holdfast_clock_offset_seconds{instance="node5:7402", job="holdfast", peer="c"}', values: "0x14 stale _ 0x26"}
      - {series: 'holdfast_leader_changes_total{instance="node1:7402", job="holdfast", shard="0"}', values: "1x2 stale _ 1x2 2x2 3x2 4x2 5x2 5x20"}
      - {series: 'holdfast_leader_changes_total{instance="node2:7402", job="holdfast", shard="0"}', values: "1x2 2x2 stale _ 1x2 2x2 3x2 4x2 4x20"}
      - {series: 'holdfast_leader_changes_total{instance="node3:7402", job="holdfast", shard="0"}', values: "1x2 2x2 3x2 stale _ 1x2 2x2 3x2 3x20"}
      - {series: 'holdfast_leader_changes_total{instance="node4:7402", job="holdfast", shard="0"}', values: "1x2 2x2 3x2 4x2 stale _ 1x2 2x2 2x20"}
      - {series: 'holdfast_leader_changes_total{instance="node5:7402", job="holdfast", shard="0"}', values: "1x2 2x2 3x2 4x2 5x2 stale _ 1x2 1x20"}
      - {series: 'holdfast_replica_lag_seconds{instance="node1:7402", job="holdfast", shard="0"}', values: "0.1x2 stale _ 200 0.1x38"}
      - {series: 'holdfast_replica_lag_seconds{instance="node2:7402", job="holdfast", shard="0"}', values: "0.1x5 stale _ 200 0.1x35"}
      - {series: 'holdfast_replica_lag_seconds{instance="node3:7402", job="holdfast", shard="0"}', values: "0.1x8 stale _ 200 0.1x32"}
      - {series: 'holdfast_replica_lag_seconds{instance="node4:7402", job="holdfast", shard="0"}', values: "0.1x11 stale _ 200 0.1x29"}
      - {series: 'holdfast_replica_lag_seconds{instance="node5:7402", job="holdfast", shard="0"}', values: "0.1x14 stale _ 200 0.1x26"}
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Set", state="", code="OK"}', values: "0+600x60"}
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Set", state="ERROR", code="UNAVAILABLE"}', values: "0x3 0+20x14 280x40"}
      - {series: 'holdfast_refresh_behind_seconds{instance="node1:7402", job="holdfast", shard="0"}', values: "0x5 15x10 0x40"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 6m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 12m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 18m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 25m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 40m, exp_samples: []}

  - name: a join of an hour fires no alert until it stops advancing
    interval: 1m
    input_series:
      - {series: 'holdfast_has_leader{instance="node4:7402", job="holdfast", shard="0"}', values: "1x80"}
      - {series: 'holdfast_ready{instance="node4:7402", job="holdfast"}', values: "0x80"}
      - {series: 'holdfast_ready{instance="node1:7402", job="holdfast"}', values: "1x80"}
      - {series: 'holdfast_voters{instance="node1:7402", job="holdfast"}', values: "1x80"}
      - {series: 'holdfast_voters_expected{instance="node1:7402", job="holdfast"}', values: "3x80"}
      - {series: 'holdfast_joining{instance="node4:7402", job="holdfast"}', values: "1x60 0x20"}
      - {series: 'holdfast_replica_is_stuck{instance="node4:7402", job="holdfast", shard="0"}', values: "1x80"}
      - {series: 'holdfast_replica_lag_seconds{instance="node4:7402", job="holdfast", shard="0"}', values: "60x80"}
      - {series: 'holdfast_requests_total{instance="node4:7402", job="holdfast", method="Scan", state="ERROR", code="UNAVAILABLE"}', values: "0+60x80"}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 60m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 80m, exp_samples: [{labels: '{}', value: 4}]}

  - name: an upstream outage of ten minutes fires no alert
    interval: 1m
    input_series:
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="200"}', values: "0+100x10 1000x20 1000+100x20"}
      - {series: 'holdfast_upstream_calls_total{instance="node1:7402", job="holdfast", upstream="users", code="connect"}', values: "0x10 0+10x9 90x40"}
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Get", state="FRESH", code="OK"}', values: "0+500x10 5000x10 5000+500x20"}
      - {series: 'holdfast_requests_total{instance="node1:7402", job="holdfast", method="Get", state="STALE", code="OK"}', values: "0x10 0+500x10 5000x30"}
      - {series: 'holdfast_upstream_breaker_open{instance="node1:7402", job="holdfast", shard="0", upstream="users"}', values: "0x10 1x9 0x30"}
      - {series: 'holdfast_upstream_runway_seconds{instance="node1:7402", job="holdfast", upstream="users"}', values: "_x10 2592000-60x9"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: []}

