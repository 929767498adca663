# shellcheck shell=bash
# A real Prometheus gets the samples and native histograms that a node exports, with their tags.

HTTP_PORT=28654 GRPC_PORT=28655 BACK_END=127.0.0.1:28656

prepare() {
    setup_senders
    setup_prometheus || skip_case "it needs Debian's packages"
}

traffic() {
    use_senders
    : >back-end.yml
    background prometheus --config.file=back-end.yml "--web.listen-address=$BACK_END" \
        --storage.tsdb.path=back-end --web.enable-remote-write-receiver --enable-feature=native-histograms
    cat >exporting.toml <<END
data_dir = "$DEMO/exporting"
http.listen = "127.0.0.1:$HTTP_PORT"
grpc.listen = "127.0.0.1:$GRPC_PORT"
sinks.metrics = ["prometheus"]
exporters.prometheus = { protocol = "remote_write", url = "http://$BACK_END/api/v1/write" }
END
    background "$CARGO_TARGET_DIR/debug/metaflow" node --config exporting.toml
    until_true 120 "the start of the node" curl -fs -o /dev/null "$NODE_URL/health/ready"
    OTEL_SEMCONV_STABILITY_OPT_IN=http OTEL_METRIC_EXPORT_INTERVAL=1000 \
        OTEL_EXPORTER_OTLP_METRICS_DEFAULT_HISTOGRAM_AGGREGATION=base2_exponential_bucket_histogram \
        shop otel-py exported 28657
    order 28657 1 40
}

actual() {
    local query duration='http_server_request_duration_seconds{service="exported"}'
    for query in "histogram_count(sum($duration))" "histogram_fraction(0, 60, sum($duration))" \
        'sum(http_server_active_requests{service="exported"})'; do
        curl -s "$BACK_END/api/v1/query" --data-urlencode "query=$query" | grep -o '"[0-9.]*"\]' | tr -d '"]'
    done
}

expected() { printf '%s\n' 40 1 0; }
