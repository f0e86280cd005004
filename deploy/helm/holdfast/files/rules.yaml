# Prometheus alerts for Holdfast. Load this file with `rule_files`, or use it as the spec of a PrometheusRule.
#
# critical: users are affected, or will be before the next working day. warning: investigate today. info: advisory.
#
# Series belong to one cluster if they share `cluster`, `namespace` and `job`; absent labels are ignored. An unreachable
# node leaves only `up`, so the job name must contain `holdfast`.
#
# No alert fires during a rolling restart: each `for` and each counting window allows for a restart and an election.
# deploy/monitoring/rules.test.yaml tests this.
#
# A critical alert ends only on evidence that its cause has: it outlasts a node that cannot be scraped, and a ratio
# without events. A rule named `holdfast:…:last` keeps a node's last value while its target is down, by reading itself.
#
# `holdfast check` and the web page report the same conditions at the same severity, except `info` and ClusterMissing.
groups:
  - name: holdfast
    rules:
      # ---- the cluster ----

      # A node outside a cluster has no `holdfast_has_leader`.
      - record: holdfast:leaderless
        expr: |
          max by (cluster, namespace, job, shard) (holdfast_has_leader) == 0
          or
          max by (cluster, namespace, job) (up{job=~".*holdfast.*"}) == 0
          or
          (max by (cluster, namespace, job) (holdfast_ready) == 0 unless on (cluster, namespace, job) holdfast_has_leader)

      # An election takes less than a second, but a cluster that starts up replays its log first. The second clause holds
      # the alert while nodes stop and start, and for a day after the last target is gone.
      - alert: HoldfastNoLeader
        expr: |
          holdfast:leaderless
          or
          (
            max by (cluster, namespace, job, shard) (ALERTS{alertname="HoldfastNoLeader", alertstate="firing"})
            and on (cluster, namespace, job) last_over_time(up{job=~".*holdfast.*"}[1d])
            unless on (cluster, namespace, job) holdfast_has_leader == 1
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader{{ with $labels.shard }} for shard {{ . }}{{ end }}"
          description: >-
            Writes fail and values are not refreshed. Running nodes still serve reads, with aging values. A majority of
            the voters must be up and connected on the peer port. Run `holdfast check` to see which are unreachable.
            If they are lost permanently, stop a surviving node and run `holdfastd recover --config FILE` there, or with
            placement, while shard 0 has a leader, `holdfast shard recover`. On the memory engine, restart the survivors
            instead, which empties the cache.

      # Without targets there is no `up` to be 0, so no other alert would start. `absent` would miss one cluster of several.
      # The Helm chart records `holdfast:release:running`. The last clause spares a release that is stopped or uninstalled.
      - alert: HoldfastClusterMissing
        expr: |
          group by (cluster, namespace, job) (last_over_time(up{job=~".*holdfast.*"}[1d]))
          unless on (cluster, namespace, job) up{job=~".*holdfast.*"}
          unless on (namespace, job) (last_over_time(holdfast:release:running[1d]) unless holdfast:release:running == 1)
        # The target of a sole node is gone while its pod is replaced.
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "All nodes of {{ $labels.job }} have vanished from the scrape targets"
          description: >-
            The cluster is down, or runs unmonitored. Check that its nodes exist, and run `holdfast check`. If they
            work, repair the service discovery or the ServiceMonitor. If the cluster was removed or renamed on purpose,
            silence this alert; it ends a day after the last scrape.

      # With placement. A node that is starting has yet to find the holders.
      - record: holdfast:shards_unreachable:last
        expr: |
          (holdfast_shards_unreachable > 0 and holdfast_ready == 1)
          or
          (holdfast:shards_unreachable:last and on (cluster, namespace, job, instance) up == 0)

      # HoldfastNoLeader is silent if the holders work, and only some nodes are cut off from them.
      - alert: HoldfastShardUnreachable
        expr: count by (cluster, namespace, job) (holdfast:shards_unreachable:last)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} reach no holder of some shard"
          description: >-
            Reads and writes of that shard's keys fail on these nodes, although they are ready. Run `holdfast check` for
            the shards, then start their holders or restore connectivity to their peer ports.

      # A new member may copy the data for hours.
      - alert: HoldfastNodeDown
        expr: up{job=~".*holdfast.*"} == 0 or (holdfast_ready == 0 unless holdfast_joining == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not serving reads"
          description: >-
            The other nodes serve its clients. Check its `/readyz` and its log: it may be stopped, unreachable, removed
            from the cluster or unable to catch up. If its disk is lost, start it with an empty data directory and
            run `holdfast member replace NAME` on another node.

      # A node that is out of service may remember an old membership. While no node is ready, the last count stays.
      - record: holdfast:voters:known
        expr: |
          max by (cluster, namespace, job) (holdfast_voters and holdfast_ready == 1)
          or
          (holdfast:voters:known and on (cluster, namespace, job) up)

      - record: holdfast:is_voter:last
        expr: holdfast_is_voter or (holdfast:is_voter:last and on (cluster, namespace, job, instance) up == 0)

      # A voter that does not hear the leader of the others is of no use to them.
      - record: holdfast:voters:ready
        expr: |
          count by (cluster, namespace, job) (
            holdfast_ready == 1
            unless holdfast_is_voter == 0
            unless on (cluster, namespace, job, instance)
            (holdfast_has_leader == 0 and on (cluster, namespace, job, shard) holdfast_has_leader == 1)
          )
          or
          0 * count by (cluster, namespace, job) (holdfast:is_voter:last == 1)

      # With placement, a shard's voters are only some of the cluster's.
      - alert: HoldfastQuorumAtRisk
        expr: |
          holdfast:voters:ready <= floor(holdfast:voters:known / 2) + 1
          and
          holdfast:voters:ready < holdfast:voters:known
          or
          max by (cluster, namespace, job, shard) (holdfast_shard_quorum_at_risk) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.job }} is down to {{ with $labels.shard }}a bare majority of shard {{ . }}'s{{ else }}{{ $value }}{{ end }}
            voters; if one more fails, writes stop
          description: >-
            Run `holdfast cluster status` to find the missing voters. Restore them before you restart or upgrade any
            other node.

      # A new or replaced node needs time to catch up before it is promoted.
      - alert: HoldfastVotersMissing
        expr: |
          min by (cluster, namespace, job) (holdfast_voters < holdfast_voters_expected and holdfast_ready == 1)
          unless on (cluster, namespace, job) holdfast_joining == 1
          or
          max by (cluster, namespace, job, shard) (holdfast_shard_lacks_voters) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.job }} has {{ with $labels.shard }}too few working voters for shard {{ . }}{{ else }}only
            {{ $value }} voters, fewer than `cluster.expect`{{ end }}
          description: >-
            The cluster tolerates fewer failures than planned. This follows `member remove`, a restore or a recovery.
            Run `holdfast check`, then add or promote voters, or lower `cluster.expect`. For a shard, start or remove the
            voter that is down, and see whether `holdfast placement status` shows its replacement.

      # A move without progress is cancelled after ten minutes, so the alert must fire sooner.
      - alert: HoldfastMoveBlocked
        expr: max by (cluster, namespace, job) (holdfast_moves_blocked) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} cannot move some replicas"
          description: >-
            The shards keep their present replicas, so a repair, a removal or a new node has no effect yet. Run
            `holdfast check` for the obstacle, such as a destination without disk space.

      # HoldfastNoLeader is silent if the voters still have a leader that this node cannot reach.
      - alert: HoldfastFailoverActive
        expr: max by (cluster, namespace, job, instance) (holdfast_failover_active) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no leader and serves reads in failover mode"
          description: >-
            Its reads may miss recent writes, the values that it fetches are not stored, and writes to it fail. Run
            `holdfast check` against this node, and restore its connection to the voters.

      # A rolling restart of five nodes causes at most five changes.
      - alert: HoldfastLeaderChanges
        expr: max by (cluster, namespace, job, shard) (increase(holdfast_leader_changes_total[15m])) > 6
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} changed its leader {{ $value | printf \"%.0f\" }} times in 15 minutes"
          description: >-
            Each change briefly delays writes and refreshes. Common causes are slow disks, CPU saturation and packet
            loss. Start by comparing the log sync latency of the nodes on the dashboard.

      - alert: HoldfastReplicaStuck
        expr: |
          max by (cluster, namespace, job, instance) (holdfast_replica_is_stuck) == 1
          unless on (cluster, namespace, job, instance) holdfast_joining == 1
        # A large snapshot takes minutes.
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} hears its leader but cannot catch up"
          description: >-
            The node is not ready, and clients that still use it read old values. Run `holdfast check` for the cause,
            such as a snapshot that has no room on its disk.

      # Such reads are correct, but unexpected while the cluster has a leader.
      - alert: HoldfastReplicationLag
        expr: |
          holdfast_replica_lag_seconds > 30
          unless on (cluster, namespace, job, instance) holdfast_joining == 1
          unless on (cluster, namespace, job, shard)
          max by (cluster, namespace, job, shard) (holdfast_has_leader) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanizeDuration }} behind its leader"
          description: >-
            Reads from this node may be out of date by this much. Check that it can reach the leader on the peer port,
            and that its disk and CPU keep up.

      - record: holdfast:state_differs:last
        expr: |
          holdfast_state_is_diverged == 1 or holdfast_states_are_split == 1
          or
          (holdfast:state_differs:last and on (cluster, namespace, job, instance) up == 0)

      - alert: HoldfastStateDiverged
        expr: holdfast:state_differs:last == 1
        # A snapshot normally repairs the replica sooner.
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The state of {{ $labels.instance }} differs from the other nodes"
          description: >-
            A replica that differs from the majority stops serving until it receives the leader's state. If no majority
            agrees, it cannot be repaired automatically: run `holdfast check`. The cause is a hardware fault or a bug in
            Holdfast: check the machine's memory and disk, keep the node's log, and report it.

      - record: holdfast:rival_successor:last
        expr: |
          holdfast_rival_successor == 1
          or
          (holdfast:rival_successor:last and on (cluster, namespace, job, instance) up == 0)

      - alert: HoldfastRivalSuccessor
        expr: max by (cluster, namespace, job) (holdfast:rival_successor:last)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} is one of two clusters that were recovered from the same one"
          description: >-
            Both accept writes, and each lacks those of the other. Run `holdfast check` to see where the other runs. Choose
            one, send all clients to it, and stop the nodes of the other.

      - alert: HoldfastForeignCluster
        expr: max by (cluster, namespace, job) (holdfast_foreign_clusters) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is in contact with another cluster"
          description: >-
            The two share no data, so a client that uses both gets two values for one key. Run `holdfast check` to see where
            the other runs. Correct `cluster.discover` if they are meant to be separate. Otherwise keep one, and empty the other.

      # A leader's clock is off by more than a second, or any clock is two seconds from log time.
      - alert: HoldfastClockSkewed
        expr: holdfast_clock_is_skewed == 1 or abs(holdfast_log_time_ahead_seconds) >= 2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the other voters"
          description: >-
            Ages and TTLs follow the clock of the majority, so they are still correct, but may not be if another clock
            drifts. Check time synchronization on this machine with `timedatectl` or `chronyc tracking`.

      # ---- requests ----

      # Client errors are not counted, nor are operators' changes, which a command awaits by repeating a request that
      # ends at its deadline. A restart causes far fewer failures than this threshold. If clients stop calling a failing
      # method, the second clause holds the alert until they return, for at most an hour.
      - alert: HoldfastRequestsFailing
        expr: |
          sum by (cluster, namespace, job, method) (
            rate(holdfast_requests_total{code=~"UNAVAILABLE|DEADLINE_EXCEEDED|INTERNAL|DATA_LOSS|UNKNOWN"}[5m])
            unless on (cluster, namespace, job, instance) holdfast_joining == 1
          )
          /
          sum by (cluster, namespace, job, method) (rate(holdfast_requests_total{method!~"health|reflection|other|WatchMembers|Pause|Resume|AddMember|Promote|Remove|ForceRemove|TransferLeader|Drain|SetPlacement|PlanRecovery|UploadShard|RecoverShard"}[5m]))
          > 0.05
          or
          (
            sum by (cluster, namespace, job, method) (rate(holdfast_requests_total{code=~"UNAVAILABLE|DEADLINE_EXCEEDED|INTERNAL|DATA_LOSS|UNKNOWN"}[1h]))
            /
            sum by (cluster, namespace, job, method) (rate(holdfast_requests_total[1h]))
            > 0
            and on (cluster, namespace, job, method) ALERTS{alertname="HoldfastRequestsFailing", alertstate="firing"}
            unless sum by (cluster, namespace, job, method) (rate(holdfast_requests_total[5m])) > 0
          )
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.method }} requests to {{ $labels.job }} fail"
          description: >-
            Applications are getting errors. Reads fail when a key has no stored value and its upstream is down: run
            `holdfast upstream list`. Writes fail without a leader or a quorum: run `holdfast cluster status`.

      - alert: HoldfastOverloaded
        expr: sum by (cluster, namespace, job, instance, kind) (rate(holdfast_requests_shed_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and rejects requests ({{ $labels.kind }})"
          description: >-
            Clients get RESOURCE_EXHAUSTED and should retry later. Check whether the load is concentrated on one node or
            method. Add nodes for more read capacity, or find out why requests are slow enough to pile up.

      # Writes wait for a quorum to sync. The default deadline is five seconds.
      - alert: HoldfastSlowWrites
        expr: histogram_quantile(0.99, sum by (cluster, namespace, job, le) (rate(holdfast_request_duration_seconds_bucket{method=~"Set|Delete|Invalidate", state=""}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 write latency of {{ $labels.job }} is {{ $value | humanizeDuration }}"
          description: >-
            A write waits until a majority of the voters has it on disk. Check each node's log sync latency, then the
            round-trip times between the nodes.

      # At two seconds a node disconnects from its peers until its disk recovers.
      - alert: HoldfastSlowSync
        expr: histogram_quantile(0.99, sum by (cluster, namespace, job, instance, le) (rate(holdfast_log_sync_duration_seconds_bucket[5m]))) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The p99 log sync latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: >-
            Writes are slow if this node is the leader or another voter's disk is also slow. Check what else writes to
            this disk, and whether it has exhausted its IOPS quota.

      # ---- disk ----

      # A full cache may use up to 95% for good. That is a problem only if eviction cannot keep the entries within the
      # capacity, or if the node reports no capacity.
      - alert: HoldfastDiskNearlyFull
        expr: |
          holdfast_disk_used_permille / 1000 > 0.9 < 1
          unless
          sum without (shard) (holdfast_stored_bytes) <= holdfast_capacity_bytes
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its disk and cannot evict enough"
          description: >-
            When any voter reaches 100%, the cluster rejects new values. Values that clients Set are evicted only under
            a policy with `eviction: all`. Allow that, delete unused keys, or enlarge the disks and raise
            `storage.max_bytes`. If the state and the log are small, other files are filling the file system.

      - record: holdfast:disk_full:last
        expr: |
          holdfast_disk_used_permille >= 1000 or holdfast_file_system_is_full == 1
          or
          (holdfast:disk_full:last and on (cluster, namespace, job, instance) up == 0)

      - alert: HoldfastDiskFull
        expr: holdfast:disk_full:last unless holdfast:is_voter:last == 0
        # After a Delete it clears within a minute.
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full and the cluster rejects new values"
          description: >-
            Eviction cannot free enough space. Set fails, and fetched values are returned to readers but not stored.
            Reads and deletes still work. Delete keys by prefix or tag, set `eviction: all` in a policy, enlarge the
            disk, or remove other files from it. Writes then resume automatically.

      # Only the voters' disks limit what the cluster stores.
      - alert: HoldfastLearnerDiskFull
        expr: holdfast:disk_full:last and holdfast:is_voter:last == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of learner {{ $labels.instance }} is full"
          description: >-
            The cluster still accepts new values, and this node must store them too. Give it as much disk space and as
            large a `storage.max_bytes` as the voters have, or remove other files from its file system.

      - alert: HoldfastPolicyQuotaFull
        expr: max by (cluster, namespace, job, policy) (holdfast_policy_refuses_writes) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Policy {{ $labels.policy }} of {{ $labels.job }} is at its quota and rejects new keys"
          description: >-
            The policy has nothing left to evict, so new keys and larger values fail with DISK_FULL. Other policies are
            not affected. Delete some of its keys, raise its `max_bytes`, or set `eviction: all` in it.

      # ---- upstreams and refreshes ----

      - record: holdfast:upstream_failures:ratio
        # 304, 404 and 410 are valid responses, and a proxy's callers cause their own errors.
        expr: |
          sum by (cluster, namespace, job, upstream) (rate(holdfast_upstream_calls_total{code!~"2..|304|404|410|caller_error"}[5m]))
          /
          sum by (cluster, namespace, job, upstream) (rate(holdfast_upstream_calls_total[5m]))

      - record: holdfast:upstream:paused
        expr: max by (cluster, namespace, job, upstream) (holdfast_upstream_paused) == 1

      # Without recent calls, the ratio is NaN, and the last call or the circuit breaker decides.
      - record: holdfast:upstream:last_failed
        expr: |
          max by (cluster, namespace, job, upstream) (holdfast_upstream_failing or holdfast_upstream_breaker_open) == 1
          unless holdfast:upstream_failures:ratio >= 0

      # The circuit breaker opens at the same ratio by default.
      - alert: HoldfastUpstreamFailing
        expr: holdfast:upstream_failures:ratio > 0.5 or (holdfast:upstream:last_failed unless holdfast:upstream:paused)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to upstream {{ $labels.upstream }} fail"
          description: >-
            Readers get the last good values, which keep aging. Only keys without a value fail. Run `holdfast upstream
            show NAME` to see the error. The runway panel of the dashboard shows how long you have until the first value
            expires.

      - alert: HoldfastUpstreamPaused
        expr: holdfast:upstream:paused
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Upstream {{ $labels.upstream }} is paused"
          description: >-
            Its values are not refreshed, and keys without a value fail. Run `holdfast upstream resume NAME` once it can
            take calls again.

      # Only the leader refreshes, so while there is one, other nodes' values may be out of date. Without one, the
      # last value counts until a node reports another.
      - record: holdfast:upstream_runway:seconds
        expr: |
          min by (cluster, namespace, job, upstream) (
            (holdfast_upstream_runway_seconds and on (cluster, namespace, job, instance) holdfast_is_leader == 1)
            or
            (holdfast_upstream_runway_seconds unless on (cluster, namespace, job) holdfast_is_leader == 1)
          )
          or
          (holdfast:upstream_runway:seconds and on (cluster, namespace, job) holdfast:leaderless)

      # An hour leaves time to repair the upstream or raise `stale_if_error`. The failure ratio excludes a single key
      # that always fails. A new leader knows no runway until its own fetches fail, so the last one counts meanwhile.
      - alert: HoldfastUpstreamRunwayEnds
        expr: |
          last_over_time(holdfast:upstream_runway:seconds[15m]) < 3600
          and on (cluster, namespace, job, upstream)
          (holdfast:upstream_failures:ratio > 0.1 or holdfast:upstream:last_failed or holdfast:upstream:paused)
          or
          holdfast:upstream_runway:seconds < 3600 and on (cluster, namespace, job) holdfast:leaderless
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Stale values of upstream {{ $labels.upstream }} start to expire in {{ $value | humanizeDuration }}"
          description: >-
            The upstream is failing or paused, or there is no leader, so reads of these keys will fail once their last
            good values expire. Repair or resume the upstream, or raise `stale_if_error` in its policies, which needs no
            restart.

      - alert: HoldfastUpstreamForbidsStoring
        expr: max by (cluster, namespace, job, upstream) (holdfast_upstream_forbids_storing) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The `no-store` of upstream {{ $labels.upstream }} cancels `stale_if_error`"
          description: >-
            Nothing is stored, so reads fail as soon as the upstream does. Run `holdfast check` for the policy. If its
            values may be stored, set `origin: ignore` in it. Otherwise remove `stale_if_error`, or set it to 0s.

      - alert: HoldfastNotificationsLost
        expr: max by (cluster, namespace, job, upstream) (holdfast_upstream_notifications_lost) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Change notifications of upstream {{ $labels.upstream }} cannot arrive"
          description: >-
            Changed values stay FRESH until their `ttl` ends. Run `holdfast check` for the cause. `listen` needs the
            primary, directly or through session pooling: if `url` is neither, set `listen_url`.

      - alert: HoldfastResultsUnstorable
        expr: sum by (cluster, namespace, job, reason) (increase(holdfast_unstorable_results_total[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Results of get-or-load calls cannot be stored: {{ $labels.reason }}"
          description: >-
            Every read of these keys runs its loader. The nodes' logs name some keys, and the application's log has each error.
            Return a smaller value or raise `max_value_bytes`, give a result at most 64 tags, or make room on a full disk.

      - alert: HoldfastBudgetExhausted
        expr: sum by (cluster, namespace, job, instance, budget) (increase(holdfast_budget_refusals_total[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has exhausted its budget for {{ $labels.budget }}"
          description: >-
            Slow callers or a slow origin hold its proxies' memory. Run `holdfast check` for the effect. Raise `memory.limit`,
            or spread the callers over more nodes.

      # Counts values served after their `stale_while_revalidate` window.
      - alert: HoldfastOldValuesServed
        expr: |
          sum by (cluster, namespace, job) (rate(holdfast_requests_total{method="Get", state="STALE_ON_ERROR"}[5m]))
          /
          sum by (cluster, namespace, job) (rate(holdfast_requests_total{method="Get", code="OK"}[5m]))
          > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the reads from {{ $labels.job }} return STALE_ON_ERROR values"
          description: >-
            Applications are using old data because an upstream is failing or there is no leader to refresh it. Run
            `holdfast upstream list` to see which upstream fails, and `holdfast upstream show NAME` to see why.

      # With more fetches queued than running, each waits longer than a call takes.
      - alert: HoldfastRefreshBacklog
        expr: |
          sum by (cluster, namespace, job, upstream) (holdfast_flights_waiting)
          > sum by (cluster, namespace, job, upstream) (holdfast_flights_running)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} fetches are queued for upstream {{ $labels.upstream }}"
          description: >-
            Refreshes are late and reads of new keys wait. The upstream is slow, or demand exceeds `max_concurrent` or
            `rate_limit`. Raise these limits if the upstream has the capacity; otherwise raise `ttl` in its policies.

      # A new leader spreads overdue refreshes over ten seconds.
      - alert: HoldfastRefreshLate
        expr: max by (cluster, namespace, job, shard) (holdfast_refresh_behind_seconds) > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} starts refreshes {{ $value | humanizeDuration }} late"
          description: >-
            Readers get stale values because refreshes fall due faster than the leader can start them. Check the
            leader's CPU usage, and whether an upstream's backlog is full.

      # ---- certificates and configuration ----

      # An expired `admin` certificate ends the scrapes that report it.
      - record: holdfast:tls_certificate_expiry_timestamp_seconds:last
        expr: |
          holdfast_tls_certificate_expiry_timestamp_seconds
          or
          (holdfast:tls_certificate_expiry_timestamp_seconds:last and on (cluster, namespace, job, instance) up == 0)

      - record: holdfast:tls_certificate_lifetime_seconds:last
        expr: |
          holdfast_tls_certificate_lifetime_seconds
          or
          (holdfast:tls_certificate_lifetime_seconds:last and on (cluster, namespace, job, instance) up == 0)

      # Certificates are usually renewed with a third of their lifetime left.
      - record: holdfast:tls_certificate_nearly_expired:seconds
        expr: |
          holdfast:tls_certificate_expiry_timestamp_seconds:last - time() < 2 * 86400
          unless
          holdfast:tls_certificate_expiry_timestamp_seconds:last - time() > holdfast:tls_certificate_lifetime_seconds:last / 8

      - alert: HoldfastCertificateExpires
        expr: |
          holdfast_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          unless
          holdfast_tls_certificate_expiry_timestamp_seconds - time() > holdfast_tls_certificate_lifetime_seconds / 4
          unless
          holdfast:tls_certificate_nearly_expired:seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.listener }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            The certificate is still valid, but its renewal is overdue. Find out why it was not renewed. The node
            reloads new files without a restart.

      - alert: HoldfastCertificateExpiresSoon
        expr: holdfast:tls_certificate_nearly_expired:seconds
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.listener }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            An expired `client` certificate locks out applications, an expired `peer` certificate cuts the node off from
            the cluster, and an expired `admin` certificate breaks scraping. Renew it now. The node reloads new files
            without a restart.

      - alert: HoldfastConfigReloadFailed
        expr: holdfast_config_reload_failed == 1
        # A partly written mount is reloaded once it is complete.
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected its new configuration"
          description: >-
            The node keeps its previous configuration, so new policies, certificates and tokens are not in effect there.
            Its log names the line. Run `holdfastd check-config FILE` to list all errors.

      - alert: HoldfastPoliciesDiffer
        expr: count by (cluster, namespace, job) (count by (cluster, namespace, job, hash) (holdfast_policies_info)) > 1
        # Long enough for a rollout.
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.job }} have {{ $value }} different sets of policies"
          description: >-
            A key's policy then depends on which node leads. Run `holdfast check` to see which nodes differ, and give all
            of them the same configuration and version.

      - alert: HoldfastInsecure
        expr: holdfast_insecure == 1
        # Long enough for a trial.
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} is open to its network without TLS or authentication"
          description: >-
            Anyone who can reach its ports can read and change all data. Configure `tls` and `auth`, or restrict the
            network and silence this alert.
