# shellcheck shell=bash
# python-logging-loki (JSON) and winston-loki (protobuf) deliver every line, in order.

prepare() { setup_senders; }

send() {
    use_senders
    seq -f 'order %g' 50 | python "$SENDER_SOURCES/send.py" loki "loki-py-$1"
    node "$SENDER_SOURCES/send.js" loki "loki-js-$1"
}

stored() {
    local service
    for service in "loki-py-$1" "loki-js-$1"; do
        query "SELECT body FROM logs WHERE app_service = '$service' AND level = 'warn'
            ORDER BY end_time, position" | xargs
    done
}

sent() { seq -f 'order %g' 50 | xargs | sed p; }

traffic() { send 0; }
actual() { stored 0; }
expected() { sent 0; }
