# Each alert fires for its problem, and none on a healthy cluster:
#
#   promtool test rules deploy/prometheus/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: Nothing fires on a healthy cluster, during a restart, or when a node joins
    interval: 15s
    input_series:
      - { series: 'up{job="flotilla", instance="a"}', values: 1+0x480 }
      - { series: 'process_start_time_seconds{job="flotilla", instance="a"}', values: 100+0x200 4000+0x280 }
      - { series: 'flotilla_memory_heap_bytes{job="flotilla", instance="a"}', values: 300000000+0x480 }
      - { series: 'flotilla_memory_budget_bytes{job="flotilla", instance="a"}', values: 2000000000+0x480 }
      - { series: 'flotilla_memory_share_bytes{job="flotilla", instance="a", part="link_queues"}', values: 64000000+0x480 }
      - { series: 'process_open_fds{job="flotilla", instance="a"}', values: 300+0x480 }
      - { series: 'process_max_fds{job="flotilla", instance="a"}', values: 1024+0x480 }
      - { series: 'flotilla_replicas{job="flotilla", instance="a"}', values: 65+0x480 }
      - { series: 'flotilla_leaderless_replicas{job="flotilla", instance="a"}', values: 0+0x200 65 0+0x279 }
      - { series: 'flotilla_cluster_health_level{job="flotilla", instance="a"}', values: 0+0x200 1 0+0x279 }
      - { series: 'flotilla_raft_leader_changes_total{job="flotilla", instance="a"}', values: 130+0x200 0 65+0x279 }
      - { series: 'flotilla_snapshots_sent_total{job="flotilla", instance="a"}', values: 0+0x100 65+0x380 }
      - { series: 'flotilla_link_up{job="flotilla", instance="a", peer="n2"}', values: 1+0x480 }
      - { series: 'flotilla_link_queue_bytes{job="flotilla", instance="a", peer="n2"}', values: 0+1000x480 }
      - { series: 'flotilla_link_messages_dropped_total{job="flotilla", instance="a", peer="n2"}', values: 9+0x480 }
      - { series: 'flotilla_http_requests_total{job="flotilla", instance="a", route="kv_put", status="2xx", outcome="ok"}', values: 0+1000x480 }
      - { series: 'flotilla_http_requests_total{job="flotilla", instance="a", route="probe", status="5xx", outcome="not-applied"}', values: 0+1000x480 }
      - { series: 'flotilla_http_requests_total{job="flotilla", instance="a", route="kv_put", status="5xx", outcome="unknown"}', values: 0+0x480 }
      - { series: 'flotilla_requests_refused_total{job="flotilla", instance="a"}', values: 0+1x480 }
      - { series: 'flotilla_http_connections_refused_total{job="flotilla", instance="a"}', values: 0+0x480 }
      - { series: 'flotilla_disk_is_low{job="flotilla", instance="a"}', values: 0+0x480 }
      - { series: 'flotilla_disk_free_bytes{job="flotilla", instance="a"}', values: 49000000000-100000x480 }
      - { series: 'flotilla_disk_total_bytes{job="flotilla", instance="a"}', values: 100000000000+0x480 }
      - { series: 'flotilla_log_sync_duration_seconds_bucket{job="flotilla", instance="a", le="0.05"}', values: 0+100x480 }
      - { series: 'flotilla_log_sync_duration_seconds_bucket{job="flotilla", instance="a", le="0.25"}', values: 0+100x480 }
      - { series: 'flotilla_log_sync_duration_seconds_bucket{job="flotilla", instance="a", le="+Inf"}', values: 0+100x480 }
      - { series: 'flotilla_store_stalls_total{job="flotilla", instance="a"}', values: 0+0.5x480 }
      - { series: 'flotilla_unapplied_bytes{job="flotilla", instance="a"}', values: 1000000+0x480 }
      - { series: 'flotilla_unapplied_max_bytes{job="flotilla", instance="a"}', values: 67108864+0x480 }
      - { series: 'flotilla_unapplied_entries_max{job="flotilla", instance="a"}', values: 500+0x480 }
      - { series: 'flotilla_scrub_differing_total{job="flotilla", instance="a"}', values: 0+0x480 }
      - { series: 'flotilla_scrub_damage_total{job="flotilla", instance="a"}', values: 0+0x480 }
      - series: 'flotilla_redis_commands_total{job="flotilla", instance="a"}'
        values: 0+1000x480
      - series: 'flotilla_redis_failures_total{job="flotilla", instance="a"}'
        values: 0+1x480
      - series: 'flotilla_redis_errors_total{job="flotilla", instance="a", kind="other"}'
        values: 0+500x480
      - series: 'flotilla_redis_errors_total{job="flotilla", instance="a", kind="unknown-outcome"}'
        values: 0+0x480
      - series: 'flotilla_redis_connections_refused_total{job="flotilla", instance="a"}'
        values: 0+0x480
      # Other jobs are ignored.
      - { series: 'up{job="other", instance="b"}', values: 0+0x480 }
      - { series: 'process_resident_memory_bytes{job="other", instance="b"}', values: 9000000000+0x480 }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[2h])
        eval_time: 2h

  - name: One node is down
    interval: 15s
    input_series:
      - { series: 'up{job="flotilla", instance="a"}', values: 1+0x40 }
      - { series: 'up{job="flotilla", instance="b"}', values: 1+0x20 0+0x20 }
      - { series: 'flotilla_link_up{job="flotilla", instance="a", peer="n2"}', values: 1+0x20 0+0x20 }
      - { series: 'flotilla_link_messages_dropped_total{job="flotilla", instance="a", peer="n2"}', values: 0+0x20 1+100x20 }
      - { series: 'flotilla_leaderless_replicas{job="flotilla", instance="a"}', values: 0+0x20 3+0x20 }
      - { series: 'flotilla_cluster_health_level{job="flotilla", instance="a"}', values: 0+0x20 1+0x20 }
    promql_expr_test:
      - expr: count by (alertname, severity, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="FlotillaDegraded", severity="warning"}', value: 1 }
          - { labels: '{alertname="FlotillaNodeDown", severity="critical", instance="b"}', value: 1 }
          - { labels: '{alertname="FlotillaShardsWithoutLeader", severity="critical", instance="a"}', value: 1 }

  - name: No targets
    interval: 15s
    input_series:
      - { series: 'up{job="other", instance="b"}', values: 1+0x40 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="FlotillaNotScraped"}', value: 1 }

  - name: All other problems at once
    interval: 15s
    input_series:
      - { series: 'up{job="flotilla", instance="a"}', values: 1+0x480 }
      - { series: 'process_start_time_seconds{job="flotilla", instance="a"}', values: 100+60x480 }
      - { series: 'flotilla_memory_heap_bytes{job="flotilla", instance="a"}', values: 3000000000+0x480 }
      - { series: 'flotilla_memory_budget_bytes{job="flotilla", instance="a"}', values: 2000000000+0x480 }
      - { series: 'flotilla_memory_share_bytes{job="flotilla", instance="a", part="link_queues"}', values: 64000000+0x480 }
      - { series: 'process_open_fds{job="flotilla", instance="a"}', values: 1000+0x480 }
      - { series: 'process_max_fds{job="flotilla", instance="a"}', values: 1024+0x480 }
      - { series: 'flotilla_replicas{job="flotilla", instance="a"}', values: 65+0x480 }
      - { series: 'flotilla_raft_leader_changes_total{job="flotilla", instance="a"}', values: 0+65x480 }
      - { series: 'flotilla_node_sick{job="flotilla", instance="a"}', values: 1+0x480 }
      - { series: 'flotilla_snapshots_sent_total{job="flotilla", instance="a"}', values: 0+65x480 }
      - { series: 'flotilla_node_sick{job="flotilla", instance="a"}', values: 1+0x480 }
      - { series: 'flotilla_link_up{job="flotilla", instance="a", peer="n2"}', values: 0+0x480 }
      - { series: 'flotilla_link_up{job="flotilla", instance="a", peer="n3"}', values: 1+0x480 }
      - { series: 'flotilla_link_queue_bytes{job="flotilla", instance="a", peer="n4"}', values: 60000000+0x480 }
      - { series: 'flotilla_link_messages_dropped_total{job="flotilla", instance="a", peer="n3"}', values: 0+10x480 }
      - { series: 'flotilla_http_requests_total{job="flotilla", instance="a", route="kv_put", status="2xx", outcome="ok"}', values: 0+1000x480 }
      - { series: 'flotilla_http_requests_total{job="flotilla", instance="a", route="kv_put", status="5xx", outcome="unknown"}', values: 0+20x480 }
      - { series: 'flotilla_requests_refused_total{job="flotilla", instance="a"}', values: 0+100x480 }
      - { series: 'flotilla_http_connections_refused_total{job="flotilla", instance="a"}', values: 0+10x480 }
      - { series: 'flotilla_cluster_health_level{job="flotilla", instance="a"}', values: 2+0x480 }
      - { series: 'flotilla_disk_is_low{job="flotilla", instance="a"}', values: 1+0x480 }
      - { series: 'flotilla_disk_free_bytes{job="flotilla", instance="a"}', values: 200000000+0x480 }
      - { series: 'flotilla_disk_total_bytes{job="flotilla", instance="a"}', values: 100000000000+0x480 }
      - { series: 'flotilla_disk_free_bytes{job="flotilla", instance="c"}', values: 49000000000-15000000x480 }
      - { series: 'flotilla_disk_total_bytes{job="flotilla", instance="c"}', values: 100000000000+0x480 }
      - { series: 'flotilla_log_sync_duration_seconds_bucket{job="flotilla", instance="a", le="0.05"}', values: 0+50x480 }
      - { series: 'flotilla_log_sync_duration_seconds_bucket{job="flotilla", instance="a", le="0.25"}', values: 0+100x480 }
      - { series: 'flotilla_log_sync_duration_seconds_bucket{job="flotilla", instance="a", le="+Inf"}', values: 0+100x480 }
      - { series: 'flotilla_store_stalls_total{job="flotilla", instance="a"}', values: 0+2x480 }
      - { series: 'flotilla_unapplied_bytes{job="flotilla", instance="a"}', values: 50000000+0x480 }
      - { series: 'flotilla_unapplied_max_bytes{job="flotilla", instance="a"}', values: 67108864+0x480 }
      - { series: 'flotilla_unapplied_entries_max{job="flotilla", instance="a"}', values: 50000+0x480 }
      - { series: 'flotilla_scrub_differing_total{job="flotilla", instance="a"}', values: 0+0x479 1 }
      - { series: 'flotilla_scrub_damage_total{job="flotilla", instance="a"}', values: 0+0x479 1 }
    promql_expr_test:
      - expr: count by (alertname, instance, peer) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - { labels: '{alertname="FlotillaApplyNearBound", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaConnectionsRefused", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaDiskFilling", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaDiskFullSoon", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaDiskFullSoon", instance="c"}', value: 1 }
          - { labels: '{alertname="FlotillaDown"}', value: 1 }
          - { labels: '{alertname="FlotillaFilesNearBound", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaLeaderChanges", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaLinkDown", instance="a", peer="n2"}', value: 1 }
          - { labels: '{alertname="FlotillaLinkFull", instance="a", peer="n3"}', value: 1 }
          - { labels: '{alertname="FlotillaLinkFull", instance="a", peer="n4"}', value: 1 }
          - { labels: '{alertname="FlotillaLogSyncSlow", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaMemoryHigh", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaNodeRestarts", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaNodeSick", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaPutsRefused", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaReplicaBehind", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaRequestsFail", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaRequestsRefused", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaScrubDamage", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaScrubDiffering", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaSnapshotsRepeat", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaStoreStalls", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaUnknownOutcomes", instance="a"}', value: 1 }

  - name: Only Redis clients get errors
    interval: 15s
    input_series:
      - { series: 'up{job="flotilla", instance="a"}', values: 1+0x40 }
      - series: 'flotilla_redis_commands_total{job="flotilla", instance="a"}'
        values: 0+1000x40
      - series: 'flotilla_redis_failures_total{job="flotilla", instance="a"}'
        values: 0+20x40
      - series: 'flotilla_redis_errors_total{job="flotilla", instance="a", kind="unknown-outcome"}'
        values: 0+0x20 1+0x19
      - series: 'flotilla_redis_connections_refused_total{job="flotilla", instance="a"}'
        values: 0+1x40
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="FlotillaRedisCommandsFail", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaRedisConnectionsRefused", instance="a"}', value: 1 }
          - { labels: '{alertname="FlotillaRedisUnknownOutcomes", instance="a"}', value: 1 }

  - name: a backup gets old
    # It is almost 26 hours old at the start, because promtool evaluates every step from there.
    interval: 1m
    input_series:
      - { series: 'flotilla_last_backup_timestamp_seconds{job="flotilla", instance="a"}', values: -93000x80 }
    promql_expr_test:
      - expr: count(ALERTS{alertname="FlotillaBackupOld"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname="FlotillaBackupOld", alertstate="firing"})
        eval_time: 75m
        exp_samples:
          - { labels: '{alertname="FlotillaBackupOld"}', value: 1 }

  - name: a continuous backup starts and is late
    interval: 1m
    input_series:
      - { series: 'flotilla_continuous_backup_late_timestamp_seconds{job="flotilla", instance="a"}', values: 0x5 600x20 }
    promql_expr_test:
      - expr: count(ALERTS{alertname="FlotillaContinuousBackupLate"})
        eval_time: 4m
        exp_samples: []
      - expr: count(ALERTS{alertname="FlotillaContinuousBackupLate"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname="FlotillaContinuousBackupLate", alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - { labels: '{alertname="FlotillaContinuousBackupLate"}', value: 1 }

  - name: one of two archives is late, and the other keeps a warning
    interval: 1m
    input_series:
      - { series: 'flotilla_archive_late_timestamp_seconds{job="flotilla", role="backup", archive="a"}', values: 600x70 }
      - { series: 'flotilla_archive_late_timestamp_seconds{job="flotilla", role="backup", archive="b"}', values: 600+60x70 }
      - { series: 'flotilla_archive_warning{job="flotilla", role="backup", archive="b"}', values: 1x70 }
    promql_expr_test:
      - expr: count by (alertname, archive) (ALERTS{archive!="", alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="FlotillaContinuousBackupLate", archive="a"}', value: 1 }
          - { labels: '{alertname="FlotillaArchiveWarning", archive="b"}', value: 1 }

  - name: a standby starts and is late
    interval: 1m
    input_series:
      - { series: 'flotilla_standby_late_timestamp_seconds{job="flotilla", instance="a"}', values: 0x5 600x20 }
    promql_expr_test:
      - expr: count(ALERTS{alertname="FlotillaStandbyLate"})
        eval_time: 4m
        exp_samples: []
      - expr: count(ALERTS{alertname="FlotillaStandbyLate"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname="FlotillaStandbyLate", alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - { labels: '{alertname="FlotillaStandbyLate"}', value: 1 }

  - name: a full quota raises an alert, and a full cache does not
    interval: 1m
    input_series:
      - { series: 'flotilla_database_bytes{job="flotilla", db="0"}', values: 95+0x9 }
      - { series: 'flotilla_database_max_bytes{job="flotilla", db="0"}', values: 0+0x9 }
      - { series: 'flotilla_database_is_cache{job="flotilla", db="0"}', values: 0+0x9 }
      - { series: 'flotilla_database_bytes{job="flotilla", db="1"}', values: 95+0x9 }
      - { series: 'flotilla_database_max_bytes{job="flotilla", db="1"}', values: 100+0x9 }
      - { series: 'flotilla_database_is_cache{job="flotilla", db="1"}', values: 1+0x9 }
      - { series: 'flotilla_database_bytes{job="flotilla", db="2"}', values: 95+0x9 }
      - { series: 'flotilla_database_max_bytes{job="flotilla", db="2"}', values: 100+0x9 }
      - { series: 'flotilla_database_is_cache{job="flotilla", db="2"}', values: 0+0x9 }
    promql_expr_test:
      - expr: count by (db) (ALERTS{alertname="FlotillaQuotaNearlyFull", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{db="2"}', value: 1 }

  - name: a cache raises an alert once a disk makes it evict early
    interval: 1m
    input_series:
      - { series: 'flotilla_database_bytes{job="flotilla", db="1"}', values: 49+0x9 }
      - { series: 'flotilla_database_allowed_bytes{job="flotilla", db="1"}', values: 50+0x9 }
      - { series: 'flotilla_database_max_bytes{job="flotilla", db="1"}', values: 100+0x9 }
      - { series: 'flotilla_database_bytes{job="flotilla", db="2"}', values: 5+0x9 }
      - { series: 'flotilla_database_allowed_bytes{job="flotilla", db="2"}', values: 50+0x9 }
      - { series: 'flotilla_database_max_bytes{job="flotilla", db="2"}', values: 100+0x9 }
    promql_expr_test:
      - expr: count by (db) (ALERTS{alertname="FlotillaCacheShrinks", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{db="1"}', value: 1 }
