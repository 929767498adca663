# shellcheck shell=bash
# ./dev grafana: builds the Grafana plugin, and tests it and the dashboards against a node. Sourced by
# ./dev. The plugin has its own npm packages, which no other subcommand installs.

GRAFANA_PLUGIN=metaflow-datasource

build_grafana_plugin() {
    local dir=$CARGO_TARGET_DIR/grafana
    rm -rf "$dir"
    in_npm_package ui/grafana tsc || fail "the plugin's types" "see the output above"
    in_npm_package ui/grafana node build.js "$dir/$GRAFANA_PLUGIN"
    (cd "$dir" && python3 -m zipfile --create "$GRAFANA_PLUGIN.zip" "$GRAFANA_PLUGIN")
    say "plugin: $dir/$GRAFANA_PLUGIN.zip"
}

# One nginx runs both a front end and the back end that it proxies to, so that a service has a caller.
traffic_http() {
    local front back user=""
    front=$(free_port 18080)
    back=$(free_port $((front + 1)))
    [ "$(id -u)" != 0 ] || user="user root;"
    mkdir -p "$DEMO/nginx"
    cat >"$DEMO/nginx/nginx.conf" <<END
daemon off; worker_processes 1; pid $DEMO/nginx/pid; error_log $DEMO/log/nginx-error; $user
events { worker_connections 64; }
http {
    access_log off;
    $(nginx_temp_paths "$DEMO/nginx/temp")
    server {
        listen 127.0.0.1:$front;
        location /orders { proxy_pass http://127.0.0.1:$back; }
        location /missing { return 404 "no such page\n"; }
        location /broken { return 500 "out of order\n"; }
        location / { return 200 "welcome\n"; }
    }
    server { listen 127.0.0.1:$back; location / { return 200 "42 orders\n"; } }
}
END
    # Sends 30 requests per second, with a new connection every two seconds.
    local number path
    for ((number = 0; number < 60; number++)); do
        case $((number % 20)) in
            7) path=missing ;;
            13) path=broken ;;
            1 | 4 | 9 | 15) path=orders/$number ;;
            *) path=items/$number ;;
        esac
        printf 'url = "http://127.0.0.1:%s/%s"\noutput = "/dev/null"\n' "$front" "$path"
    done >"$DEMO/nginx/requests"
    start nginx nginx -p "$DEMO/nginx" -c "$DEMO/nginx/nginx.conf" -e "$DEMO/log/nginx-error"
    start http-client bash -c "while :; do curl -sS --rate 30/s -K '$DEMO/nginx/requests'; sleep 0.1; done"
    say "traffic: HTTP, nginx on 127.0.0.1:$front and :$back, 30 requests/s"
}

traffic_redis() {
    local port
    port=$(free_port 16379)
    mkdir -p "$DEMO/redis"
    start redis redis-server --bind 127.0.0.1 --port "$port" --save "" --appendonly no --dir "$DEMO/redis"
    start redis-client bash -c "until redis-cli -p $port SET visits 0; do sleep 0.1; done
        redis-cli -p $port -r -1 -i 0.05 INCR visits &
        redis-cli -p $port -r -1 -i 1 LPUSH visits wrong-type & wait"
    say "traffic: Redis, redis-server on 127.0.0.1:$port, 20 requests/s"
}

# The tests check exact ratios, so they use this regular traffic instead of the demo shop.
check_grafana() (
    require_root "to run the agent"
    setup_servers nginx redis
    setup_packages chromium
    demo_open
    traffic_http
    traffic_redis
    start_node
    start_agent
    DEMO_EXPECTED=(HTTP Redis)
    show_once
    METAFLOW_URL=http://127.0.0.1:$HTTP_PORT METAFLOW_PLUGIN=$CARGO_TARGET_DIR/grafana/$GRAFANA_PLUGIN.zip \
        in_npm_package ui/grafana node --test --test-concurrency=1 "tests/*.test.js" ||
        fail "Grafana tests" "see the failures above"
)

cmd_grafana() {
    [[ $* =~ ^(build)?$ ]] || fail "unknown argument '$*'" "usage: ./dev grafana [build]"
    build_grafana_plugin
    [ $# = 1 ] || check_grafana
}
