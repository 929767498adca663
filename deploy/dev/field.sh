# shellcheck shell=bash
# ./dev field: real servers and clients with messages of real sizes. What MetaFlow counted is compared with
# what the clients did. Read by ./dev; uses the functions of demo.sh to start and stop programs.
#
# A case is a file in cluster-tests/field: see the README there.

field_usage="usage: ./dev field [NAME ...]  names of cases, which are files in cluster-tests/field"

# Servers and clients of the cases.
FIELD_PACKAGES=(libmariadb-java nghttp2-client python3-grpcio python3-mysqldb python3-psycopg)

# How long an answer may take to become right, in seconds after the traffic of all cases has ended.
FIELD_SECONDS_MAX=40

# The shells that run the traffic.
TRAFFIC=()

# --- servers that cases share ---

# The user postgres owns the data, because PostgreSQL refuses to run as root.
field_postgres() {
    local programs
    programs=$(find /usr/lib/postgresql -maxdepth 2 -name bin | sort -V | tail -n1)
    POSTGRES=$(free_port 25432)
    install -d -o postgres "$DEMO/postgres"
    (cd / && setpriv --reuid=postgres --regid=postgres --clear-groups \
        "$programs/initdb" --auth=trust --no-sync -U postgres -D "$DEMO/postgres") >"$DEMO/log/initdb"
    start postgres setpriv --reuid=postgres --regid=postgres --clear-groups \
        "$programs/postgres" -D "$DEMO/postgres" -p "$POSTGRES" -c listen_addresses=127.0.0.1 \
        -c unix_socket_directories= -c fsync=off
}

field_mariadb() {
    MARIADB=$(free_port 23306)
    install -d -o mysql "$DEMO/mariadb"
    mariadb-install-db --no-defaults --user=mysql --datadir="$DEMO/mariadb" >"$DEMO/log/mariadb-install"
    start mariadb mariadbd --no-defaults --user=mysql --datadir="$DEMO/mariadb" --skip-grant-tables \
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

# --- what cases use ---

# ask SQL: the answer as lines of comma-separated values, without the head.
ask() { metaflow_ctl query -o csv "$1" | tail -n +2 | tr -d '\r"'; }

# serve PORT: the HTTP server of server.py, in the background until the run ends.
serve() {
    setsid python3 "$FIELD/server.py" "$1" >"$DEMO/log/server-$1" 2>&1 </dev/null &
    echo "$!" >>"$DEMO/pids"
    until (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; do sleep 0.1; done
}

# keep COMMAND...: runs it in the background until the run ends.
keep() {
    setsid "$@" >>"$DEMO/log/kept" 2>&1 </dev/null &
    echo "$!" >>"$DEMO/pids"
}

# work_for_pool PORT: 50 requests for /work/N to a server with four workers, first four at a time, then more.
# The first request shows the agent that there is a pool.
work_for_pool() {
    wait_for_port "$1"
    curl -s -o /dev/null "127.0.0.1:$1/work/0"
    until_true 30 "the first request" is_seen "$1"
    seq 1 24 | xargs -P4 -I{} curl -s -o /dev/null "127.0.0.1:$1/work/{}"
    seq 25 49 | xargs -P8 -I{} curl -s -o /dev/null "127.0.0.1:$1/work/{}"
}

is_seen() {
    [[ "$(ask "SELECT Sum(request) FROM application.1s WHERE server_port = $1")" == [1-9]* ]]
}

# links PORT: requests to /.../N on this port were caused by requests for /work/N. Counts the traces in which
# that is so, those that have no cause, and those with a wrong one.
links() {
    local id path works
    ask "SELECT _id, request_resource FROM l7_flow_log WHERE server_port = $1
        AND Enum(observation_point) = 's-p' LIMIT 50" |
        while IFS=, read -r id path; do
            works=$(metaflow_ctl trace "$id" -o csv | grep -o '/work/[0-9]*' | sort -u | xargs)
            case $works in
                "/work/${path##*/}") echo right ;;
                "") echo alone ;;
                *) echo wrong ;;
            esac
        done | sort | uniq -c | awk '{ print $2 "," $1 }'
}

