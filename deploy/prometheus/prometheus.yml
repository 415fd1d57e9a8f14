# Prometheus configuration for a cluster. List the `admin` address of each machine, or of each
# separate server. Programs with the client library export their metrics through the recorder that
# they install. `tests/clients/prometheus.py` runs Prometheus 2.42 with this file.
rule_files: [alerts.yml]
scrape_configs:
  - job_name: milonga
    scrape_interval: 10s
    static_configs:
      - targets: [10.0.0.1:9700, 10.0.0.2:9700, 10.0.0.3:9700]
  # Separate front ends, mirrors and continuous backups, at their `--admin` addresses.
  - job_name: milonga-clients
    scrape_interval: 10s
    static_configs:
      - targets: [10.0.0.1:9741]
