# shellcheck shell=bash
# ./dev field: runs real servers and clients with realistic message sizes, and compares MetaFlow's counts with
# what the clients sent. Sourced by ./dev; uses the process helpers in demo.sh.
#
# Each test case is a file in cluster-tests/field; see the README there.

field_usage="usage: ./dev field [NAME ...]  test cases, named after the files in cluster-tests/field"

# Servers and clients used by the test cases.
FIELD_PACKAGES=(libmariadb-java nghttp2-client python3-grpcio python3-mysqldb python3-psycopg)

# Seconds to wait for the expected results after all traffic has ended.
FIELD_TIMEOUT=40

# PIDs of the shells that generate traffic.
TRAFFIC=()

# --- shared servers ---

field_postgres() {
    POSTGRES=$(free_port 25432)
    start postgres run-postgres "$DEMO/postgres" "$POSTGRES"
}

field_mariadb() {
    MARIADB=$(free_port 23306)
    install -d -o nobody "$DEMO/mariadb"
    mariadb-install-db --no-defaults --user=nobody --datadir="$DEMO/mariadb" >"$DEMO/log/mariadb-install"
    start mariadb mariadbd --no-defaults --user=nobody --datadir="$DEMO/mariadb" --skip-grant-tables \
        --bind-address=127.0.0.1 --port="$MARIADB" --socket="$DEMO/mariadb/socket"
}

wait_for_port() {
    local port
    for port in "$@"; do
        until (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do
            alive
            sleep 0.1
        done
    done
}

# Resolves every name below `test` to 127.0.0.1, through real queries. Only this mount namespace is affected.
field_dns() {
    start dns dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file --listen-address=127.0.0.78 \
        --bind-interfaces --no-resolv --no-hosts --local=// --address=/test/127.0.0.1
    echo 'nameserver 127.0.0.78' >"$DEMO/resolver.conf"
    mount --bind "$DEMO/resolver.conf" /etc/resolv.conf
    export no_proxy='*'
    until_true 30 "the DNS server" getent hosts shop.test
}

# --- helpers for test cases ---

# certificate NAME: writes NAME.crt and NAME.key, for shop.test.
certificate() {
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shop.test -addext subjectAltName=DNS:shop.test \
        -keyout "$1.key" -out "$1.crt" 2>/dev/null
}

# query SQL: prints the query result as CSV, without the header.
query() { metaflow query -o csv "$1" | tail -n +2 | tr -d '\r"'; }

# serve PORT: runs server.py in the background until the test run ends.
serve() {
    setsid python3 "$FIELD/server.py" "$1" >"$DEMO/log/server-$1" 2>&1 </dev/null &
    echo "$!" >>"$DEMO/pids"
    until (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; do sleep 0.1; done
}

# background COMMAND...: runs a command in the background until the test run ends.
background() {
    setsid "$@" >>"$DEMO/log/kept" 2>&1 </dev/null &
    echo "$!" >>"$DEMO/pids"
}

# gateway ARGUMENT...: runs gateway.py in the background. The case's `prepare` must call `prepare_gateway`.
gateway() {
    background env PYTHONPATH="$(echo "$CACHE"/uvloop/lib/python3*/site-packages)" \
        python3 "$FIELD/gateway.py" "$@"
}

prepare_gateway() {
    setup_packages python3-aiohttp python3-fastapi python3-httpx python3-uvicorn
    cmp -s "$FIELD/uvloop.txt" "$CACHE/uvloop/installed.txt" && return
    logged "fetch uvloop" pip_install "$CACHE/uvloop" "$FIELD/uvloop.txt"
    cp "$FIELD/uvloop.txt" "$CACHE/uvloop/installed.txt"
}

# work_for_pool PORT: sends 50 requests for /work/N to a server with four workers, first four at a time, then
# eight. The first request lets the agent detect the pool.
work_for_pool() {
    wait_for_port "$1"
    curl -s -o /dev/null "shop.test:$1/work/0"
    until_true 30 "the first request" is_seen "$1"
    seq 1 24 | xargs -P4 -I{} curl -s -o /dev/null "shop.test:$1/work/{}"
    seq 25 49 | xargs -P8 -I{} curl -s -o /dev/null "shop.test:$1/work/{}"
}

is_seen() {
    [[ "$(query "SELECT Sum(request) FROM application.1s WHERE server_port = $1")" == [1-9]* ]]
}

# wait_for_tls_probes PORT: requests /first until both curl and the server report the plaintext.
wait_for_tls_probes() { until_true 90 "the TLS probes" is_probed "$1"; }

is_probed() {
    curl -sk --http1.1 -o /dev/null "https://shop.test:$1/first"
    [ "$(query "SELECT Uniq(observation_point) FROM l7_flow_log WHERE server_port = $1
        AND endpoint = '/first'")" = 2 ]
}

# links PORT [COUNT]: each request for /.../N on this port should have /work/N as its parent. Counts the
# traces with the right parent, with none, and with a wrong one, among 50 or COUNT. Wrong links that the trace
# marks as heuristic are counted in a line of their own, "wrong,COUNT,heuristic".
links() {
    local id path trace works
    query "SELECT _id, request_resource FROM l7_flow_log WHERE server_port = $1
        AND Enum(observation_point) = 's-p' LIMIT ${2:-50}" |
        while IFS=, read -r id path; do
            trace=$(metaflow trace "$id" -o csv | tr -d '"')
            works=$(grep -o '/work/[0-9]*' <<<"$trace" | sort -u | xargs)
            case $works in
                "/work/${path##*/}") echo right ;;
                "") echo alone ;;
                *) grep -q "$path,.*,event_loop," <<<"$trace" && echo wrong heuristic || echo wrong ;;
            esac
        done | sort | uniq -c | awk '{ print $2 "," $1 ($3 ? "," $3 : "") }'
}

