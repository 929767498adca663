# shellcheck shell=bash
# OpenTelemetry's auto-instrumentation for Python (gRPC) and Node.js (HTTP) delivers spans, logs and metrics.

prepare() { setup_senders; }

send() {
    use_senders
    export OTEL_EXPORTER_OTLP_METRICS_DEFAULT_HISTOGRAM_AGGREGATION=base2_exponential_bucket_histogram
    OTEL_EXPORTER_OTLP_PROTOCOL=grpc OTEL_EXPORTER_OTLP_ENDPOINT=http://127.0.0.1:$GRPC_PORT \
        OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE=delta shop otel-py "otel-py-$1" "$((28600 + $1))"
    order "$((28600 + $1))" 1 50
    close_shop
    shop otel-js "otel-js-$1" "$((28610 + $1))"
    order "$((28610 + $1))" 1 50
    close_shop
}

stored() {
    query "SELECT app_service, Count(row), Uniq(trace_id), Sum(server_error) FROM l7_flow_log
        WHERE app_service LIKE 'otel-__-$1' AND Enum(observation_point) = 's-app' GROUP BY 1 ORDER BY 1"
    query "SELECT Count(row), Uniq(body), Uniq(trace_id) FROM logs
        WHERE app_service = 'otel-py-$1' AND body LIKE 'order %' AND level = 'warn'"
    promql "histogram_count(sum(last_over_time(http_server_duration_milliseconds{job='otel-py-$1'}[1h])))"
    promql "sum(last_over_time(http_server_request_duration_seconds_count{job='otel-js-$1'}[1h]))"
}

sent() { printf '%s\n' "otel-js-$1,50,50,5" "otel-py-$1,50,50,5" 50,50,50 50 50; }

traffic() { send 0; }
actual() { stored 0; }
expected() { sent 0; }
