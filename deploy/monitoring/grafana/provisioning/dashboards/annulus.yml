apiVersion: 1
providers:
  - name: annulus
    type: file
    options: { path: /etc/grafana/dashboards }
