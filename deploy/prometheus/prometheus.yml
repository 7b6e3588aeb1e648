# Scrapes a coordinator on this machine: prometheus --config.file=deploy/prometheus/prometheus.yml
global:
  scrape_interval: 5s
  evaluation_interval: 15s
rule_files:
  - alerts.yml
scrape_configs:
  - job_name: m2t
    # m2t-coordinator token new --role viewer --days 365 --state OUTPUT/state >viewer.token
    authorization:
      credentials_file: viewer.token
    # If the page is not on loopback, it uses TLS. Then copy root.pem from OUTPUT/state/security, and enable these two
    # lines. Every coordinator's certificate has this name, so the target may be any address of its host.
    # scheme: https
    # tls_config: { ca_file: root.pem, server_name: coordinator.m2t }
    static_configs:
      - targets: ["127.0.0.1:7118"]