# --- the run ---

field_stop() {
    local pid
    # First, so that they start nothing more.
    kill "${TRAFFIC[@]}" 2>/dev/null || true
    while read -r pid; do kill -- "-$pid" 2>/dev/null || true; done <"$DEMO/pids"
    demo_stop
}

field_start() {
    build_quickly
    # Debian's Python has the clients.
    PATH=/usr/bin:$PATH
    DEMO=$(mktemp -d "${TMPDIR:-/tmp}/metaflow-field.XXXXXX")
    # PostgreSQL and MariaDB run as users of their own, who may not look into the cache folder.
    chmod 755 "$DEMO"
    mkdir -p "$DEMO/log"
    : >"$DEMO/pids"
    trap field_stop EXIT
    trap 'exit 143' INT TERM HUP
    field_postgres
    field_mariadb
    start_node
    start_agent
    wait_for_port "$POSTGRES" "$MARIADB"
    # The traffic of the cases begins once a request was seen.
    serve 28000
    local started=$SECONDS
    until is_seen 28000; do
        alive
        ((SECONDS - started < 60)) || demo_fail "no request was seen within 60 s" agent
        curl -s -o /dev/null 127.0.0.1:28000/
        sleep 0.5
    done
}

# judge NAME: whether the answer is right. Notes both answers in files of that name.
judge() (
    # shellcheck source=/dev/null
    . "$FIELD/$1.sh"
    answer 2>&1 | sed '/^note: /d' >"$DEMO/answers/$1" || true
    right >"$DEMO/answers/$1.right"
    diff "$DEMO/answers/$1.right" "$DEMO/answers/$1" >"$DEMO/answers/$1.diff"
)

verb_field() {
    local name names=("$@") open=() ended wrong
    FIELD=$ROOT/cluster-tests/field
    [ $# != 0 ] || mapfile -t names < <(cd "$FIELD" && printf '%s\n' *.sh | sed 's/\.sh$//')
    for name in "${names[@]}"; do
        [ -r "$FIELD/$name.sh" ] || fail "there is no case '$name'" "$field_usage"
    done
    setup_to_run
    setup_packages "${PEER_PACKAGES[@]}" "${TRACES_PACKAGES[@]}" "${FIELD_PACKAGES[@]}"
    field_start
    mkdir "$DEMO/answers"
    for name in "${names[@]}"; do
        (
            # shellcheck source=/dev/null
            . "$FIELD/$name.sh"
            cd "$DEMO" && traffic
        ) >"$DEMO/log/traffic-$name" 2>&1 &
        TRAFFIC+=("$!")
        # Two at a time: programs that wait for the processor show other delays than they have.
        if ((${#TRAFFIC[@]} % 2 == 0)); then wait "${TRAFFIC[-2]}" || true; fi
    done
    for name in "${!names[@]}"; do
        wait "${TRAFFIC[name]}" || cat "$DEMO/log/traffic-${names[name]}"
    done
    ended=$SECONDS
    open=("${names[@]}")
    while :; do
        wrong=()
        for name in "${open[@]}"; do
            if judge "$name"; then say "right: $name"; else wrong+=("$name"); fi
        done
        open=("${wrong[@]}")
        if ((${#open[@]} == 0 || SECONDS - ended > FIELD_SECONDS_MAX)); then break; fi
        sleep 2
    done
    for name in "${open[@]}"; do
        say "wrong: $name: $(sed -n '2s/^# //p' "$FIELD/$name.sh")"
        cat "$DEMO/answers/$name.diff"
    done
    ((${#open[@]} == 0)) || fail "${#open[@]} of ${#names[@]} cases" "< is right, > is what MetaFlow says"
    say "all ${#names[@]} cases are right"
}
