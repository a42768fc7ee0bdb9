# For /etc/grafana/provisioning/dashboards/. Put the dashboards (see `flyq template`) in the path below.
apiVersion: 1
providers:
  - name: FlyQ
    folder: FlyQ
    type: file
    allowUiUpdates: false
    options:
      path: /var/lib/grafana/dashboards/flyq
