# A Prometheus configuration for the cluster of `treering demo`. docs/operating/monitoring.md adds
# TLS and an access token for a cluster on a network.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: treering
    static_configs:
      - targets: ["127.0.0.1:4200", "127.0.0.1:4210", "127.0.0.1:4220"]