# mostly_linked PORT [COUNT]: prints "linked" if 90 % of the requests have the right parent and none a wrong
# one, and otherwise the counts.
mostly_linked() {
    links "$@" | awk -F, -v all="${2:-50}" '{ count[$1] = $2; counts = counts " " $0 }
        END { print (count["right"] >= 0.9 * all && !count["wrong"] ? "linked" : counts) }'
}

# --- test runner ---

field_stop() {
    local pid
    # Stop these first, so that they cannot start more processes.
    kill "${TRAFFIC[@]}" 2>/dev/null || true
    while read -r pid; do kill -- "-$pid" 2>/dev/null || true; done <"$DEMO/pids"
    demo_stop
}

# `[ebpf]` is last, so that AGENT_SETTINGS can add to it.
field_agent_settings() {
    printf '%s\n' '[logs]' "syslog = ['127.0.0.1:$SYSLOG']" '[ebpf]' 'java_agent = ["AttachedShop"]' \
        'nodejs_agent = ["attached.js"]' "${AGENT_SETTINGS:-}"
}

field_start() {
    build_quickly
    PATH=$DEBIAN_PATH:$PATH
    DEMO=$(mktemp -d "${TMPDIR:-/tmp}/metaflow-field.XXXXXX")
    # PostgreSQL and MariaDB run as nobody, who cannot access the cache directory.
    chmod 755 "$DEMO"
    mkdir -p "$DEMO/log"
    : >"$DEMO/pids"
    trap field_stop EXIT
    trap 'exit 143' INT TERM HUP
    field_dns
    field_postgres
    field_mariadb
    start_node
    SYSLOG=$(free_port 25514)
    AGENT_SETTINGS=$(field_agent_settings) start_agent
    wait_for_port "$POSTGRES" "$MARIADB"
    # Wait until the agent captures a request before starting the test traffic.
    serve 28000
    local started=$SECONDS
    until is_seen 28000; do
        alive
        ((SECONDS - started < 60)) || demo_fail "no request was seen within 60 s" agent
        curl -s -o /dev/null shop.test:28000/
        sleep 0.5
    done
}

# check_case NAME: compares actual and expected output, saving both under that name.
check_case() (
    # shellcheck source=/dev/null
    . "$FIELD/$1.sh"
    { actual | tee "$DEMO/results/$1.stdout"; } 2>&1 | sed '/^note: /d' >"$DEMO/results/$1" || true
    expected >"$DEMO/results/$1.expected"
    diff "$DEMO/results/$1.expected" "$DEMO/results/$1" >"$DEMO/results/$1.diff"
)

# print_notes NAME: prints the lines of a case's output that are not compared.
print_notes() { sed -n 's/^note: /    /p' "$DEMO/results/$1.stdout"; }

# skip_case REASON: for a case's `prepare`.
skip_case() { skip "$CASE" "$1" && exit 77; }

# prepare_case NAME: lets a case install what it needs. Fails if the case is skipped.
prepare_case() {
    # shellcheck source=/dev/null
    (CASE=$1 && prepare() { :; } && . "$FIELD/$1.sh" && prepare) && return
    [ $? = 77 ] || exit 1
    return 1
}

cmd_field() {
    local name names=("$@") remaining=() ended failed
    FIELD=$ROOT/cluster-tests/field
    [ $# != 0 ] || mapfile -t names < <(cd "$FIELD" && printf '%s\n' *.sh | sed 's/\.sh$//')
    for name in "${names[@]}"; do
        [ -r "$FIELD/$name.sh" ] || fail "unknown test case '$name'" "$field_usage"
    done
    can_run_as_root field || return 0
    if [ -z "${FIELD_HAS_NAMESPACE:-}" ]; then
        FIELD_HAS_NAMESPACE=1 unshare --mount "$ROOT/dev" field "$@" || exit
        return
    fi
    setup_build "${FIELD_PACKAGES[@]}"
    setup_test_programs
    for name in "${!names[@]}"; do prepare_case "${names[name]}" || unset 'names[name]'; done
    names=("${names[@]}")
    field_start
    mkdir "$DEMO/results"
    for name in "${names[@]}"; do
        (
            # shellcheck source=/dev/null
            . "$FIELD/$name.sh"
            cd "$DEMO" && traffic
        ) >"$DEMO/log/traffic-$name" 2>&1 &
        TRAFFIC+=("$!")
        # Run two at a time, because CPU contention would distort latencies.
        if ((${#TRAFFIC[@]} % 2 == 0)); then wait "${TRAFFIC[-2]}" || true; fi
    done
    for name in "${!names[@]}"; do
        wait "${TRAFFIC[name]}" || cat "$DEMO/log/traffic-${names[name]}"
    done
    ended=$SECONDS
    remaining=("${names[@]}")
    while :; do
        failed=()
        for name in "${remaining[@]}"; do
            if check_case "$name"; then say "passed: $name" && print_notes "$name"; else failed+=("$name"); fi
        done
        remaining=("${failed[@]}")
        if ((${#remaining[@]} == 0 || SECONDS - ended > FIELD_TIMEOUT)); then break; fi
        sleep 2
    done
    for name in "${remaining[@]}"; do
        say "failed: $name: $(sed -n '2s/^# //p' "$FIELD/$name.sh")"
        cat "$DEMO/results/$name.diff"
        print_notes "$name"
    done
    if ((${#remaining[@]})); then
        grep -E 'WARN|ERROR' "$DEMO/log/agent" | tail -n 20 || true
        metaflow doctor --problems || true
        fail "${#remaining[@]} of ${#names[@]} cases" "< is expected, > is actual"
    fi
    say "all ${#names[@]} cases passed"
}
