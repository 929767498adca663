global:
  scrape_interval: 10s
scrape_configs:
  - job_name: catalog
    static_configs:
      - targets: ["127.0.0.1:${CATALOG_PORT}", "127.0.0.1:${CATALOG_2_PORT}"]
remote_write:
  - url: ${NODE_URL}/api/v1/write
