# The Prometheus of the compose file. Members and nodes of one cluster are one job.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: mneme
    static_configs:
      - targets: ["meta1:7480", "meta2:7480", "meta3:7480", "node1:7481", "node2:7481", "node3:7481"]
