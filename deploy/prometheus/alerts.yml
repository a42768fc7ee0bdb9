# What somebody should hear of. `runbook` says what to do; severities: critical = now, warning = today.
# Lag that grows without a commit needs flyq exporter, all else only the brokers. Names of topics that must never be silent
# belong into FlyqTopicSilent.
groups:
  - name: flyq-cluster
    rules:
      - alert: FlyqTargetDown
        expr: up{job=~"flyq.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Prometheus has not been able to read the metrics of {{ $labels.instance }} ({{ $labels.job }}) for a minute."
          runbook: docs/runbook.md#broker-unreachable

      - alert: FlyqClusterUnreachable
        expr: flyq_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No broker of {{ $labels.cluster }} answers the exporter"
          description: "The exporter at {{ $labels.instance }} finds no broker: either all are down, or it cannot reach them."
          runbook: docs/runbook.md#bootstrap-unreachable

      - alert: FlyqBrokersMissing
        expr: min by (cluster) (flyq_cluster_brokers) < max by (cluster) (flyq_cluster_brokers_configured)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value }} brokers take part in {{ $labels.cluster }}"
          description: "A broker is down or cut off. Everything goes on, with less to lose: the next one may be one too many."
          runbook: docs/runbook.md#broker-fenced

      - alert: FlyqHealthProblem
        expr: max by (cluster, instance, code) (flyq_health_problems) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} needs attention: {{ $labels.code }}"
          description: "flyq admin cluster health and flyq doctor say more."
          runbook: docs/runbook.md#{{ $labels.code }}

  - name: flyq-partitions
    rules:
      - alert: FlyqPartitionsLeaderless
        expr: max by (cluster) (flyq_partitions_leaderless) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.cluster }} have no leader"
          description: "Nobody can write to them or read them. flyq admin partitions list --unavailable names them."
          runbook: docs/runbook.md#leaderless

      - alert: FlyqPartitionsUnderMinIsr
        expr: max by (cluster) (flyq_partitions_under_min_isr) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.cluster }} refuse acks=all"
          description: "Fewer replicas are in sync than min.insync.replicas. flyq admin partitions list --under-min-isr names them."
          runbook: docs/runbook.md#under-min-isr

      - alert: FlyqPartitionsUnderReplicated
        expr: max by (cluster) (flyq_partitions_under_replicated) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.cluster }} lack a replica"
          description: "A broker is away or cannot keep up. flyq admin partitions list --under-replicated names them."
          runbook: docs/runbook.md#under-replicated

      - alert: FlyqCorruptBatches
        expr: sum by (cluster, instance) (increase(flyq_corrupt_batches_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found damaged records"
          description: "Batches read from its disk do not have their checksum. Other replicas have them; the disk is not to be trusted."
          runbook: docs/runbook.md#damaged-data

      - alert: FlyqDamagedCopies
        expr: sum by (cluster, instance) (increase(flyq_log_damaged_copies_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found damaged copies of partitions"
          description: "They are set aside and fetched anew from other replicas. The disk is not to be trusted."
          runbook: docs/runbook.md#damaged-data

      - alert: FlyqIndexStale
        expr: max by (cluster, topic, index) (flyq_index_staleness_seconds) > 600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Index {{ $labels.index }} of {{ $labels.topic }} is {{ $value | humanizeDuration }} behind"
          description: "Look-ups and seeks are slower there, never wrong. flyq admin indexes describe {{ $labels.topic }} says why."
          runbook: docs/runbook.md#index-stale

      - alert: FlyqTopicSilent
        expr: sum by (cluster, topic) (changes(flyq_partition_high_watermark{topic=~"name-topics-here"}[10m])) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Nothing was written to {{ $labels.topic }} for ten minutes"
          description: "Producers of {{ $labels.topic }} are down, or cannot reach the cluster."
          runbook: docs/runbook.md#topic-silent

  - name: flyq-metadata
    rules:
      - alert: FlyqMetadataLeader
        expr: sum by (cluster) (flyq_raft_is_leader) != 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} brokers of {{ $labels.cluster }} lead the metadata, not one"
          description: "Without one no leader is elected and no topic changed; partitions that have a leader go on."
          runbook: docs/runbook.md#no-controller

      - alert: FlyqMetadataLeaderChanges
        expr: max by (cluster) (increase(flyq_raft_leader_changes_total[10m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "The metadata of {{ $labels.cluster }} changed its leader {{ $value | humanize }} times in ten minutes"
          description: "Links between brokers are cut now and then, or disks or processors are too slow for their heartbeats."
          runbook: docs/runbook.md#no-controller

  - name: flyq-requests
    rules:
      - alert: FlyqProduceSlow
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(flyq_request_duration_seconds_bucket{api="produce", stage="total"}[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One produce request of a hundred to {{ $labels.instance }} takes longer than {{ $value | humanizeDuration }}"
          description: "The dashboard of brokers shows which stage takes the time."
          runbook: docs/runbook.md#slow-requests

      - alert: FlyqRequestErrors
        expr: sum by (cluster, api) (rate(flyq_requests_total{error!="0"}[5m])) / sum by (cluster, api) (rate(flyq_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.api }} requests to {{ $labels.cluster }} fail"
          description: "The label `error` of flyq_requests_total has the codes; docs/reference/protocol.md says what they mean."
          runbook: docs/runbook.md#request-errors

      - alert: FlyqPartitionErrors
        expr: sum by (cluster, api) (rate(flyq_request_item_errors_total[5m])) / sum by (cluster, api) (rate(flyq_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.api }} requests to {{ $labels.cluster }} fail for some of their partitions or topics"
          description: "The label `error` of flyq_request_item_errors_total has the codes; docs/reference/protocol.md says what they mean."
          runbook: docs/runbook.md#request-errors

      - alert: FlyqAuthFailures
        expr: sum by (cluster, reason) (rate(flyq_auth_failures_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} attempts a second are turned away from {{ $labels.cluster }} ({{ $labels.reason }})"
          description: "Somebody tries what is not allowed, or a program is set up wrongly. The brokers' logs name the addresses."
          runbook: docs/runbook.md#auth-failures

  - name: flyq-machines
    rules:
      - alert: FlyqFsyncSlow
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(flyq_log_fsync_duration_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One flush of a hundred on {{ $labels.instance }} takes longer than {{ $value | humanizeDuration }}"
          description: "Producers with acks=all wait for flushes."
          runbook: docs/runbook.md#slow-fsync

      - alert: FlyqDiskLow
        expr: flyq_disk_free_bytes / flyq_disk_total_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free"
          description: "When it is full, producing is refused."
          runbook: docs/runbook.md#disk-full

      - alert: FlyqDiskFullSoon
        expr: predict_linear(flyq_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full in less than four hours"
          description: "If it goes on as in the last hour. When it is full, producing is refused."
          runbook: docs/runbook.md#disk-full

      - alert: FlyqEventLoopLag
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(flyq_event_loop_lag_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gets too little processor time"
          description: "One timer of a hundred ran {{ $value | humanizeDuration }} late; every request waits as long."
          runbook: docs/runbook.md#event-loop-lag

  - name: flyq-groups
    rules:
      - alert: FlyqGroupLate
        expr: max by (cluster, group, topic) (flyq_consumer_group_lag_seconds) > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}"
          description: "So long ago the next record was written that it has to read."
          runbook: docs/runbook.md#consumer-lag

      - alert: FlyqGroupStuck
        expr: |
          count by (cluster, consumergroup, topic) (
            kafka_consumergroup_lag > kafka_consumergroup_lag offset 10m
            and kafka_consumergroup_current_offset == kafka_consumergroup_current_offset offset 10m
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.consumergroup }} has committed nothing in {{ $value }} partitions of {{ $labels.topic }} for ten minutes"
          description: "Records come, and it does not get on: a consumer hangs, or fails at the same record again and again."
          runbook: docs/runbook.md#consumer-lag

      - alert: FlyqGroupWithoutMembers
        expr: |
          sum by (cluster, group) (max by (cluster, group, topic, partition) (flyq_consumer_group_lag)) > 0
          and on (cluster, group) max by (cluster, group) (flyq_consumer_group_members) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Nobody works in group {{ $labels.group }}, and {{ $value }} records wait for it"
          description: "Its consumers are down. If it is not needed any more: flyq admin groups delete."
          runbook: docs/runbook.md#consumer-lag
