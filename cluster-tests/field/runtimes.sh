# shellcheck shell=bash
# TLS, links and profiles of each runtime are as docs/runtimes.md says, and no link is wrong.
#
# Each runs the same service: /work/N waits and then calls a backend, /tls calls one over TLS, and /burn
# computes. With UPDATE_GOLDEN=1, the case rewrites the table.

# shellcheck source=/dev/null
. "$FIELD/protocol_fastcgi.sh"

# Each listens on 28800 plus its index, and its backend on 28820 plus its index.
RUNTIMES=(
    "go:Go" "threads:Python with threads" "asyncio:Python with asyncio" "gevent:Python with gevent"
    "java:Java" "java_attached:Java with [its agent](java.md)"
    "node:Node.js" "node_attached:Node.js with [its agent](nodejs.md)"
    "php:PHP-FPM" "ruby:Ruby with Puma" "dotnet:.NET"
)
TLS_BACKEND=28840 NGINX=28841 REQUESTS=200
TABLE=$ROOT/docs/runtimes.md

prepare() {
    unpack_peer
    setup_packages puma python3-aiohttp python3-gevent
    conda_package dotnet=8
}

start_go() { GO111MODULE=off go build -o goshop shop.go && background ./goshop "$@"; }
start_threads() { background python3 shop.py threads "$@"; }
start_asyncio() { background python3 shop.py asyncio "$@"; }
start_gevent() { background python3 shop.py gevent "$@"; }
start_node() { background "$NODE_BIN/node" shop.js "$@"; }
start_node_attached() { cp shop.js attached.js && background "$NODE_BIN/node" attached.js "$@"; }
start_java() { javac Shop.java && start_java_class Shop "$@"; }
start_java_attached() { start_java_class AttachedShop "$@"; }
start_ruby() { background env BACKEND="$2" TLS_URL="$3" puma -q -t 5:5 -b "tcp://127.0.0.1:$1" shop.ru; }

start_java_class() {
    keytool -importcert -noprompt -alias "$1" -file server.crt -keystore trusted.p12 -storepass secret
    background java -XX:-Inline -Djavax.net.ssl.trustStore{=trusted.p12,Password=secret} "$@"
}

start_php() {
    printf '%s\n' error_log=/dev/null '[shop]' user=root "listen=127.0.0.1:$1" pm=static pm.max_children=4 \
        >php.conf
    cat >nginx.conf <<END
daemon off; user root; pid pid; events {}
http {
    access_log off; $(printf '%s_temp_path tmp; ' client_body proxy fastcgi scgi uwsgi)
    $(printf 'fastcgi_param %s %s; ' SCRIPT_FILENAME "$PWD/shop.php" BACKEND "$2" TLS_URL "$3")
    fastcgi_param REQUEST_METHOD GET;
    fastcgi_param REQUEST_URI \$request_uri;
    server { listen 127.0.0.1:$NGINX; location / { fastcgi_pass shop.test:$1; } }
}
END
    local root=$PEERS/root
    background env LD_LIBRARY_PATH="$root/usr/lib/$(uname -m)-linux-gnu" \
        "$(find {"$root",}/usr/sbin -name 'php-fpm?.*' -print -quit)" -n -F -R -y php.conf
    background nginx -p "$PWD" -c nginx.conf -e stderr
    wait_for_port "$NGINX"
}

start_dotnet() {
    conda_package dotnet=8
    local dotnet=(env DOTNET_{CLI_TELEMETRY_OPTOUT,SYSTEM_GLOBALIZATION_INVARIANT}"=1" "DOTNET_CLI_HOME=$PWD")
    dotnet+=("$CONDA_DIR/lib/dotnet/dotnet")
    "${dotnet[@]}" build Shop.csproj --output built --source "$PWD" --disable-build-servers
    background "${dotnet[@]}" built/Shop.dll "$@"
}

wait_for_probes() { until_true 90 "the probes in $1" grep -q "attached probes.*/$1" "$DEMO/log/agent"; }

# The releases from nodejs.org contain OpenSSL; conda-forge's has it as a library.
wait_for_node_probes() {
    local program
    program=$(realpath --relative-to=/ "$NODE_BIN/node")
    wait_for_probes "\\($program\\|${program%/bin/node}/lib/libssl\\)"
}

