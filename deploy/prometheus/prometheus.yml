# Scrapes three brokers and the exporter; see docs/operations/monitoring.md.
# Replace localhost with your addresses. Give each further cluster its own jobs and `cluster` label.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: flyq
    # Required with access control (the default). docs/operations/monitoring.md shows how to create the token.
    # scheme: https
    # tls_config: {ca_file: authority.pem}
    # authorization: {credentials_file: flyq.token}
    static_configs:
      - targets: ["localhost:7171", "localhost:7271", "localhost:7371"]
        labels: {cluster: flyq}

  # flyq exporter -b localhost:7171,localhost:7271,localhost:7371
  - job_name: flyq-exporter
    static_configs:
      - targets: ["localhost:9308"]
        labels: {cluster: flyq}
    metric_relabel_configs:
      # Brokers also export these, so sums would count them twice. Remove this rule if you do not scrape the brokers.
      - source_labels: [__name__]
        regex: flyq_(build_info|cluster_.+|partitions_.+|partition_(log_.+|high_watermark)|consumer_group_(lag|lag_seconds|members|state)|queue_(jobs|scheduled_jobs|at_limit))
        action: drop
