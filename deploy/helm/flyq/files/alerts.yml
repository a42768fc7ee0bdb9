# Generated from deploy/prometheus/alerts.yml by tools/write_docs.py. Do not edit.
# Alert rules. `runbook` links to the fix. Severities: critical = act now, warning = act today, info = may be intended.
# Detecting lag that grows without commits requires flyq exporter, and the outbox rules need flyq outbox relay --listen.
# FlyqWorkerOutage needs flyq worker --listen.
# Other conditions need only the brokers.
# List topics that must always receive records in FlyqTopicSilent.
# The durations suit a scrape interval of 15 seconds.
groups:
  - name: flyq-cluster
    rules:
      # Time since a broker last restarted. Warnings that a rolling restart would keep true start over at each restart.
      # A broker that keeps restarting is left out, so that it cannot silence them.
      - record: cluster:flyq_restart_age_seconds:min
        expr: |
          min by (cluster) (
            time() - process_start_time_seconds
            and changes(process_start_time_seconds[30m]) > 0 <= 2
            and on (cluster, instance) flyq_build_info
          )

      - alert: FlyqClusterDown
        # Service discovery removes the targets of deleted pods, so a cluster is also remembered for a day.
        expr: |
          group by (cluster) (up{job="flyq"} == 0 or last_over_time(flyq_raft_voters[1d]))
          unless on (cluster) flyq_raft_voters
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No broker of {{ $labels.cluster }} responds"
          description: "All brokers are down or still starting, or Prometheus cannot read their metrics."
          runbook: docs/runbook.md#cluster-down

      - alert: FlyqTargetDown
        expr: up{job=~"flyq.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          description: "Prometheus has not been able to read the metrics of {{ $labels.instance }} ({{ $labels.job }}) for five minutes."
          runbook: docs/runbook.md#broker-unreachable

      - alert: FlyqBrokerRestarts
        expr: |
          changes(process_start_time_seconds[30m]) > 2
          and on (cluster, instance) last_over_time(flyq_build_info[30m])
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times in 30 minutes"
          description: "The broker keeps failing, or is being killed."
          runbook: docs/runbook.md#broker-restarts

      - alert: FlyqBackupTooOld
        # Suits daily backups. The metric is absent until the first backup.
        expr: time() - max by (cluster) (flyq_last_backup_timestamp_seconds) > 36 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.cluster }} is too old"
          description: "No backup has been completed for {{ $value | humanizeDuration }}."
          runbook: docs/runbook.md#backup-too-old

      - alert: FlyqBackupMissing
        # Remove this rule if you make no backups. The range keeps a restart from resetting the 36 hours.
        expr: max by (cluster) (max_over_time(flyq_cluster_topics[1h])) unless on (cluster) max_over_time(flyq_last_backup_timestamp_seconds[1h])
        for: 36h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} has never been backed up"
          description: "The cluster has run for 36 hours without completing its first backup."
          runbook: docs/runbook.md#backup-too-old

      - alert: FlyqClusterUnreachable
        expr: flyq_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The exporter cannot reach any broker of {{ $labels.cluster }}"
          description: "All brokers are down or unreachable from the exporter at {{ $labels.instance }}."
          runbook: docs/runbook.md#bootstrap-unreachable

      - alert: FlyqBrokersMissing
        # Without a quorum, lost brokers stay live in the metadata, so the connections are counted too.
        expr: |
          min by (cluster) (flyq_cluster_brokers or max by (cluster) (flyq_connections{kind="broker"}) + 1)
          < max by (cluster) (flyq_cluster_brokers_configured)
          unless on (cluster) cluster:flyq_restart_age_seconds:min < 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value }} brokers are live in {{ $labels.cluster }}"
          description: "A broker is down or disconnected. Another failure may make the cluster unavailable."
          runbook: docs/runbook.md#broker-fenced

      - alert: FlyqBrokersImpaired
        expr: max by (cluster) (flyq_cluster_brokers_impaired) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} brokers of {{ $labels.cluster }} have a full or stalled disk"
          description: "flyq admin cluster health names the brokers and the cause."
          runbook: docs/runbook.md#disk-stalled

      - alert: FlyqSlowBroker
        expr: max by (cluster, broker_id, cause) (flyq_cluster_broker_slow) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.broker_id }} of {{ $labels.cluster }} is slow; likely cause: {{ $labels.cause }}"
          description: "Unless broker.auto_demote has demoted it, run flyq admin brokers demote {{ $labels.broker_id }}."
          runbook: docs/runbook.md#slow-broker

      - alert: FlyqHealthProblem
        expr: |
          max by (cluster, instance, code) (flyq_health_problems) > 0
          unless on (cluster) cluster:flyq_restart_age_seconds:min < 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} needs attention: {{ $labels.code }}"
          description: "Run flyq admin cluster health or flyq doctor for details."
          runbook: docs/runbook.md#{{ $labels.code }}

      - alert: FlyqRemoteStoreFailing
        expr: |
          max by (cluster, instance) (flyq_health_problems{code="remote-store"}) > 0
          or sum by (cluster, instance) (increase(flyq_remote_failed_requests_total[1m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot upload, read or remove objects in the remote store"
          description: "Older records of tiered topics may be unreadable, and the disks fill while uploads fail."
          runbook: docs/runbook.md#remote-store

  - name: flyq-partitions
    rules:
      - alert: FlyqPartitionsLeaderless
        expr: max by (cluster) (flyq_partitions_leaderless) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.cluster }} have no leader"
          description: "They cannot be read or written. List them with flyq admin partitions list --unavailable."
          runbook: docs/runbook.md#leaderless

      - alert: FlyqPartitionsUnderMinIsr
        expr: max by (cluster) (flyq_partitions_under_min_isr) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.cluster }} refuse acks=all"
          description: "Fewer replicas are in sync than min.insync.replicas. See flyq admin partitions list --under-min-isr."
          runbook: docs/runbook.md#under-min-isr

      - alert: FlyqDataLoss
        expr: max by (cluster) (flyq_partitions_data_loss) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.cluster }} may have lost acknowledged records"
          description: "flyq admin cluster health lists them, until flyq admin partitions acknowledge-loss is run."
          runbook: docs/runbook.md#data-loss

      - alert: FlyqRecordsSetAside
        expr: max by (cluster, instance) (flyq_log_set_aside_tails) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} holds records that may have been acknowledged, but are not served"
          description: "Read, resend and acknowledge them, as the runbook describes."
          runbook: docs/runbook.md#records-set-aside

      - alert: FlyqPartitionsUnderReplicated
        expr: |
          max by (cluster) (flyq_partitions_under_replicated) > 0
          unless on (cluster) cluster:flyq_restart_age_seconds:min < 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.cluster }} are under-replicated"
          description: "A broker is down or cannot keep up. See flyq admin partitions list --under-replicated."
          runbook: docs/runbook.md#under-replicated

      - alert: FlyqRackCritical
        # No placement helps with fewer than three racks. A cluster that gives up its third is reported for a day.
        expr: |
          max by (cluster) (flyq_cluster_racks_critical) > 0
          and on (cluster) max_over_time(flyq_cluster_racks[1d]) >= 3
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} would not survive the loss of a rack"
          description: "One rack has too many voters, or too many replicas of a partition. flyq doctor names it."
          runbook: docs/runbook.md#rack-placement

      - alert: FlyqReassignmentStuck
        expr: sum by (cluster) (flyq_reassignments_stuck) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} reassignments of {{ $labels.cluster }} make no progress"
          description: "See flyq admin partitions list-reassignments."
          runbook: docs/runbook.md#reassignment-stuck

      - alert: FlyqCorruptBatches
        # `increase` misses what a broker counted before its first scrape, so a new process's whole count is used.
        expr: |
          sum by (cluster, instance) (
            increase(flyq_corrupt_batches_total[10m]) > 0
            or flyq_corrupt_batches_total and on (cluster, instance) time() - process_start_time_seconds < 600
          ) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} found corrupt record batches"
          description: "Batches read from disk failed their checksum. Check the disk; other replicas hold the same records."
          runbook: docs/runbook.md#damaged-data

      - alert: FlyqDamagedCopies
        expr: |
          sum by (cluster, instance) (
            increase(flyq_log_damaged_copies_total[10m]) > 0
            or flyq_log_damaged_copies_total and on (cluster, instance) time() - process_start_time_seconds < 600
          ) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} found corrupt replicas"
          description: "They are quarantined and fetched again from other replicas. Check the disk."
          runbook: docs/runbook.md#damaged-data

      - alert: FlyqIndexStale
        expr: max by (cluster, topic, index) (flyq_index_staleness_seconds) > 600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Index {{ $labels.index }} of {{ $labels.topic }} is {{ $value | humanizeDuration }} behind"
          description: "Lookups and seeks are slower but correct. See flyq admin indexes describe {{ $labels.topic }}."
          runbook: docs/runbook.md#index-stale

      - alert: FlyqBacklogGrowing
        expr: max by (cluster, instance, work) (flyq_background_backlog_growing) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "On {{ $labels.instance }}, {{ $labels.work }} does not keep up with writes"
          description: "Its backlog has been growing for ten minutes or more. See flyq_background_backlog_bytes."
          runbook: docs/runbook.md#backlog-growing

      - alert: FlyqTopicSilent
        # The two durations add up to ten minutes. A longer range would report a new topic too early.
        expr: sum by (cluster, topic) (changes(flyq_partition_high_watermark{topic=~"name-topics-here"}[2m])) == 0
        for: 8m
        labels: {severity: warning}
        annotations:
          summary: "Nothing was written to {{ $labels.topic }} for ten minutes"
          description: "Producers of {{ $labels.topic }} are down, or cannot reach the cluster."
          runbook: docs/runbook.md#topic-silent

  - name: flyq-metadata
    rules:
      - alert: FlyqMetadataLeader
        # The last sample of a deleted pod outlives it, so a second controller counts only after two minutes.
        expr: |
          sum by (cluster) (flyq_raft_is_leader) == 0
          or sum by (cluster) (flyq_raft_is_leader and min_over_time(flyq_raft_is_leader[2m]) == 1) > 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} active controllers in {{ $labels.cluster }}; expected one"
          description: "Leader elections and topic changes need a controller. Partitions that have a leader remain available."
          runbook: docs/runbook.md#no-controller

      - alert: FlyqMetadataLeaderChanges
        # `increase` extrapolates, and would report more changes than occurred.
        expr: |
          max by (cluster) (flyq_raft_leader_changes_total - min_over_time(flyq_raft_leader_changes_total[10m])) > 3
          unless on (cluster) cluster:flyq_restart_age_seconds:min < 600
        # A restart is recorded up to two intervals after it.
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The controller of {{ $labels.cluster }} changed {{ $value | humanize }} times in ten minutes"
          description: "Inter-broker connections are unstable, or slow disks or CPUs are delaying heartbeats."
          runbook: docs/runbook.md#no-controller

  - name: flyq-requests
    rules:
      - alert: FlyqProduceSlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(flyq_request_duration_seconds_bucket{api="produce", stage="total"}[5m]))) > 0.1
          unless on (cluster) cluster:flyq_restart_age_seconds:min < 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Produce p99 latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "The brokers dashboard shows the latency of each stage."
          runbook: docs/runbook.md#slow-requests

      - alert: FlyqRequestErrors
        # The omitted codes are normal steps of the protocols; the runbook names them.
        # An error stays in the range for five minutes, so errors must continue for another five.
        expr: |
          sum by (cluster, api) (rate(flyq_requests_total{error!~"0|18|22|23|83|88|89|110|113|180|181|202|205"}[5m]))
          / sum by (cluster, api) (rate(flyq_requests_total[5m])) > 0.01
          unless on (cluster) cluster:flyq_restart_age_seconds:min < 120
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.api }} requests to {{ $labels.cluster }} fail"
          description: "See the `error` label of flyq_requests_total and the error codes in docs/reference/protocol.md."
          runbook: docs/runbook.md#request-errors

      - alert: FlyqPartitionErrors
        expr: |
          sum by (cluster, api) (rate(flyq_request_item_errors_total{error!~"0|18|22|23|83|88|89|110|113|180|181|202|205"}[5m]))
          / sum by (cluster, api) (rate(flyq_requests_total[5m])) > 0.01
          unless on (cluster) cluster:flyq_restart_age_seconds:min < 120
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.api }} requests to {{ $labels.cluster }} fail for some of their partitions or topics"
          description: "See the `error` label of flyq_request_item_errors_total and the error codes in docs/reference/protocol.md."
          runbook: docs/runbook.md#request-errors

      - alert: FlyqConnectionsNearLimit
        expr: sum without (kind) (flyq_connections{kind=~"client|http"}) / flyq_connections_limit >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its client connections"
          description: "At the limit, it refuses every new client. `flyq doctor` and the broker's log name the largest holder."
          runbook: docs/runbook.md#connection-limit

      - alert: FlyqAuthFailures
        expr: sum by (cluster, reason) (rate(flyq_auth_failures_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} access attempts per second are rejected by {{ $labels.cluster }} ({{ $labels.reason }})"
          description: "A client is misconfigured or attempting unauthorized access. The audit log shows the address of a refused login or request."
          runbook: docs/runbook.md#auth-failures

  - name: flyq-machines
    rules:
      - alert: FlyqFsyncSlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(flyq_log_fsync_duration_seconds_bucket[5m]))) > 0.25
          unless on (cluster) cluster:flyq_restart_age_seconds:min < 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Fsync p99 latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "Producers with acks=all wait for flushes."
          runbook: docs/runbook.md#slow-fsync

      - alert: FlyqDiskLow
        expr: flyq_disk_free_bytes / flyq_disk_total_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free"
          description: "Produce requests are rejected when the disk is full."
          runbook: docs/runbook.md#disk-full

      - alert: FlyqDiskFullSoon
        expr: predict_linear(flyq_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within four hours"
          description: "Projected from the last hour. Produce requests are rejected when the disk is full."
          runbook: docs/runbook.md#disk-full

      - alert: FlyqCertificateExpiring
        expr: flyq_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.use }} certificate of {{ $labels.instance }} expires within 30 days, or has expired"
          description: "Clients and other brokers refuse connections that use an expired certificate."
          runbook: docs/runbook.md#certificate

      - alert: FlyqOAuthKeysStale
        expr: flyq_oauth_keys_age_seconds > 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not fetched the keys of oauth.{{ $labels.provider }} for over an hour"
          description: "Tokens with new keys cannot log in, and those with withdrawn keys still can."
          runbook: docs/runbook.md#oauth-keys

      - alert: FlyqEventLoopLag
        expr: |
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(flyq_event_loop_lag_seconds_bucket[5m]))) > 0.05
          unless on (cluster) cluster:flyq_restart_age_seconds:min < 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is short of CPU"
          description: "Event loop lag p99 is {{ $value | humanizeDuration }}, which delays every request."
          runbook: docs/runbook.md#event-loop-lag

  - name: flyq-outbox
    rules:
      - alert: FlyqOutboxLate
        expr: max by (cluster, outbox) (flyq_outbox_oldest_row_seconds) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A row of {{ $labels.outbox }} has waited for {{ $value | humanizeDuration }}"
          description: "It is blocked, or the relay makes no progress; see flyq outbox status."
          runbook: docs/runbook.md#outbox

      - alert: FlyqOutboxWithoutRelay
        # A relay that has stopped reports nothing, so an outbox is remembered for a day.
        expr: |
          group by (cluster, outbox) (last_over_time(flyq_outbox_relay_active[1d]))
          unless on (cluster, outbox) flyq_outbox_relay_active == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No relay of {{ $labels.outbox }} is active"
          description: "Nothing is published. Start a relay, or see the running relays' logs for the reason."
          runbook: docs/runbook.md#outbox

  - name: flyq-transactions
    rules:
      - alert: FlyqTransactionOpen
        expr: max by (cluster) (flyq_transaction_oldest_open_seconds) > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A transaction has been open for {{ $value | humanizeDuration }}"
          description: "Consumers of its partitions wait for it. Find it with flyq admin transactions list."
          runbook: docs/runbook.md#transaction-open

      - alert: FlyqTransactionMarkers
        expr: max by (cluster) (flyq_transaction_marker_wait_seconds) > 30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A decided transaction has lacked a marker for {{ $value | humanizeDuration }}"
          description: "Its producer cannot write to that partition, and consumers may be waiting. flyq doctor names the partition."
          runbook: docs/runbook.md#transaction-markers

  - name: flyq-groups
    rules:
      # Lag that needs no attention: the group is not expected to commit, or it commits in time without having members.
      # See docs/reference/groups.md#when-lag-needs-attention.
      - record: group_topic:flyq_harmless_lag:group
        expr: |
          group by (cluster, group, topic) (flyq_consumer_group_usage{usage!~"running|manual"})
          or (
            group by (cluster, group, topic) (flyq_consumer_group_usage{usage="manual"})
            unless max by (cluster, group, topic) (
              flyq_consumer_group_wait_seconds unless flyq_consumer_group_catching_up
            ) > 300
            and max by (cluster, group, topic) (flyq_consumer_group_wait_seconds)
          )

      - alert: FlyqGroupLate
        expr: |
          (
            max by (cluster, group, topic) (
              flyq_queue_wait_seconds unless ignoring (partition) flyq_consumer_group_catching_up
            )
            or max by (cluster, group, topic) (
              (
                flyq_consumer_group_wait_seconds
                or ignoring (partition) (flyq_consumer_group_lag_seconds unless flyq_consumer_group_paused)
              )
              unless ignoring (partition) flyq_consumer_group_catching_up
            )
          ) > 300
          unless on (cluster, group, topic) group_topic:flyq_harmless_lag:group
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}"
          description: "The next record that the group will consume has waited for this long."
          runbook: docs/runbook.md#consumer-lag

      - alert: FlyqGroupStuck
        # The exporter's series continue when a broker's scrape fails, so harmless lag is remembered for five minutes.
        # After a quiet period, a new record may wait as long for the next regular commit.
        expr: |
          count by (cluster, consumergroup, topic) (
            kafka_consumergroup_lag > kafka_consumergroup_lag offset 10m
            and kafka_consumergroup_current_offset == kafka_consumergroup_current_offset offset 10m
            and kafka_consumergroup_lag offset 5m > 0
            unless on (cluster, consumergroup, topic, partition)
            label_replace(last_over_time(flyq_consumer_group_paused[5m]), "consumergroup", "$1", "group", "(.*)")
          )
          unless on (cluster, consumergroup, topic)
          label_replace(last_over_time(flyq_consumer_group_paused{partition=""}[5m]), "consumergroup", "$1", "group", "(.*)")
          unless on (cluster, consumergroup, topic)
          label_replace(last_over_time(group_topic:flyq_harmless_lag:group[5m]), "consumergroup", "$1", "group", "(.*)")
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.consumergroup }} has committed nothing in {{ $value }} partitions of {{ $labels.topic }} for ten minutes"
          description: "Records are arriving but the group makes no progress: a consumer is stuck or keeps failing on one record."
          runbook: docs/runbook.md#consumer-lag

      - alert: FlyqGroupWithoutMembers
        # Two targets can report one partition. With metrics_per = "topic", each broker reports its share of a topic.
        expr: |
          (
            sum by (cluster, group) (
              max by (cluster, group, topic, partition) (flyq_queue_due_jobs{partition!=""})
              or flyq_queue_due_jobs{partition=""}
            )
            or sum by (cluster, group) (
              (
                max by (cluster, group, topic, partition) (flyq_consumer_group_lag{partition!=""})
                or flyq_consumer_group_lag{partition=""}
              )
              unless on (cluster, group, topic) group_topic:flyq_harmless_lag:group
              unless on (cluster, group, topic, partition) flyq_consumer_group_paused
            )
          ) > 0
          and on (cluster, group) max by (cluster, group) (flyq_consumer_group_members) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} has no members and a lag of {{ $value }} records"
          description: "Start its consumers, or remove an unused group with flyq admin groups delete."
          runbook: docs/runbook.md#consumer-lag

      - alert: FlyqGroupWithoutCommits
        # Raise the severity if all your consumers commit.
        expr: |
          max by (cluster, group, topic) (flyq_consumer_group_wait_seconds) > 300
          and on (cluster, group, topic) flyq_consumer_group_usage{usage="uncommitted"}
        for: 1m
        labels: {severity: info}
        annotations:
          summary: "Group {{ $labels.group }} reads {{ $labels.topic }}, but has committed nothing"
          description: "It never commits, or is stuck at its first records."
          runbook: docs/runbook.md#consumer-lag

      - alert: FlyqSchedulesWithoutWorker
        # The empty group soon expires, so it is remembered for a day.
        expr: |
          max by (cluster, group) (max_over_time(flyq_consumer_group_members{group=~"flyq-schedules-.+"}[1d])) > 0
          and on (cluster, group)
          label_replace(flyq_partition_high_watermark{topic=~"flyq-schedules-.+"}, "group", "$1", "topic", "(.*)")
          unless on (cluster, group) flyq_consumer_group_members > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No worker sends the periodic jobs of {{ $labels.group }}"
          description: "Start a worker with these schedules. If none is left, delete the topic {{ $labels.group }}."
          runbook: docs/runbook.md#consumer-lag

      - alert: FlyqQueueAtLimit
        expr: max by (cluster, group, topic) (flyq_queue_at_limit) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.group }} delivers no new jobs from a partition of {{ $labels.topic }}"
          description: "Too many jobs are unfinished, usually because they wait for a retry."
          runbook: docs/runbook.md#queue-limit

      - alert: FlyqWorkerOutage
        # Workers may take turns with a queue's jobs.
        expr: max by (cluster, group) (max_over_time(flyq_worker_records_in_outage[1m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Records of group {{ $labels.group }} wait for an outage to end"
          description: "A service that the handler needs is unavailable. The worker's log names the exception."
          runbook: docs/runbook.md#worker-outage

      - alert: FlyqDeadLetters
        expr: sum by (cluster, topic) (flyq_dead_letters_waiting) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} dead letters are waiting in {{ $labels.topic }}"
          description: "Replay or discard them before retention removes them; see flyq dead-letters list."
          runbook: docs/runbook.md#dead-letters

      - alert: FlyqDeadLettersExpiring
        expr: max by (cluster, topic) (flyq_dead_letters_retention_ratio) > 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A dead letter in {{ $labels.topic }} has used {{ $value | humanizePercentage }} of its retention"
          description: "Replay or discard it, or raise the topic's retention."
          runbook: docs/runbook.md#dead-letters-expiring

      - alert: FlyqDeadLettersRemoved
        expr: |
          sum by (cluster, topic) (
            increase(flyq_dead_letters_removed_total[1h]) > 0
            or flyq_dead_letters_removed_total and on (cluster, instance) time() - process_start_time_seconds < 3600
          ) > 0
        labels: {severity: critical}
        annotations:
          summary: "Retention removed waiting dead letters from {{ $labels.topic }}"
          description: "They can no longer be replayed. Raise the topic's retention to keep the others."
          runbook: docs/runbook.md#dead-letters-expiring

      - alert: FlyqJobsExpiring
        expr: |
          max by (cluster, group, topic) (
            flyq_queue_unscheduled_retention_ratio or ignoring (partition) flyq_queue_retention_ratio
          ) > 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A job of queue {{ $labels.group }} has used {{ $value | humanizePercentage }} of the retention of {{ $labels.topic }}"
          description: "Start or repair the workers, or raise the topic's retention."
          runbook: docs/runbook.md#jobs-expiring

      - alert: FlyqJobsRemoved
        expr: |
          sum by (cluster, group) (
            increase(flyq_queue_outcomes_total{outcome="removed"}[1h]) > 0
            or flyq_queue_outcomes_total{outcome="removed"} and on (cluster, instance) time() - process_start_time_seconds < 3600
          ) > 0
        labels: {severity: critical}
        annotations:
          summary: "Retention removed unfinished jobs of queue {{ $labels.group }}"
          description: "They will not run. Raise the topic's retention to keep the others."
          runbook: docs/runbook.md#jobs-expiring

      - alert: FlyqRecordsExpiring
        expr: |
          max by (cluster, group, topic) (flyq_consumer_group_retention_ratio) > 0.5
          unless on (cluster, group, topic) flyq_consumer_group_usage{usage!~"running|manual"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A record that group {{ $labels.group }} has not read has used {{ $value | humanizePercentage }} of the retention of {{ $labels.topic }}"
          description: "Start or repair the consumers, or raise the topic's retention."
          runbook: docs/runbook.md#records-expiring

      - alert: FlyqRecordsMissed
        # Each broker reports the records that it removed as the leader. No broker reports the usage during an election.
        expr: |
          sum by (cluster, group, topic) (flyq_consumer_group_missed_records) > 0
          unless on (cluster, group, topic) last_over_time(flyq_consumer_group_usage{usage!~"running|manual"}[2m])
        labels: {severity: critical}
        annotations:
          summary: "Retention removed {{ $value }} records from {{ $labels.topic }} that group {{ $labels.group }} had not committed"
          description: "The group cannot read them any more. Raise the topic's retention to keep the others."
          runbook: docs/runbook.md#records-missed