is_named_after() { curl -sf "$1/burn" && [ "$(profile_cell "$2")" = Yes ]; }

traffic() {
    local at name url
    cp -R "$FIELD/runtimes" . && cd runtimes || return
    certificate server
    background python3 "$FIELD/server.py" "$TLS_BACKEND" server.crt server.key
    for at in "${!RUNTIMES[@]}"; do
        name=${RUNTIMES[at]%%:*} url=http://shop.test:$((28800 + at))
        serve $((28820 + at))
        "start_$name" $((28800 + at)) "http://shop.test:$((28820 + at))/wait=.02/" \
            "https://shop.test:$TLS_BACKEND/$name"
        wait_for_port $((28800 + at))
        case $name in
            go) wait_for_probes goshop ;;
            node) wait_for_node_probes ;;
            java_attached) wait_for_probes libmetaflow-java ;;
            node_attached) wait_for_probes libmetaflow-nodejs ;;
            php) url=http://shop.test:$NGINX ;;
        esac
        python3 "$FIELD/users.py" "$url" "$REQUESTS" 8 0
        curl -sf -o /dev/null "$url/{tls,burn}{,,,}"
        # A JVM lists the methods that it has compiled up to a minute later.
        [ "$name" != java_attached ] || until_true 120 "the names of Java methods" is_named_after "$url" "$at"
    done
}

# Prints the two correlation IDs and the number of each request that a process has observed on a port.
correlation_ids() {
    query "SELECT syscall_trace_id_request, syscall_trace_id_response, request_resource FROM l7_flow_log
        WHERE server_port = $1 AND Enum(observation_point) = '$2' AND match(request_resource, '/[0-9]+$')" |
        sed 's#,/.*/#,#'
}

links_cell() {
    awk -F, -v all="$REQUESTS" -v name="$2" '
        NR == FNR { request["id" $1] = request["id" $2] = $3; served++; next }
        { calls++; if ($1 != 0 && ("id" $1) in request) count[request["id" $1] == $3]++ }
        END {
            printf "note: %s: %d of %d linked, %d wrongly\n", name, count[1], calls, count[0] >"/dev/stderr"
            if (served != all || calls != all) print served " requests and " calls " calls"
            else print count[0] ? "Wrong" : (count[1] >= 0.95 * all ? "Yes" : "Not reliably")
        }' <(correlation_ids $((28800 + $1)) s-p) <(correlation_ids $((28820 + $1)) c-p)
}

tls_cell() {
    query "SELECT Uniq(observation_point) FROM l7_flow_log WHERE server_port = $TLS_BACKEND
        AND request_resource = '/$1'" | sed 's/^2$/Yes/; s/^1$/No/'
}

profile_cell() {
    local pids
    pids=$(query "SELECT pid_1 FROM l7_flow_log WHERE server_port = $((28800 + $1))
        AND Enum(observation_point) = 's-p' GROUP BY 1" | paste -sd,)
    metaflow profile --since 2h --where "pid IN ($pids)" --folded 2>/dev/null |
        awk 'tolower($0) ~ /price_?basket/ { named++ } END { print NR ? (named ? "Yes" : "No") : "none" }'
}

table() {
    local at name
    printf '%s\n' '| Runtime | TLS | Links | Function names |' '|---|---|---|---|'
    for at in "${!RUNTIMES[@]}"; do
        name=${RUNTIMES[at]%%:*}
        printf '| %s | %s | %s | %s |\n' "${RUNTIMES[at]#*:}" "$(tls_cell "$name")" \
            "$(links_cell "$at" "$name")" "$(profile_cell "$at")"
    done
}

actual() {
    { table >"$DEMO/runtimes/table"; } 2>&1
    cat "$DEMO/runtimes/table"
    [ -z "${UPDATE_GOLDEN:-}" ] || sed -i -e "/^| Runtime /r $DEMO/runtimes/table" -e '/^|/d' "$TABLE"
}

# A row with any other value fails, even after an update.
expected() { grep -E '^\|-|^\| Runtime |^\|[^|]*(\| (Yes|No|Not reliably) ){3}\|$' "$TABLE"; }
