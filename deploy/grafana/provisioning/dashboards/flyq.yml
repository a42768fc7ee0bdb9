# For /etc/grafana/provisioning/dashboards/. Copy deploy/grafana/dashboards/*.json to the path below.
apiVersion: 1
providers:
  - name: FlyQ
    folder: FlyQ
    type: file
    allowUiUpdates: false
    options:
      path: /var/lib/grafana/dashboards/flyq
