# shellcheck shell=bash
# Installs and runs third-party senders for the field tests. Sourced by ./dev.

SENDERS=$CACHE/senders
SENDER_SOURCES=$ROOT/cluster-tests/field/senders

install_senders() {
    rm -rf "$SENDERS/installed"
    mkdir -p "$SENDERS"
    cp "$SENDER_SOURCES"/package{,-lock}.json "$SENDERS"
    /usr/bin/python3 -m venv --clear "$SENDERS/py" &&
        "$SENDERS/py/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps \
            -r "$SENDER_SOURCES/requirements.txt" &&
        PATH=$NODE_BIN:$PATH npm --prefix "$SENDERS" ci --ignore-scripts &&
        senders_version >"$SENDERS/installed"
}

senders_version() { cat "$SENDER_SOURCES"/{requirements.txt,package-lock.json} | sha256sum; }

# Installs the pinned Python and Node.js senders.
setup_senders() {
    setup_node
    [ "$(senders_version)" = "$(cat "$SENDERS/installed" 2>/dev/null)" ] ||
        logged "fetch the Python and Node.js senders" install_senders
}

# install_prometheus MIRROR: unpacks Prometheus 3 and VictoriaMetrics, which only Debian unstable has. It
# keeps only their latest versions, so they cannot be pinned. The system's package lists are not changed.
install_prometheus() {
    local dir=$SENDERS/apt package
    local options=(-o "Dir::Etc::SourceList=$dir/sources.list" -o Dir::Etc::SourceParts=/dev/null
        -o "Dir::State::Lists=$dir/lists" -o "Dir::Cache=$dir" -o Acquire::Languages=none)
    rm -rf "$dir"
    mkdir -p "$dir/lists/partial"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $1 unstable main" \
        >"$dir/sources.list"
    apt-get "${options[@]}" update || return 1
    (cd "$dir" && apt-get "${options[@]}" download prometheus victoria-metrics) || return 1
    for package in "$dir"/*.deb; do dpkg -x "$package" "$dir/root" || return 1; done
    mv "$dir/root/usr/bin" "$SENDERS/bin"
    rm -rf "$dir"
}

# Fails if this system has no Debian mirror to fetch from.
setup_prometheus() {
    [ ! -x "$SENDERS/bin/prometheus" ] || return 0
    local mirror
    mirror=$(sed -n 's/^\(URIs:\|deb\) .*\(http[^ ]*\/debian\)\/\?\( .*\)\?$/\2/p' /etc/apt/sources.list \
        /etc/apt/sources.list.d/debian.sources 2>/dev/null | head -n1 || true)
    [ -n "$mirror" ] && logged "fetch Prometheus and vmagent" install_prometheus "$mirror"
}

# --- helpers for test cases ---

# Puts the senders on the PATH, and points them at the node on HTTP_PORT and GRPC_PORT.
use_senders() {
    export PATH=$SENDERS/py/bin:$SENDERS/bin:$NODE_BIN:$PATH NODE_PATH=$SENDERS/node_modules
    export NODE_URL=http://127.0.0.1:$HTTP_PORT
    export OTEL_EXPORTER_OTLP_ENDPOINT=$NODE_URL OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf
    export OTEL_EXPERIMENTAL_RESOURCE_DETECTORS=process,host OTEL_NODE_RESOURCE_DETECTORS=env,host,process
    export SW_AGENT_COLLECTOR_BACKEND_SERVICES=127.0.0.1:$GRPC_PORT
}

# shop TRACER SERVICE PORT [URL]: starts the example application under a tracer, and sets SHOP to its PID. It
# runs as SERVICE.py or SERVICE.js, which is its process name.
shop() {
    local program=$DEMO/$2.${1##*-} run
    cp "$SENDER_SOURCES/shop.${1##*-}" "$program"
    case $1 in
        otel-py) run=(opentelemetry-instrument python) ;;
        otel-js) run=(node -r @opentelemetry/auto-instrumentations-node/register) ;;
        sky-py) run=(sw-python run python) ;;
        sky-js) run=(node -r "$SENDER_SOURCES/skywalking.js") ;;
    esac
    background env "OTEL_SERVICE_NAME=$2" "SW_AGENT_NAME=$2" "${run[@]}" "$program" "${@:3}"
    SHOP=$!
    until_true 120 "the start of $2" is_listening "$3"
}

is_listening() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# order PORT FIRST LAST: requests /order/N for each number. Every tenth one fails.
order() { seq "$2" "$3" | xargs -P4 -I{} curl -s -o /dev/null "127.0.0.1:$1/order/{}"; }

# Ends the last application, which makes its tracer send what is left.
close_shop() { kill "$SHOP" && { wait "$SHOP" || true; }; }

# Succeeds if the query returns a row.
has_rows() { [ -n "$(query "$1")" ]; }

# proxy PORT UPSTREAM_PORT [DIRECTIVES]: starts an nginx, which logs to access-PORT.log.
proxy() {
    cat >"$DEMO/proxy-$1.conf" <<END
daemon off; worker_processes 1; pid $DEMO/proxy-$1.pid; error_log $DEMO/log/proxy-$1; user root;
events {}
http {
    $(nginx_temp_paths "$DEMO/nginx-temp")
    log_format short '\$request_id \$request_uri \$status';
    access_log $DEMO/access-$1.log short;
    limit_req_zone \$server_port zone=slow:32k rate=1r/s;
    server {
        listen 127.0.0.1:$1;
        location / { proxy_pass http://127.0.0.1:$2; proxy_set_header X-Request-ID \$request_id; ${3:-} }
    }
}
END
    background nginx -c "$DEMO/proxy-$1.conf" -e "$DEMO/log/proxy-$1"
    until_true 30 "the start of nginx" is_listening "$1"
}

# warm_up PORT SERVICE: sends requests until both the agent and the tracer's spans name the process.
warm_up() { until_true 120 "the tags of $2" is_tagged "$@"; }

is_tagged() {
    curl -s -o /dev/null "127.0.0.1:$1/ready"
    has_rows "SELECT pid_1 FROM l7_flow_log WHERE app_service = '$2' AND pid_1 > 0 LIMIT 1"
}

# trace_id SERVICE PATH: the trace ID of the server span that a service reported for a path.
trace_id() {
    query "SELECT trace_id FROM l7_flow_log WHERE app_service = '$1' AND Enum(observation_point) = 's-app'
        AND request_resource LIKE '%$2'"
}

# promql QUERY: prints each series of an instant query as its label values and its value.
promql() {
    curl -s "127.0.0.1:$HTTP_PORT/prometheus/api/v1/query" --data-urlencode "query=$1" | python3 -c '
import json, sys
response = json.load(sys.stdin)
for it in response.get("data", {}).get("result", []): print(*it["metric"].values(), it["value"][1], sep=",")
print(response.get("error", ""), end="")' | sort
}

# documented HEADING: prints the first code block below a heading of docs/correlations.md.
documented() {
    awk -v heading="## $1" '$0 == heading { found = 1 } found && /^```/ { if (inside++) exit; next } inside' \
        "$ROOT/docs/correlations.md"
}
