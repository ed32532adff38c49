apiVersion: 1
datasources:
  - name: Prometheus
    uid: prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    # Must equal the scrape interval, because Grafana derives $__rate_interval from it.
    jsonData: { timeInterval: 15s }
