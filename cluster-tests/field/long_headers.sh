# shellcheck shell=bash
# Trace headers are found at any position, even after long cookies.

traffic() {
    serve 28012
    local size
    for size in 10 1500 4000 7500; do
        curl -s -o /dev/null -H "Cookie: session=$(head -c "$size" /dev/zero | tr '\0' x)" \
            -H "traceparent: 00-$(printf %032x "$size")-00f067aa0ba902b7-01" "shop.test:28012/cookie/$size"
    done
}

actual() {
    query "SELECT request_resource, trace_id FROM l7_flow_log WHERE server_port = 28012 AND duplicate = 0
        AND Enum(observation_point) != 'c-p' ORDER BY start_time"
}

expected() {
    local size
    for size in 10 1500 4000 7500; do printf '/cookie/%s,%032x\n' "$size" "$size"; done
}
