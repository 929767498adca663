# Grafana's built-in data sources for MetaFlow; see docs/grafana.md. Copy to provisioning/datasources/.
# Grafana takes METAFLOW_URL and METAFLOW_TOKEN from its environment, and reads $$ as a literal dollar sign.
apiVersion: 1
datasources:
  - name: MetaFlow metrics
    uid: metaflow-prometheus
    type: prometheus
    access: proxy
    url: ${METAFLOW_URL}/prometheus
    jsonData:
      httpMethod: POST
      httpHeaderName1: Authorization
      prometheusType: Prometheus
      prometheusVersion: 3.0.0
      # The node has no alerting rules.
      manageAlerts: false
      # The scrape interval of the metrics that you send.
      timeInterval: 15s
      exemplarTraceIdDestinations:
        - name: trace_id
          datasourceUid: metaflow-tempo
        - name: row_id
          url: ${METAFLOW_URL}/trace/$${__value.raw}
          urlDisplayLabel: Open in MetaFlow
    secureJsonData:
      httpHeaderValue1: Bearer ${METAFLOW_TOKEN}

  - name: MetaFlow traces
    uid: metaflow-tempo
    type: tempo
    access: proxy
    url: ${METAFLOW_URL}/tempo
    jsonData:
      httpHeaderName1: Authorization
      serviceMap:
        datasourceUid: metaflow-prometheus
      nodeGraph:
        enabled: true
      streamingEnabled:
        search: false
        metrics: false
      # The service's logs around the span, because most traces have no ID that the application could log.
      tracesToLogsV2:
        datasourceUid: metaflow-loki
        spanStartTimeShift: -2s
        spanEndTimeShift: 2s
        tags:
          - key: service
            value: metaflow_service
        customQuery: true
        query: "{$${__tags}}"
    secureJsonData:
      httpHeaderValue1: Bearer ${METAFLOW_TOKEN}

  - name: MetaFlow logs
    uid: metaflow-loki
    type: loki
    access: proxy
    url: ${METAFLOW_URL}
    jsonData:
      httpHeaderName1: Authorization
      manageAlerts: false
      derivedFields:
        - name: Trace
          matcherType: label
          matcherRegex: trace_id
          datasourceUid: metaflow-tempo
          url: $${__value.raw}
    secureJsonData:
      httpHeaderValue1: Bearer ${METAFLOW_TOKEN}
