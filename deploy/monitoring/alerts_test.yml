# Tests of alerts.yml: `promtool test rules alerts_test.yml`. In each case, the instance "bad" must
# alert at the last time and not before. All other series are near misses, which must not alert.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: TreeringNotScraped
    interval: 1m
    input_series:
      - series: up{job="mysql", instance="other"}
        values: 0+0x5
    promql_expr_test:
      - expr: &firing count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="TreeringNotScraped"}'
            value: 1

  - name: TreeringScrapeFailing
    interval: 1m
    input_series:
      - series: up{job="treering", instance="bad"}
        values: 1 0 0 0
      - series: up{job="treering", instance="good"}
        values: 1 0 0 1
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="TreeringScrapeFailing", instance="bad", job="treering"}'
            value: 1

  - name: TreeringNodeDown
    interval: 1m
    input_series:
      - series: treering_nodes_down{job="treering", instance="bad"}
        values: 0 1 1 1
      - series: treering_nodes_down{job="treering", instance="good"}
        values: 0 0 0 0
      - series: treering_nodes_down{job="treering-2", instance="restart"}
        values: 0 1 1 0
      - series: up{job="treering", instance="good"}
        values: 1+0x3
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="TreeringNodeDown", job="treering"}'
            value: 1
    alert_rule_test:
      - alertname: TreeringNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: treering, severity: warning}
            exp_annotations:
              summary: >-
                Nodes down in treering: 1. Find them with `treering status`, and restart them.
                Replace a lost node with `treering serve --replace ID`.

  - name: TreeringTabletsUnavailable
    interval: 1m
    input_series:
      - series: treering_keyspace_unavailable_tablets{job="treering", instance="bad"}
        values: 1+0x1
      - series: treering_keyspace_unavailable_tablets{job="treering-2", instance="good"}
        values: 0+0x1
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="TreeringTabletsUnavailable", job="treering"}'
            value: 1

  - name: TreeringTabletsUnderReplicated
    interval: 1m
    input_series:
      - series: treering_keyspace_under_replicated_tablets{job="treering", instance="bad"}
        values: 1+0x30
      - series: treering_keyspace_under_replicated_tablets{job="treering-2", instance="good"}
        values: 0+0x30
      - series: up{job="treering", instance="good"}
        values: 1+0x30
    promql_expr_test:
      - {expr: *firing, eval_time: 29m, exp_samples: []}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - labels: '{alertname="TreeringTabletsUnderReplicated", job="treering"}'
            value: 1

  - name: TreeringLinkBroken
    interval: 1m
    input_series:
      - series: treering_peers_relayed{job="treering", instance="bad"}
        values: 1+0x5
      - series: treering_peers_relayed{job="treering-2", instance="good"}
        values: 0+0x5
      - series: up{job="treering", instance="good"}
        values: 1+0x5
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="TreeringLinkBroken", instance="bad", job="treering"}'
            value: 1

  - name: TreeringNodeSlow
    interval: 1m
    input_series:
      - series: treering_node_slow{job="treering", instance="bad"}
        values: 1+0x5
      - series: treering_node_slow{job="treering-2", instance="good"}
        values: 0+0x5
      - series: up{job="treering", instance="good"}
        values: 1+0x5
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="TreeringNodeSlow", instance="bad", job="treering"}'
            value: 1

  - name: TreeringCertificateExpiring
    interval: 1m
    input_series:
      - series: treering_certificate_left_seconds{job="treering", instance="bad"}
        values: 1209599+0x1
      - series: treering_certificate_left_seconds{job="treering-2", instance="good"}
        values: 1209600+0x1
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="TreeringCertificateExpiring", instance="bad", job="treering"}'
            value: 1

  - name: TreeringNodeRestarting
    interval: 1m
    input_series:
      - series: treering_uptime_seconds{job="treering", instance="bad"}
        values: 900 50 40 30
      - series: treering_uptime_seconds{job="treering", instance="good"}
        values: 900 50 40 100
      - series: up{job="treering", instance="good"}
        values: 1+0x3
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="TreeringNodeRestarting", instance="bad", job="treering"}'
            value: 1

  - name: TreeringTaskFailing
    interval: 1m
    input_series:
      - series: treering_task_errors_total{job="treering", instance="bad", task="credentials"}
        values: 0+6x16
      - series: treering_task_errors_total{job="treering", instance="good", task="credentials"}
        values: 0+6x8 48+0x7
      - series: up{job="treering", instance="good"}
        values: 1+0x16
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="TreeringTaskFailing", instance="bad", job="treering"}'
            value: 1

  - name: TreeringNoMetadataLeader
    interval: 1m
    input_series:
      - series: treering_cluster_has_leader{job="treering", instance="bad"}
        values: 1 0 0
      - series: treering_cluster_has_leader{job="treering", instance="good"}
        values: 1 0 1
      - series: up{job="treering", instance="good"}
        values: 1+0x2
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="TreeringNoMetadataLeader", instance="bad", job="treering"}'
            value: 1

  - name: TreeringClockSkew
    interval: 1m
    input_series:
      - series: treering_clock_skew_seconds{job="treering", instance="bad"}
        values: 0 -2 -2 -2
      - series: treering_clock_skew_seconds{job="treering", instance="good"}
        values: 0.4 0.4 0.4 0.4
      - series: up{job="treering", instance="good"}
        values: 1+0x3
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="TreeringClockSkew", instance="bad", job="treering"}'
            value: 1

  - name: TreeringRebalancingStuck
    interval: 1m
    input_series:
      - series: treering_cluster_pending_moves{job="treering", instance="bad"}
        values: 0 5+0x125
      - series: treering_cluster_pending_moves{job="treering-2", instance="slow"}
        values: 0 5+0x40 4+0x40 3+0x45
      - series: treering_cluster_pending_moves{job="treering-3", instance="idle"}
        values: 0+0x125
      - series: treering_cluster_pending_moves{job="treering-4", instance="large"}
        values: 0 5+0x125
      - series: treering_engine_bulk_loaded_bytes_total{job="treering-4", instance="large"}
        values: 0+100000000x125
      - series: treering_engine_bulk_loaded_bytes_total{job="treering", instance="bad"}
        values: 7+0x125
      - series: up{job="treering", instance="good"}
        values: 1+0x122
    promql_expr_test:
      - {expr: *firing, eval_time: 119m, exp_samples: []}
      - expr: *firing
        eval_time: 122m
        exp_samples:
          - labels: '{alertname="TreeringRebalancingStuck", job="treering"}'
            value: 1

  - name: TreeringSplitStuck
    interval: 1m
    input_series:
      - series: treering_replication_raft_unsplit{job="treering", instance="bad", keyspace="a"}
        values: 0 2+0x65
      - series: treering_replication_raft_unsplit{job="treering", instance="bad", keyspace="b"}
        values: 0 2+0x30 0+0x35
      - series: up{job="treering", instance="good"}
        values: 1+0x62
    promql_expr_test:
      - {expr: *firing, eval_time: 59m, exp_samples: []}
      - expr: *firing
        eval_time: 62m
        exp_samples:
          - labels: '{alertname="TreeringSplitStuck", job="treering"}'
            value: 1

  - name: TreeringRequestsFailing
    interval: 1m
    input_series:
      - series: treering_call_errors_total{job="treering", instance="bad", reason="unavailable"}
        values: 0+20x5
      - series: treering_call_seconds_count{job="treering", instance="bad"}
        values: 0+1000x5
      - series: treering_pipe_direct_reads_total{job="treering", instance="bad"}
        values: 0+0x5
      - series: treering_call_errors_total{job="treering", instance="rare", reason="unavailable"}
        values: 0+5x5
      - series: treering_call_seconds_count{job="treering", instance="rare"}
        values: 0+1000x5
      - series: treering_pipe_direct_reads_total{job="treering", instance="rare"}
        values: 0+0x5
      - series: treering_call_errors_total{job="treering", instance="client", reason="invalid"}
        values: 0+500x5
      - series: treering_call_seconds_count{job="treering", instance="client"}
        values: 0+1000x5
      - series: treering_pipe_direct_reads_total{job="treering", instance="client"}
        values: 0+0x5
      - series: treering_call_errors_total{job="treering", instance="pipe", reason="unavailable"}
        values: 0+20x5
      - series: treering_call_seconds_count{job="treering", instance="pipe"}
        values: 0+1000x5
      - series: treering_pipe_direct_reads_total{job="treering", instance="pipe"}
        values: 0+9000x5
      - series: up{job="treering", instance="good"}
        values: 1+0x5
    promql_expr_test:
      - {expr: *firing, eval_time: 3m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="TreeringRequestsFailing", instance="bad", job="treering"}'
            value: 1

  - name: TreeringRequestsSlow
    interval: 1m
    input_series:
      - series: >-
          treering_call_seconds_bucket{
          job="treering", instance="bad", method="write", outcome="ok", le="0.262144"}
        values: 0+950x12
      - series: >-
          treering_call_seconds_bucket{
          job="treering", instance="bad", method="write", outcome="ok", le="1.048576"}
        values: 0+1000x12
      - series: >-
          treering_call_seconds_bucket{
          job="treering", instance="bad", method="write", outcome="ok", le="+Inf"}
        values: 0+1000x12
      - series: >-
          treering_call_seconds_bucket{
          job="treering", instance="good", method="write", outcome="ok", le="0.262144"}
        values: 0+995x12
      - series: >-
          treering_call_seconds_bucket{
          job="treering", instance="good", method="write", outcome="ok", le="1.048576"}
        values: 0+1000x12
      - series: >-
          treering_call_seconds_bucket{
          job="treering", instance="good", method="write", outcome="ok", le="+Inf"}
        values: 0+1000x12
      - series: >-
          treering_call_seconds_bucket{
          job="treering", instance="scans", method="scan", outcome="ok", le="0.262144"}
        values: 0+0x12
      - series: >-
          treering_call_seconds_bucket{
          job="treering", instance="scans", method="scan", outcome="ok", le="1.048576"}
        values: 0+1000x12
      - series: >-
          treering_call_seconds_bucket{
          job="treering", instance="scans", method="scan", outcome="ok", le="+Inf"}
        values: 0+1000x12
      - series: up{job="treering", instance="good"}
        values: 1+0x12
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - labels: '{alertname="TreeringRequestsSlow", instance="bad", job="treering"}'
            value: 1

  - name: TreeringOverloaded
    interval: 1m
    input_series:
      - series: treering_admission_rejections_total{job="treering", instance="bad"}
        values: 0+10x7
      - series: treering_admission_rejections_total{job="treering", instance="good"}
        values: 0 900+0x6
      - series: up{job="treering", instance="good"}
        values: 1+0x7
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - labels: '{alertname="TreeringOverloaded", instance="bad", job="treering"}'
            value: 1

  - name: TreeringDiskAlmostFull
    interval: 1m
    input_series:
      - series: treering_load_disk_used_bytes{job="treering", instance="bad"}
        values: 90e9+0x5
      - series: treering_load_disk_capacity_bytes{job="treering", instance="bad"}
        values: 100e9+0x5
      - series: treering_load_disk_used_bytes{job="treering", instance="good"}
        values: 80e9+0x5
      - series: treering_load_disk_capacity_bytes{job="treering", instance="good"}
        values: 100e9+0x5
      - series: treering_load_disk_used_bytes{job="treering", instance="unknown"}
        values: 1e9+0x5
      - series: treering_load_disk_capacity_bytes{job="treering", instance="unknown"}
        values: 0+0x5
      - series: up{job="treering", instance="good"}
        values: 1+0x5
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="TreeringDiskAlmostFull", instance="bad", job="treering"}'
            value: 1

  - name: TreeringDiskAlmostFull, because of other files
    interval: 1m
    input_series:
      - series: treering_load_disk_used_bytes{job="treering", instance="bad"}
        values: 1e6+0x5
      - series: treering_load_disk_capacity_bytes{job="treering", instance="bad"}
        values: 5e8+0x5
      - series: up{job="treering", instance="good"}
        values: 1+0x5
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="TreeringDiskAlmostFull", instance="bad", job="treering"}'
            value: 1

  - name: TreeringDiskFull
    interval: 1m
    input_series:
      - series: treering_engine_fault{job="treering", instance="bad", kind="disk_full"}
        values: 0 1
      - series: treering_engine_fault{job="treering", instance="good", kind="disk_full"}
        values: 0 0
      - series: up{job="treering", instance="good"}
        values: 1+0x1
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="TreeringDiskFull", instance="bad", job="treering"}'
            value: 1

  - name: TreeringStorageFailed
    interval: 1m
    input_series:
      - series: treering_engine_fault{job="treering", instance="bad", kind="failed"}
        values: 0 1
      - series: treering_engine_fault{job="treering", instance="good", kind="failed"}
        values: 0 0
      - series: up{job="treering", instance="good"}
        values: 1+0x1
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="TreeringStorageFailed", instance="bad", job="treering"}'
            value: 1

  - name: TreeringCompactionFailing
    interval: 1m
    input_series:
      - series: treering_engine_fault{job="treering", instance="bad", kind="background"}
        values: 1+0x10
      - series: treering_engine_fault{job="treering", instance="good", kind="background"}
        values: 1+0x8 0 0
      - series: up{job="treering", instance="good"}
        values: 1+0x10
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="TreeringCompactionFailing", instance="bad", job="treering"}'
            value: 1

  - name: TreeringWritesStalled
    interval: 1m
    input_series:
      - series: treering_engine_stall_seconds_total{job="treering", instance="bad"}
        values: 0+30x18
      - series: treering_engine_stall_seconds_total{job="treering", instance="good"}
        values: 0+3x18
      - series: up{job="treering", instance="good"}
        values: 1+0x18
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - labels: '{alertname="TreeringWritesStalled", instance="bad", job="treering"}'
            value: 1

  - name: TreeringRepairOverdue
    interval: 1m
    input_series:
      - series: >-
          treering_replication_oldest_tablet_not_verified_seconds{
          job="treering", instance="bad", keyspace="a"}
        values: 21601+60x5
      - series: >-
          treering_replication_oldest_tablet_not_verified_seconds{
          job="treering", instance="good", keyspace="a"}
        values: 3600+60x5
      - series: up{job="treering", instance="good"}
        values: 1+0x5
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="TreeringRepairOverdue", instance="bad", job="treering"}'
            value: 1

  - name: TreeringCorruptionFound
    interval: 1m
    input_series:
      - series: >-
          treering_replication_tablets_begun_anew_after_damage_total{
          job="treering", instance="bad", keyspace="a"}
        values: 0 0 1
      - series: >-
          treering_replication_tablets_begun_anew_after_damage_total{
          job="treering", instance="good", keyspace="a"}
        values: 4 4 4
      - series: up{job="treering", instance="good"}
        values: 1+0x2
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="TreeringCorruptionFound", instance="bad", job="treering"}'
            value: 1

  - name: TreeringNodeRejoined
    interval: 1m
    input_series:
      - series: treering_node_rejoined{job="treering", instance="bad"}
        values: 0 0 1+0x70
      - series: treering_node_rejoined{job="treering", instance="good"}
        values: 0+0x72
      - series: up{job="treering", instance="good"}
        values: 1+0x72
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="TreeringNodeRejoined", instance="bad", job="treering"}'
            value: 1
      - {expr: *firing, eval_time: 63m, exp_samples: []}

  - name: TreeringCorruptionRemains
    interval: 1m
    input_series:
      - series: treering_corrupt_ranges{job="treering", instance="bad"}
        values: 1+0x10
      - series: treering_corrupt_ranges{job="treering", instance="good"}
        values: 1+0x5 0+0x4
      - series: up{job="treering", instance="good"}
        values: 1+0x10
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="TreeringCorruptionRemains", instance="bad", job="treering"}'
            value: 1

  - name: TreeringHandoffPending
    interval: 1m
    input_series:
      - series: >-
          treering_replication_substitute_records{
          job="treering", instance="bad", keyspace="a"}
        values: 7+0x30
      - series: >-
          treering_replication_substitute_records{
          job="treering", instance="good", keyspace="a"}
        values: 7+0x28 0 0
      - series: up{job="treering", instance="good"}
        values: 1+0x30
    promql_expr_test:
      - {expr: *firing, eval_time: 29m, exp_samples: []}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - labels: '{alertname="TreeringHandoffPending", instance="bad", job="treering"}'
            value: 1

  - name: TreeringSubstituteFull
    interval: 1m
    input_series:
      - series: >-
          treering_replication_substitute_refusals_total{
          job="treering", instance="bad", keyspace="a"}
        values: 0 0 1
      - series: >-
          treering_replication_substitute_refusals_total{
          job="treering", instance="good", keyspace="a"}
        values: 4 4 4
      - series: up{job="treering", instance="good"}
        values: 1+0x2
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="TreeringSubstituteFull", instance="bad", job="treering"}'
            value: 1

  - name: TreeringRaftNoLeader
    interval: 1m
    input_series:
      - series: treering_replication_raft_leaderless{job="treering", instance="bad", keyspace="a"}
        values: 0 4 4
      - series: treering_replication_raft_leaderless{job="treering", instance="good", keyspace="a"}
        values: 0 4 0
      - series: up{job="treering", instance="good"}
        values: 1+0x2
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="TreeringRaftNoLeader", instance="bad", job="treering"}'
            value: 1

  - name: TreeringRaftReplicaUnusable
    interval: 1m
    input_series:
      - series: treering_replication_raft_unusable{job="treering", instance="bad", keyspace="a"}
        values: 1+0x10
      - series: treering_replication_raft_unusable{job="treering", instance="good", keyspace="a"}
        values: 1+0x8 0 0
      - series: up{job="treering", instance="good"}
        values: 1+0x10
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="TreeringRaftReplicaUnusable", instance="bad", job="treering"}'
            value: 1

  - name: TreeringRaftLeadersUnstable
    interval: 1m
    input_series:
      - series: >-
          treering_replication_raft_elections_total{
          job="treering", instance="bad", keyspace="a"}
        values: 0+50x20
      - series: treering_replication_raft_replicas{job="treering", instance="bad", keyspace="a"}
        values: 16+0x20
      - series: >-
          treering_replication_raft_elections_total{
          job="treering-2", instance="good", keyspace="a"}
        values: 0+1x20
      - series: treering_replication_raft_replicas{job="treering-2", instance="good", keyspace="a"}
        values: 16+0x20
      - series: up{job="treering", instance="good"}
        values: 1+0x20
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="TreeringRaftLeadersUnstable", job="treering"}'
            value: 1

  - name: TreeringIndexLagging
    interval: 1m
    input_series:
      - series: treering_dynamodb_index_lag_seconds{job="treering", instance="bad"}
        values: 61+60x5
      - series: treering_dynamodb_index_lag_seconds{job="treering", instance="good"}
        values: 60+0x5
      - series: up{job="treering", instance="good"}
        values: 1+0x5
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="TreeringIndexLagging", instance="bad", job="treering"}'
            value: 1

  - name: TreeringArchiveFailing
    interval: 1m
    input_series:
      - series: treering_archive_problems{job="treering", instance="bad"}
        values: 1+0x5
      - series: treering_archive_problems{job="treering-2", instance="cut-off"}
        values: 1+0x5
      - series: treering_archive_problems{job="treering-2", instance="good"}
        values: 0+0x5
      - series: up{job="treering", instance="good"}
        values: 1+0x5
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="TreeringArchiveFailing", job="treering"}'
            value: 1

  - name: TreeringArchiveIncomplete
    interval: 1m
    input_series:
      - series: treering_archive_lag_seconds{job="treering", instance="bad", keyspace="a"}
        values: Inf+0x720
      - series: treering_archive_lag_seconds{job="treering-2", instance="cut-off", keyspace="a"}
        values: Inf+0x720
      - series: treering_archive_lag_seconds{job="treering-2", instance="good", keyspace="a"}
        values: 3600+0x720
      - series: up{job="treering", instance="good"}
        values: 1+0x720
    promql_expr_test:
      - {expr: *firing, eval_time: 719m, exp_samples: []}
      - expr: *firing
        eval_time: 720m
        exp_samples:
          - labels: '{alertname="TreeringArchiveIncomplete", job="treering"}'
            value: 1

  - name: TreeringArchiveHole
    interval: 1m
    input_series:
      - series: treering_archive_holes{job="treering", instance="bad", keyspace="a"}
        values: 2 1 2
      - series: treering_archive_holes{job="treering-2", instance="good", keyspace="a"}
        values: 2 2 1
      - series: up{job="treering", instance="good"}
        values: 1+0x2
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="TreeringArchiveHole", job="treering"}'
            value: 1

  - name: TreeringArchiveStopped
    interval: 1m
    input_series:
      - series: treering_archive_running{job="treering", instance="bad"}
        values: 1 0+0x15
      - series: treering_archive_running{job="treering-2", instance="never-started"}
        values: 0+0x16
      - series: treering_archive_running{job="treering-3", instance="restarted"}
        values: 1 0+0x14 1
      - series: up{job="treering", instance="good"}
        values: 1+0x16
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="TreeringArchiveStopped", job="treering"}'
            value: 1
