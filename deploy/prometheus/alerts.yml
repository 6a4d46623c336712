# Alert rules for Flotilla. They expect the scrape job "flotilla". If yours has another name, change job="flotilla" below.
#
# severity: critical needs action now, warning on the same day, info needs none.
#
# crates/server/tests/docs/metrics.rs checks the metrics, labels and sections named here. It reads only simple YAML: one key per
# line, and text on the same line or folded under ">-".
groups:
  - name: flotilla-nodes
    # FlotillaShardsWithoutLeader fires after 10 s.
    interval: 5s
    rules:
      - alert: FlotillaNodeDown
        expr: up{job="flotilla"} == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} is down
          description: >-
            Prometheus could not scrape {{ $labels.instance }} for 30 seconds. With 3 replicas, the
            other nodes serve all shards as long as no second node fails. The last line on the
            node's standard error says why it exited. Restart it with the same flags. If its disk is
            lost, replace the node (docs/operations/troubleshooting.md, "A node is down").

      - alert: FlotillaNotScraped
        expr: absent(up{job="flotilla"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus has no Flotilla targets
          description: >-
            No target has job="flotilla", so no other alert can fire. Compare the scrape configuration with deploy/README.md
            (docs/operations/monitoring.md, "Health checks and metrics").

      - alert: FlotillaDown
        # Only the leader of the control group has this metric.
        expr: max by (job) (flotilla_cluster_health_level) == 2
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: Some shards of {{ $labels.job }} do not serve
          description: >-
            `flotilla cluster status` names the shards, the cause and the next step
            (docs/operations/troubleshooting.md, "Diagnosis").

      - alert: FlotillaDegraded
        expr: max by (job) (flotilla_cluster_health_level) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }} is degraded'
          description: >-
            A node is down, two nodes cannot connect to each other, or replicas are missing. All
            shards serve, but another failure may stop some. `flotilla cluster status` names the
            cause and the next step (docs/operations/troubleshooting.md, "Diagnosis").

      - alert: FlotillaShardsWithoutLeader
        expr: flotilla_leaderless_replicas > 0
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} replicas on {{ $labels.instance }} have no leader'
          description: >-
            Requests to their shards fail. Start the nodes that are down: a shard needs a majority of its replicas. If
            all nodes are up, check the network of {{ $labels.instance }}. `flotilla cluster status` lists the shards and
            nodes (docs/operations/troubleshooting.md, "Lost quorum").

      - alert: FlotillaLeaderChanges
        # A start causes one change per replica, a rolling restart of three nodes about three.
        expr: increase(flotilla_raft_leader_changes_total[15m]) > 4 * flotilla_replicas
        labels:
          severity: warning
        annotations:
          summary: Leaders change too often on {{ $labels.instance }}
          description: >-
            {{ $value | humanize }} changes in 15 minutes, more than 4 per replica. Look for a node
            that restarts, an unstable network or a slow disk: compare log sync times and
            connections in Grafana (docs/operations/troubleshooting.md, "Slow writes").

      - alert: FlotillaNodeRestarts
        expr: changes(process_start_time_seconds{job="flotilla"}[30m]) > 2
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} keeps restarting
          description: >-
            It started {{ $value }} times in 30 minutes. The last line on its standard error says
            why. If it reports a disk error or damaged data, stop the restarts
            (docs/operations/troubleshooting.md, "Damaged data", and
            docs/operations/troubleshooting.md, "Full disk").

      - alert: FlotillaLinkDown
        # Only if all nodes are up: FlotillaNodeDown reports the others.
        expr: flotilla_link_up == 0 and on (job) min by (job) (up{job="flotilla"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot connect to {{ $labels.peer }}'
          description: >-
            Both nodes are up, but the connections between their peer ports are not. Check
            firewalls, routes and --advertise-peer. With --log-level info both nodes log the reason
            (docs/operations/monitoring.md, "Logs").

  - name: flotilla-requests
    rules:
      - alert: FlotillaRequestsFail
        # Without probes: /readyz correctly returns 503 while a node starts.
        expr: >-
          sum by (job, instance) (rate(flotilla_http_requests_total{status="5xx", route!="probe"}[5m]))
          / sum by (job, instance) (rate(flotilla_http_requests_total{route!="probe"}[5m])) > 0.01
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail'
          description: >-
            More than 1 % of the requests got a 5xx status for five minutes. The response bodies
            contain the reason, and Grafana shows the affected routes. Check the other alerts first
            (docs/operations/troubleshooting.md, "Diagnosis").

      - alert: FlotillaUnknownOutcomes
        expr: sum by (job, instance) (increase(flotilla_http_requests_total{outcome="unknown"}[10m])) > 0
        labels:
          severity: info
        annotations:
          summary: Writes with an unknown outcome on {{ $labels.instance }}
          description: >-
            About {{ $value | humanize }} writes in 10 minutes may or may not have been applied. A few are normal when a
            leader fails. Clients that sent an Idempotency-Key can retry; others must read first. If it continues, look for
            leader changes and slow disks (docs/operations/troubleshooting.md, "Slow writes").

      - alert: FlotillaRequestsRefused
        expr: rate(flotilla_requests_refused_total[5m]) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses {{ $value | humanize }} requests per second'
          description: >-
            The node is over its limits for requests or memory, or its disk is almost full. Spread
            clients over all nodes, reduce the load or add nodes. Raise the limits only if memory is
            available (docs/operations/sizing.md, "Memory").

      - alert: FlotillaConnectionsRefused
        expr: rate(flotilla_http_connections_refused_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses HTTP connections'
          description: >-
            The number of connections reached http-connections-max or the limit of open files. Reuse connections in the
            clients, or raise both limits (docs/operations/sizing.md, "Memory").

  - name: flotilla-redis
    rules:
      - alert: FlotillaRedisCommandsFail
        # Errors such as WRONGTYPE and NOSCRIPT are not failures.
        expr: >-
          rate(flotilla_redis_failures_total[5m]) / rate(flotilla_redis_commands_total[5m]) > 0.01
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the Redis commands to {{ $labels.instance }} fail
          description: >-
            More than 1 % of the commands failed for five minutes. Grafana shows the errors by kind:
            TRYAGAIN means overload or a locked key, CLUSTERDOWN a shard without a leader, and
            MISCONF a full disk (docs/operations/monitoring.md, "Redis clients").

      - alert: FlotillaRedisUnknownOutcomes
        expr: increase(flotilla_redis_errors_total{kind="unknown-outcome"}[10m]) > 0
        labels:
          severity: info
        annotations:
          summary: Redis commands with an unknown outcome on {{ $labels.instance }}
          description: >-
            About {{ $value | humanize }} commands in 10 minutes may or may not have been applied.
            Clients must read before they repeat them. Look for shards that had no leader, or a node
            that was cut off (docs/guides/redis-clients.md, "Errors").

      - alert: FlotillaRedisConnectionsRefused
        expr: rate(flotilla_redis_connections_refused_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses Redis connections'
          description: >-
            The number of connections reached http-connections-max, which includes Redis clients, or
            the limit of open files. Use smaller connection pools, or raise both limits
            (docs/operations/sizing.md, "Memory").

  - name: flotilla-disks
    rules:
      - alert: FlotillaPutsRefused
        expr: flotilla_disk_is_low == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} is almost full
          description: >-
            The node transfers its leaderships to other nodes, or refuses puts with 507 or MISCONF if they have no space either.
            Free space or enlarge the file system of its data directory; it then accepts puts again automatically
            (docs/operations/troubleshooting.md, "Full disk").

      - alert: FlotillaDiskFilling
        expr: flotilla_disk_free_bytes < 0.15 * flotilla_disk_total_bytes
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B free
          description: >-
            Less than 15 % of the data directory's file system is free. Below 256 MiB, or 1/8 of a
            smaller file system, puts are refused. Free space, or add disks or nodes
            (docs/operations/troubleshooting.md, "Full disk").

      - alert: FlotillaQuotaNearlyFull
        expr: >-
          max by (job, db) (flotilla_database_bytes / (flotilla_database_max_bytes > 0)
          and flotilla_database_is_cache == 0) > 0.9
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Database {{ $labels.db }} has used {{ $value | humanizePercentage }} of its quota
          description: >-
            At its quota, it refuses new data. Delete data, or raise the quota
            (docs/guides/cache-beside-queue.md, "Quotas").

      - alert: FlotillaCacheShrinks
        expr: >-
          min by (job, db) (flotilla_database_allowed_bytes / (flotilla_database_max_bytes > 0)
          and flotilla_database_bytes > 0.8 * flotilla_database_allowed_bytes) < 0.9
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Cache {{ $labels.db }} may use only {{ $value | humanizePercentage }} of its limit
          description: >-
            A disk lacks the space for it, so it evicts early. Free space, or lower the limit
            (docs/guides/cache-beside-queue.md, "What a cache costs").

      - alert: FlotillaDiskFullSoon
        expr: >-
          predict_linear(flotilla_disk_free_bytes[6h], 86400) < 268435456
          and flotilla_disk_free_bytes < 0.5 * flotilla_disk_total_bytes
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within a day
          description: >-
            At the rate of the last six hours, puts are refused within 24 hours. Free space, or add disks or nodes
            (docs/operations/troubleshooting.md, "Full disk").

      - alert: FlotillaNodeSick
        expr: max_over_time(flotilla_node_sick[2m]) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is much slower than the others, or fails often
          description: >-
            Other nodes lead its shards. `flotilla cluster status` names the cause
            (docs/operations/troubleshooting.md, "A node is slow").

      - alert: FlotillaLogSyncSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(flotilla_log_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Log syncs on {{ $labels.instance }} take up to {{ $value | humanizeDuration }}
          description: >-
            1 % of the syncs take more than 100 ms, and every write waits for syncs on a majority of
            replicas. Look for other programs that use this disk, or a failing disk
            (docs/operations/troubleshooting.md, "Slow writes").

      - alert: FlotillaStoreStalls
        expr: increase(flotilla_store_stalls_total[10m]) > 30
        labels:
          severity: warning
        annotations:
          summary: The store of {{ $labels.instance }} stalls
          description: >-
            {{ $value | humanize }} jobs took more than 100 ms in 10 minutes. The disk cannot keep up with writes and
            compaction (docs/operations/troubleshooting.md, "Slow writes").

  - name: flotilla-replication
    rules:
      - alert: FlotillaApplyNearBound
        expr: flotilla_unapplied_bytes > 0.5 * flotilla_unapplied_max_bytes
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has {{ $value | humanize1024 }}B of committed writes to apply'
          description: >-
            That is more than half of unapplied-bytes-max. Large writes are refused now, and all
            writes at the limit. The store is too slow: check its apply time and stalls in Grafana
            (docs/operations/troubleshooting.md, "Slow writes").

      - alert: FlotillaReplicaBehind
        expr: flotilla_unapplied_entries_max > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A replica on {{ $labels.instance }} is {{ $value }} entries behind
          description: >-
            It has not applied committed entries for five minutes. Reads from it are slow or stale. The store is too slow, or
            one shard gets most of the writes (docs/operations/troubleshooting.md, "Slow writes").

      - alert: FlotillaLinkFull
        # Messages to a node that is down are always dropped.
        expr: >-
          flotilla_link_queue_bytes > ignoring (peer, part) group_left () flotilla_memory_share_bytes{part="link_queues"} / 4
          or (rate(flotilla_link_messages_dropped_total[2m]) > 0 and flotilla_link_up == 1)
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: The connection from {{ $labels.instance }} to {{ $labels.peer }} is too slow
          description: >-
            Messages are queued or dropped. Either the network is too slow for the write load, or
            {{ $labels.peer }} does not keep up: check its CPU, disk and logs
            (docs/operations/troubleshooting.md, "Slow writes").

      - alert: FlotillaSnapshotsRepeat
        # Each new node needs one snapshot per shard.
        expr: increase(flotilla_snapshots_sent_total[30m]) > 3 * flotilla_replicas
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} sends too many snapshots'
          description: >-
            {{ $value | humanize }} snapshots in 30 minutes, more than 3 per replica. A slow node
            falls behind again and again, or shards move repeatedly. `flotilla cluster status` shows
            the moves (docs/operations/monitoring.md, "Health checks and metrics"); then look for a
            slow node (docs/operations/troubleshooting.md, "Slow writes").

  - name: flotilla-scrubs
    rules:
      - alert: FlotillaScrubDiffering
        expr: increase(flotilla_scrub_differing_total[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: Replicas of a shard led by {{ $labels.instance }} differ
          description: >-
            The log (ERROR) names the shard and the replica. A replica that differs from the majority is replaced
            automatically. If there is no majority, the shard refuses writes until an operator decides. If it happens again
            on one node, replace its disk or memory (docs/operations/monitoring.md, "Scrubs").

      - alert: FlotillaScrubDamage
        expr: increase(flotilla_scrub_damage_total[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: A scrub found damaged data on {{ $labels.instance }}
          description: >-
            The log (ERROR) names the replica. Damaged data is not served, and the replica is copied
            again from other nodes. Check the disk's SMART data. `flotilla check` verifies all data
            of a stopped node (docs/operations/troubleshooting.md, "Damaged data").

  - name: flotilla-processes
    rules:
      - alert: FlotillaCertificateExpires
        # Nodes renew their own certificates 10 days before the end.
        expr: flotilla_certificate_remaining_seconds < 604800
        labels:
          severity: critical
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: >-
            After that, clients refuse to connect. Replace the files of --tls-cert and --tls-key. The node reads them again, without a
            restart (docs/operations/security.md, "TLS").

      - alert: FlotillaMemoryHigh
        expr: flotilla_memory_heap_bytes > 1.25 * flotilla_memory_budget_bytes
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanize1024 }}B of memory'
          description: >-
            That is well above its budget. The dashboard shows memory by part. Remove settings such as store-cache-bytes,
            or raise memory-bytes (docs/operations/sizing.md, "Memory").

      - alert: FlotillaFilesNearBound
        expr: process_open_fds{job="flotilla"} > 0.9 * process_max_fds{job="flotilla"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has {{ $value }} open files, close to the limit'
          description: >-
            A node that cannot open its own files exits. Raise the limit of open files (ulimit -n, LimitNOFILE), or lower
            http-connections-max (docs/operations/sizing.md, "Memory").

      - alert: FlotillaBackupOld
        # 26 hours, for daily backups. It also fires if there never was one. A standby needs none.
        expr: time() - max by (job) (flotilla_last_backup_timestamp_seconds{job="flotilla"}) > 93600 unless max by (job) (flotilla_standby_point_timestamp_seconds{job="flotilla"}) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'The cluster has no backup from the last 26 hours'
          description: >-
            Check the job that runs flotilla backup, or set one up (docs/operations/backup.md,
            "Take backups").

      - alert: FlotillaContinuousBackupLate
        expr: time() - (max by (job, archive) (flotilla_archive_late_timestamp_seconds{job="flotilla", role="backup"}) or on (job) max by (job) (flotilla_continuous_backup_late_timestamp_seconds{job="flotilla"} > 0)) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'The continuous backup stores no restore points'
          description: >-
            Check flotilla backup --follow and its target. If you have ended it, run flotilla backup --unfollow
            (docs/operations/backup.md, "When the target fails").

      - alert: FlotillaArchiveWarning
        expr: min by (job, archive) (flotilla_archive_warning{job="flotilla"}) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'A base, a check or the retention of an archive fails'
          description: >-
            flotilla cluster status names the cause
            (docs/operations/backup.md, "When the target fails").

      - alert: FlotillaStandbyLate
        expr: time() - (max by (job, archive) (flotilla_archive_late_timestamp_seconds{job="flotilla", role="standby"}) or on (job) max by (job) (flotilla_standby_late_timestamp_seconds{job="flotilla"} > 0)) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'The standby is behind'
          description: >-
            Check flotilla restore --follow, and the continuous backup of the primary
            (docs/operations/backup.md, "A standby cluster").
