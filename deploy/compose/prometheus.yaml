global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
  - job_name: quorate
    static_configs:
      - targets: ["node1:7680", "node2:7680", "node3:7680"]
  - job_name: quorate-gateway
    static_configs:
      - targets: ["gateway:6070"]
