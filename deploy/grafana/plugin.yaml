# The data source of MetaFlow's plugin; see docs/grafana.md. Copy to provisioning/datasources/ after
# installing the plugin.
apiVersion: 1
datasources:
  - name: MetaFlow
    uid: metaflow
    type: metaflow-datasource
    access: proxy
    url: ${METAFLOW_URL}
    jsonData:
      httpHeaderName1: Authorization
    secureJsonData:
      httpHeaderValue1: Bearer ${METAFLOW_TOKEN}
