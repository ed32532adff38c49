# Prometheus and Grafana for the trial cluster of ../compose.yaml, which must be running. See docs/operations/alerts.md.
name: annulus-monitoring

services:
  prometheus:
    image: ${PROMETHEUS_IMAGE:-docker.io/prom/prometheus:v2.53.4}
    restart: on-failure
    ports: ["127.0.0.1:9090:9090"]
    networks: [cluster]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro,z
      - prometheus:/prometheus
  grafana:
    image: ${GRAFANA_IMAGE:-docker.io/grafana/grafana:11.6.0}
    restart: on-failure
    # Anyone who reaches this port can view the dashboard, and the user admin has Grafana's default password.
    ports: ["127.0.0.1:3000:3000"]
    networks: [cluster]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/annulus.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro,z
      - ./grafana/dashboards:/etc/grafana/dashboards:ro,z

networks:
  cluster: { name: annulus_default, external: true }

volumes: { prometheus: }
