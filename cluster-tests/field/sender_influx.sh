# shellcheck shell=bash
# InfluxDB's shell (version 1) and its Python client (version 2) deliver every field.

prepare() { setup_senders && setup_packages influxdb-client; }

send() {
    use_senders
    python "$SENDER_SOURCES/send.py" influx "influx-py-$1"
    local number
    {
        printf '# DML\n# CONTEXT-DATABASE: shop\n'
        for number in {1..50}; do
            printf 'order,service=influx-sh-%s number=%si,note="order %s" %s\n' \
                "$1" "$number" "$number" $((EPOCHSECONDS - number * 9))
        done
    } >"points-$1"
    influx -host 127.0.0.1 -port "$HTTP_PORT" -import -precision s -path "points-$1"
}

stored() {
    query "SELECT app_service, label.db, Count(row), Sum(value) FROM samples
        WHERE metric = 'order_number' AND app_service LIKE 'influx-__-$1' GROUP BY 1, 2 ORDER BY 1"
    query "SELECT Count(row), Uniq(body) FROM logs
        WHERE app_service LIKE 'influx-__-$1' AND body LIKE 'order %'"
}

sent() { printf '%s\n' "influx-py-$1,shop,50,1275" "influx-sh-$1,shop,50,1275" 100,50; }

traffic() { send 0; }
actual() { stored 0; }
expected() { sent 0; }
