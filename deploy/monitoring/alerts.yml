# Prometheus alert rules for Treering. Scrape each cluster as one job whose name starts with
# "treering", at an interval of 30 s or less. docs/operating/monitoring.md describes the alerts.
groups:
  - name: treering-cluster
    rules:
      - alert: TreeringNotScraped
        expr: absent(up{job=~"treering.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Prometheus has no Treering targets. Scrape every node in a job whose name starts with
            "treering".

      - alert: TreeringScrapeFailing
        expr: up{job=~"treering.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} cannot be scraped. Restart the node if it is down, or else check
            the scrape's token and CA.

      - alert: TreeringNodeDown
        expr: max by (job) (treering_nodes_down) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            Nodes down in {{ $labels.job }}: {{ $value }}. Find them with `treering status`, and
            restart them. Replace a lost node with `treering serve --replace ID`.

      - alert: TreeringTabletsUnavailable
        expr: max by (job) (treering_keyspace_unavailable_tablets) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Tablets in {{ $labels.job }} have no live majority, so their requests fail. Run
            `treering status`, and restart or reconnect the nodes that are down.

      - alert: TreeringTabletsUnderReplicated
        expr: max by (job) (treering_keyspace_under_replicated_tablets) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: >-
            Tablets in {{ $labels.job }} have lacked a replica for 30 minutes. `treering status`
            shows the progress of the rebuild, or why it does not start.

      - alert: TreeringLinkBroken
        expr: treering_peers_relayed > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} reaches a peer only through another node. `treering status` names
            the peer. Check the routes and firewalls between the two.

      - alert: TreeringNodeSlow
        expr: treering_node_slow == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The disk or the network of {{ $labels.instance }} is much slower than that of its peers.
            `treering status` shows which. Repair it, or replace the node.

      - alert: TreeringCertificateExpiring
        expr: treering_certificate_left_seconds < 14 * 86400
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            The TLS certificate of {{ $labels.instance }}, or its CA, expires within 14 days or has
            expired. Replace the files; the node reloads them.

      - alert: TreeringNodeRestarting
        expr: resets(treering_uptime_seconds[30m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} has restarted {{ $value }} times in 30 minutes. Read its log. If
            it ran out of memory, lower `memory` to two thirds of the process's limit.

      - alert: TreeringTaskFailing
        expr: increase(treering_task_errors_total[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The task {{ $labels.task }} of {{ $labels.instance }} keeps failing. Read its last error
            in the node's metrics, and the node's log.

      - alert: TreeringNoMetadataLeader
        expr: treering_cluster_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.instance }} knows no metadata leader. Restart or reconnect the voters. If
            most of them are lost, run `treering recover --dead IDS --dry-run`.

      - alert: TreeringClockSkew
        expr: abs(treering_clock_skew_seconds) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            The clock of {{ $labels.instance }} is wrong by {{ $value | humanizeDuration }}. Repair
            its time synchronization.

      - alert: TreeringRebalancingStuck
        expr: >-
          min by (job) (min_over_time(treering_cluster_pending_moves[1h])) > 0
          and max by (job) (changes(treering_cluster_pending_moves[1h])) == 0
          unless max by (job) (changes(treering_engine_bulk_loaded_bytes_total[1h])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            No tablet move has advanced in {{ $labels.job }} for 2 hours. Look for down or full
            nodes in `treering status`, or run `treering node stop-rebalancing`.

      - alert: TreeringSplitStuck
        expr: max by (job, keyspace) (treering_replication_raft_unsplit) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            Raft tablets of {{ $labels.keyspace }} in {{ $labels.job }} have been splitting for
            1 hour. Look for down or full nodes in `treering status`.

  - name: treering-requests
    rules:
      # Errors that the client caused, such as invalid requests, do not count.
      - alert: TreeringRequestsFailing
        expr: >-
          sum by (job, instance) (rate(treering_call_errors_total{
            reason=~"unavailable|timed_out|unknown_outcome|no_space|store_failed|clock_skew"
          }[2m]))
          / (sum by (job, instance) (rate(treering_call_seconds_count[2m]))
            + sum by (job, instance) (rate(treering_pipe_direct_reads_total[2m])))
          > 0.01
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail. Run
            `treering status`, and restore the nodes that are down or degraded.

      - alert: TreeringRequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(treering_call_seconds_bucket{method=~"get|write|transact", outcome="ok"}[5m])
          )) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The p99 latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}. Look for a
            slow disk, and for busy nodes or hot keys in `treering status`. Add nodes if all are
            busy.

      - alert: TreeringOverloaded
        expr: rate(treering_admission_rejections_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} rejects requests as overloaded. Its log names the limit. Add
            nodes, raise `memory`, or reduce the load.

  - name: treering-storage
    rules:
      - alert: TreeringDiskAlmostFull
        expr: >-
          treering_load_disk_capacity_bytes > 0 and (
            treering_load_disk_used_bytes / treering_load_disk_capacity_bytes > 0.85
            or treering_load_disk_capacity_bytes - treering_load_disk_used_bytes < 1024 ^ 3
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The disk of {{ $labels.instance }} is almost full. Delete old checkpoints, enlarge the
            disk, or add a node.

      - alert: TreeringDiskFull
        expr: max_over_time(treering_engine_fault{kind="disk_full"}[1m]) == 1
        labels: {severity: critical}
        annotations:
          summary: >-
            The disk of {{ $labels.instance }} is full, so the node rejects writes. Free some space,
            or add a node and run `treering node drain ID`.

      - alert: TreeringStorageFailed
        expr: treering_engine_fault{kind="failed"} == 1
        labels: {severity: critical}
        annotations:
          summary: >-
            The storage engine of {{ $labels.instance }} has failed. Check the disk and restart the
            node. Replace the node if it fails again.

      - alert: TreeringCompactionFailing
        expr: treering_engine_fault{kind="background"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Flushes or compactions fail on {{ $labels.instance }}. Fix the error that `treering
            status` shows, or replace the node.

      - alert: TreeringWritesStalled
        expr: rate(treering_engine_stall_seconds_total[5m]) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} throttles writes, because its flushes or compactions are behind.
            Add nodes, use a faster disk, or reduce the write rate.

  - name: treering-quorum-keyspaces
    rules:
      - alert: TreeringRepairOverdue
        expr: treering_replication_oldest_tablet_not_verified_seconds > 6 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} has not verified a tablet of {{ $labels.keyspace }} for
            {{ $value | humanizeDuration }}. Run `treering compare`, and restart or replace the
            unreachable replicas.

      - alert: TreeringCorruptionFound
        expr: increase(treering_replication_tablets_begun_anew_after_damage_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} has found corrupt data in {{ $labels.keyspace }}, and copies it
            from other replicas. Check its disk, and replace the node if this recurs.

      - alert: TreeringNodeRejoined
        expr: treering_node_rejoined == 1 unless treering_node_rejoined offset 1h == 1
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} had a corrupt database, and has rejoined the cluster empty. Check
            its disk, and replace the node if this recurs.

      - alert: TreeringCorruptionRemains
        expr: treering_corrupt_ranges > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.instance }} cannot repair its corrupt data. `treering status` has the reason.

      - alert: TreeringHandoffPending
        expr: treering_replication_substitute_records > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} holds sloppy writes of {{ $labels.keyspace }} that have not
            reached their replicas. Restart or replace the nodes that are down.

      - alert: TreeringSubstituteFull
        expr: increase(treering_replication_substitute_refusals_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} has no space for more sloppy writes of {{ $labels.keyspace }}.
            Restart or replace the nodes that are down.

  - name: treering-raft-keyspaces
    rules:
      - alert: TreeringRaftNoLeader
        expr: treering_replication_raft_leaderless > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Tablets of {{ $labels.keyspace }} have no leader on {{ $labels.instance }}. Restart or
            reconnect their replicas. If a majority is lost, run `treering recover --dead IDS
            --dry-run`.

      - alert: TreeringRaftReplicaUnusable
        expr: treering_replication_raft_unusable > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: >-
            Raft replicas of {{ $labels.keyspace }} on {{ $labels.instance }} are corrupt or cannot
            write. Free space if the disk is full. Otherwise stop the node, and replace it with
            `treering serve --replace ID`.

      # With 3 replicas, this is 6 elections per tablet. Restarting every node causes about 2.
      - alert: TreeringRaftLeadersUnstable
        expr: >-
          sum by (job, keyspace) (increase(treering_replication_raft_elections_total[10m]))
          > 2 * sum by (job, keyspace) (treering_replication_raft_replicas)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The tablets of {{ $labels.keyspace }} in {{ $labels.job }} keep changing leaders. Look
            for packet loss, a slow disk, or an overloaded node in `treering status`.

  - name: treering-dynamodb
    rules:
      - alert: TreeringIndexLagging
        expr: treering_dynamodb_index_lag_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            A global index is {{ $value | humanizeDuration }} behind its DynamoDB table on
            {{ $labels.instance }}. The console names the table. Look for unavailable tablets, a
            full disk or an overloaded node in `treering status`.

  # A node that is cut off has old metadata, in which the archive seems to be behind. The rules
  # therefore take the minimum of the problems and of the lag.
  - name: treering-archive
    rules:
      - alert: TreeringArchiveFailing
        expr: min by (job) (treering_archive_problems) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            The archive of {{ $labels.job }} fails or is behind, so recent writes may have no
            backup. `treering archive status` has the cause. Check the target and its credentials.

      - alert: TreeringArchiveIncomplete
        expr: min by (job, keyspace) (treering_archive_lag_seconds) == Inf
        for: 12h
        labels: {severity: warning}
        annotations:
          summary: >-
            The archive of {{ $labels.job }} has no complete copy of {{ $labels.keyspace }}. Check
            its progress in `treering archive status`, and raise `--bandwidth`.

      - alert: TreeringArchiveHole
        expr: >-
          max by (job, keyspace)
          (treering_archive_holes - min_over_time(treering_archive_holes[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.keyspace }} in {{ $labels.job }} cannot be restored to a recent period, which
            `treering archive status` shows. If an outage of the target caused it, raise
            `--backlog`.

      - alert: TreeringArchiveStopped
        expr: >-
          max by (job) (treering_archive_running)
          < max by (job) (max_over_time(treering_archive_running[1d]))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The archive of {{ $labels.job }} was stopped, so new writes have no backup. Unless that
            is intended, run `treering archive start TARGET`.
