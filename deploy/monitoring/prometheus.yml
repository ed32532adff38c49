# Scrapes the trial cluster of ../compose.yaml. See docs/operations/alerts.md.
global:
  # The rules need a scrape at least every 30 s.
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # Use one job per cluster, with a name that starts with "annulus".
  - job_name: annulus
    static_configs:
      # List the HTTP address of every node. With compose.five.yaml, add node4 and node5.
      - targets: ["node1:7402", "node2:7402", "node3:7402"]
    # For TLS and access control, remove each "#TLS " below. The token's user needs the role monitor.
    #TLS scheme: https
    #TLS tls_config: { ca_file: ca.pem }
    #TLS authorization: { credentials_file: prometheus.token }
