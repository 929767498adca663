# shellcheck shell=bash
# A node without agents keeps all that it acknowledged before it was killed, and lists services from spans.

HTTP_PORT=28650 GRPC_PORT=28651
OTHERS=(skywalking opentelemetry influx sentry loki)

prepare() {
    setup_senders && setup_packages influxdb-client
    setup_prometheus || skip_case "it needs Debian's packages"
}

# of SENDER COMMAND...: runs a function of that sender's case.
of() (
    # shellcheck source=/dev/null
    . "$FIELD/sender_$1.sh"
    "${@:2}"
)

start_own_node() {
    printf 'data_dir = "%s"\nhttp.listen = "127.0.0.1:%s"\ngrpc.listen = "127.0.0.1:%s"\n' \
        "$DEMO/own-node" "$HTTP_PORT" "$GRPC_PORT" >own-node.toml
    background "$CARGO_TARGET_DIR/debug/metaflow" node --config own-node.toml
    OWN_NODE=$!
    until_true 120 "the start of the node" curl -fs -o /dev/null "127.0.0.1:$HTTP_PORT/health/ready"
}

# Prometheus and vmagent keep sending, and retry. The others do not all retry, so they run before and after.
traffic() {
    # shellcheck source=/dev/null
    . "$FIELD/sender_prometheus.sh"
    local sender
    start_own_node
    start_scrapers 1
    for sender in "${OTHERS[@]}"; do of "$sender" send 1; done
    kill -KILL -- "-$OWN_NODE"
    wait "$OWN_NODE" || true
    start_own_node
    for sender in "${OTHERS[@]}"; do of "$sender" send 2; done
    stop_scrapers 1
}

# results stored|sent
results() {
    local sender
    of prometheus "$1" 1
    for sender in "${OTHERS[@]}"; do of "$sender" "$1" 1 && of "$sender" "$1" 2; done
}

actual() {
    results stored
    local table
    for table in application.1s application.1m requests; do
        query "SELECT auto_service_1, Sum(request), Sum(server_error) FROM $table
            WHERE time > now() - 7200 AND auto_service_1 LIKE '%-py-1' GROUP BY 1 ORDER BY 1" | xargs
    done
}

expected() {
    results sent
    printf 'otel-py-1,50,5 sentry-py-1,50,0 sky-py-1,50,5\n%.0s' 1 2 3
}
