# Prometheus over a cluster of three brokers and its exporter; docs/operations/monitoring.md has the rest.
# Put your addresses in place of localhost. A second cluster gets jobs of its own with another label `cluster`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: flyq
    # A cluster with access control, as every new one is, wants these three; docs/operations/monitoring.md makes the token.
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
      # Brokers tell these, too: sums would count them twice. Without the job above take this out.
      - source_labels: [__name__]
        regex: flyq_(build_info|cluster_.+|partitions_.+|partition_(log_.+|high_watermark)|consumer_group_(lag|lag_seconds|members|state))
        action: drop
