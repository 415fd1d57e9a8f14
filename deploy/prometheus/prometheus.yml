# Prometheus configuration for a cluster. Each server exports its metrics at its `admin` address;
# programs with the client library export theirs through the recorder that they install. Tested with
# promtool 2.42: this file, the alerts, and the metrics of each kind of server. An integration test
# repeats that where promtool is installed.
rule_files: [alerts.yml]
scrape_configs:
  - job_name: milonga
    scrape_interval: 10s
    static_configs:
      - targets: [10.0.0.1:9701, 10.0.0.1:9711, 10.0.0.1:9721, 10.0.0.2:9701, 10.0.0.2:9711, 10.0.0.2:9721, 10.0.0.3:9701, 10.0.0.3:9721]
  # Front ends, mirrors and continuous backups, at their `--admin` addresses.
  - job_name: milonga-clients
    scrape_interval: 10s
    static_configs:
      - targets: [10.0.0.1:9741]
