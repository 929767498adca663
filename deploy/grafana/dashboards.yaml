# Loads MetaFlow's dashboards; see docs/grafana.md. Copy to provisioning/dashboards/.
apiVersion: 1
providers:
  - name: MetaFlow
    folder: MetaFlow
    type: file
    options:
      path: /var/lib/grafana/dashboards/metaflow
