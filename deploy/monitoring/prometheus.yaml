# Scrapes three nodes and loads the alert rules from the same directory.
#   promtool check config prometheus.yaml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules.yaml]

scrape_configs:
  # The rules identify a cluster by its job. Use one job per cluster, with `holdfast` in its name.
  - job_name: holdfast
    # With `tls.admin`, add: scheme: https, tls_config: {ca_file: /tls/ca.crt}
    static_configs:
      - targets: ["node1:7402", "node2:7402", "node3:7402"]
