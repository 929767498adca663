# shellcheck shell=bash
# ./dev demo: runs a node, an agent and the shop in demo on loopback, and shows what the agent
# observes. Sourced by ./dev. Each child leads its own process group and is stopped by its ID. Data, sockets
# and logs go to temporary directories that are deleted on exit.

INCIDENTS=(lock bad-instance cpu crash oom packet-loss bad-deployment)
demo_usage="usage: ./dev demo [--once] [--seconds N] [--incident NAME]
       ./dev demo --fleet [small | reference | tiny]
  --incident  switches on one of: ${INCIDENTS[*]} none
  --fleet     generates the traffic of 500, 5,000 or 50 pods instead of running the shop"

SHOP_PYTHON=$CACHE/shop
PROGRAMS=$CARGO_TARGET_DIR/debug
# Names the current incident. A running demo holds a lock on it.
INCIDENT_FILE=$CACHE/incident
HEALTHY_SECONDS=120

# Protocols in the demo traffic. With --once, the demo succeeds when each has a named service with requests.
DEMO_EXPECTED=(HTTP Redis PostgreSQL)
DEMO_NAMES=()
DEMO_PIDS=()

# Prints the first unused port at or above $1.
free_port() {
    local port=$1
    while (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do port=$((port + 1)); done
    echo "$port"
}

# start NAME COMMAND...: runs a command in the background, in a new session so that Ctrl-C only reaches this
# script.
start() {
    local name=$1
    shift
    setsid "$@" >"$DEMO/log/$name" 2>&1 </dev/null &
    DEMO_NAMES+=("$name")
    DEMO_PIDS+=("$!")
}

start_as_root() {
    if is_root; then
        start "$@"
        return
    fi
    local owner=$BASHPID pid
    require_root "to run the $1"
    : >"$DEMO/log/$1"
    pid=$(sudo /usr/bin/python3 "$ROOT/tools/detach.py" "$owner" "$DEMO/log/$1" "${@:2}" </dev/null)
    DEMO_NAMES+=("$1")
    DEMO_PIDS+=("$pid")
}

# In a container, an orphan may remain a zombie after it has exited.
is_running() {
    local stat
    { read -r stat <"/proc/$1/stat"; } 2>/dev/null && [[ ${stat##*) } != Z* ]]
}

demo_kill() { kill "$@" 2>/dev/null || true; }

# Stops the children in reverse order: the agent flushes to the node, then the node flushes to ClickHouse.
demo_stop() {
    trap '' INT TERM
    trap - EXIT ERR
    local at pid tries
    for ((at = ${#DEMO_PIDS[@]} - 1; at >= 0; at--)); do
        pid=${DEMO_PIDS[at]}
        demo_kill -TERM "$pid"
        for ((tries = 0; tries < 150; tries++)); do
            is_running "$pid" || break
            sleep 0.1
        done
        demo_kill -KILL -- "-$pid"
        wait "$pid" 2>/dev/null || true
    done
    # Under sudo, the agent's files are owned by root.
    local directories=("$DEMO" ${SHOP_DIR:+"$SHOP_DIR"})
    rm -rf "${directories[@]}" 2>/dev/null || as_root rm -rf --one-file-system "${directories[@]}"
}

# demo_fail WHAT NAME: fails after printing the tail of that child's log.
demo_fail() {
    printf '\n--- last lines of %s:\n' "$2" >&2
    tail -n 20 "$DEMO/log/$2" >&2
    fail "$1" "see the output above; ./dev demo leaves no files behind, so copy what you need"
}

alive() {
    local at
    for at in "${!DEMO_PIDS[@]}"; do
        is_running "${DEMO_PIDS[at]}" || demo_fail "${DEMO_NAMES[at]} exited early" "${DEMO_NAMES[at]}"
    done
}

# --- the shop ---

# The versions are those that the field tests use.
install_shop() {
    /usr/bin/python3 -m venv --clear --without-pip --system-site-packages "$SHOP_PYTHON" &&
        pip_into "$SHOP_PYTHON" --constraint "$SENDER_SOURCES/requirements.txt" flask opentelemetry-distro \
            opentelemetry-exporter-otlp-proto-http opentelemetry-instrumentation-{flask,logging,requests} &&
        cp "$SENDER_SOURCES/requirements.txt" "$SHOP_PYTHON/installed.txt"
}

setup_demo() {
    setup_build "${DEMO_PACKAGES[@]}"
    setup_servers "${DEMO_SERVERS[@]}"
    setup_node
    cmp -s "$SENDER_SOURCES/requirements.txt" "$SHOP_PYTHON/installed.txt" ||
        logged "fetch the shop's Python packages" install_shop
}

# set_incident NAME: the running shop applies it within a second.
set_incident() { echo "$1" >"$INCIDENT_FILE"; }

start_demo_shop() {
    start_as_root shop unshare --mount env "PATH=$SHOP_PYTHON/bin:$NODE_BIN:$PATH" \
        python3 "$ROOT/demo/supervisor.py" "$SHOP_DIR" "http://127.0.0.1:$HTTP_PORT" "$INCIDENT_FILE"
    until grep -qs '^ready: ' "$DEMO/log/shop"; do
        alive
        sleep 0.2
    done
    say "shop: $(grep '^ready: ' "$DEMO/log/shop"), 10 requests/s"
}

# Prints the agent's settings for the shop's log files. checkout sends its own logs.
shop_log_rules() {
    local name
    for name in nginx catalog cart payments stock-sync postgres; do
        printf '[[logs.files]]\npath = "%s"\nservice = "%s"\n' "$SHOP_DIR/log/$name.log" "$name"
        [ "$name" = nginx ] || echo "record_start = ['^\[?\d{4}[-/]']"
    done
}

# --- node and agent ---

start_node() {
    HTTP_PORT=$(free_port 20416)
    GRPC_PORT=$(free_port 20035)
    [ "$HTTP_PORT" = 20416 ] || say "port 20416 is in use: the HTTP API is on $HTTP_PORT"
    [ "$GRPC_PORT" = 20035 ] || say "port 20035 is in use: gRPC is on $GRPC_PORT"
    cat >"$DEMO/node.toml" <<END
data_dir = "$DEMO/node"

[http]
listen = "127.0.0.1:$HTTP_PORT"

[grpc]
listen = "127.0.0.1:$GRPC_PORT"
END
    start node "$PROGRAMS/metaflow" node --config "$DEMO/node.toml"
    local started=$SECONDS
    until curl -fs -o /dev/null "http://127.0.0.1:$HTTP_PORT/health/ready"; do
        alive
        ((SECONDS - started < 60)) || demo_fail "the node was not ready within 60 s" node
        sleep 0.1
    done
    say "node: ready, HTTP API on http://127.0.0.1:$HTTP_PORT"
}

# AGENT_SETTINGS holds further sections for agent.toml.
start_agent() {
    cat >"$DEMO/agent.toml" <<END
data_dir = "$DEMO/agent"
servers = ["127.0.0.1:$GRPC_PORT"]

[capture]
# The demo node's HTTP API; its gRPC port is excluded automatically.
excluded_ports = [$HTTP_PORT]

${AGENT_SETTINGS:-}
END
    start_as_root agent "$PROGRAMS/metaflow-agent" --config "$DEMO/agent.toml"
    say "agent: started"
}

print_query_hints() {
    local url=http://127.0.0.1:$HTTP_PORT sql
    sql="SELECT auto_service_1, Sum(request) AS requests, Avg(rrt) FROM application
      WHERE time > now() - 300 GROUP BY auto_service_1 ORDER BY requests DESC"
    cat <<END
Open $url in a browser, or query from another terminal:

  $PROGRAMS/metaflow query --url $url "$sql"
  curl -d db=flow_metrics --data-urlencode "sql=$sql" $url/v1/query/

END
}

# Refreshes the table in place below the query hints, for $1 seconds (0: until Ctrl-C).
show_refreshed() {
    local end=$((SECONDS + $1)) how
    how=$(print_query_hints)
    if [ -t 1 ]; then printf '\033[2J'; else printf '%s\n' "$how"; fi
    while (($1 == 0 || SECONDS < end)); do
        alive
        # An empty table is not an error.
        metaflow top --since 10s --once >"$DEMO/table" 2>&1 || true
        if [ -t 1 ]; then
            printf '\033[H%s\n\n%s\n\n(Ctrl-C stops the demo)\033[J\n' \
                "$how" "$(sed 's/$/\x1b[K/' "$DEMO/table")"
        else
            printf '\n%s\n' "$(cat "$DEMO/table")"
        fi
        # As in `metaflow top`: each refresh runs several statements, and makes the node insert its rows.
        sleep 5
    done
}

# Polls until every demo protocol has a named service (not a bare address) with requests.
show_once() {
    local started=$SECONDS protocol missing
    while :; do
        alive
        missing=""
        metaflow top --since 10s --once >"$DEMO/table" 2>"$DEMO/log/ctl" ||
            missing=" a response from the node"
        for protocol in "${DEMO_EXPECTED[@]}"; do
            grep -qE "^[A-Za-z].* +$protocol +[0-9.]*[1-9]" "$DEMO/table" || missing+=" $protocol"
        done
        [ -n "$missing" ] || break
        if ((SECONDS - started >= 60)); then
            cat "$DEMO/table"
            tail -n 15 "$DEMO/log/agent" "$DEMO/log/node" "$DEMO/log/ctl" >&2
            fail "after 60 s the table still lacks:$missing" "see the logs above"
        fi
        sleep 0.5
    done
    cat "$DEMO/table"
}

metaflow() { "$PROGRAMS/metaflow" "$@" --url "${TRIAL_URL:-http://127.0.0.1:$HTTP_PORT}"; }

# Creates the demo's directory. Everything started afterwards is stopped when this shell exits.
demo_directory() {
    DEMO=$(mktemp -d "$CACHE/demo.XXXXXX")
    mkdir -p "$DEMO/log"
    trap demo_stop EXIT
    trap 'echo; say "stopping"; exit 130' INT
    trap 'exit 143' TERM HUP
}

demo_open() {
    build_quickly
    demo_directory
}

is_demo_running() { [ -e "$INCIDENT_FILE" ] && ! flock -n "$INCIDENT_FILE" true; }

# Starts the node, the agent and the shop.
demo_start() {
    check_runtime_platform
    require_root "to install system packages (./dev setup --list), and to run the agent and the shop"
    setup_demo
    demo_open
    exec {INCIDENT_LOCK}>>"$INCIDENT_FILE"
    flock -n "$INCIDENT_LOCK" || fail "another demo is running" "stop it first"
    set_incident none
    # PostgreSQL's account cannot access the cache directory.
    SHOP_DIR=$(mktemp -d "${TMPDIR:-/tmp}/metaflow-shop.XXXXXX")
    install -d -m 755 "$SHOP_DIR" "$SHOP_DIR/log"
    start_node
    AGENT_SETTINGS=$(shop_log_rules) start_agent
    start_demo_shop
}

# Diagnosis compares each service with its past, so the shop runs without the incident at first.
start_incident_later() {
    say "the incident $1 starts in $HEALTHY_SECONDS s"
    # shellcheck disable=SC2016 # expanded by the child
    start incident bash -c 'sleep "$0"; echo "$1" >"$2"; sleep infinity' \
        "$HEALTHY_SECONDS" "$1" "$INCIDENT_FILE"
}

# The example starts its own store and node, and stops them and deletes their data on Ctrl-C.
demo_fleet() {
    build_quickly
    (cd "$ROOT" && cargo build --locked --workspace --example fleet_speed) ||
        fail "the build" "see the compiler output above"
    TMPDIR=$CACHE exec "$PROGRAMS/examples/fleet_speed" --serve "$@"
}

cmd_demo() {
    if [ "${1:-}" = --fleet ]; then demo_fleet "${@:2}"; fi
    local once=0 seconds=0 incident=""
    while [ $# -gt 0 ]; do
        case $1 in
            --once) once=1 ;;
            --seconds) shift; seconds=${1:-} ;;
            --incident)
                shift
                incident=${1:-}
                [[ " ${INCIDENTS[*]} none " == *" $incident "* && $incident =~ ^[a-z-]+$ ]] ||
                    fail "unknown incident '$incident'" "$demo_usage"
                ;;
            *) fail "unknown option $1" "$demo_usage" ;;
        esac
        shift
    done
    [[ "$seconds" =~ ^[0-9]+$ ]] || fail "--seconds requires a number" "$demo_usage"
    if [ -n "$incident" ] && is_demo_running; then
        set_incident "$incident"
        say "the running demo now has the incident: $incident"
        return
    fi
    demo_start
    [ "${incident:-none}" = none ] || start_incident_later "$incident"
    if [ $once = 1 ]; then
        print_query_hints
        show_once
        ! grep -m3 '" 500 ' "$SHOP_DIR/log/nginx.log" || fail "the shop returns errors without an incident"
    else
        trap 'echo; say "stopping"; exit 0' INT
        show_refreshed "$seconds"
    fi
    say "stopping"
}
