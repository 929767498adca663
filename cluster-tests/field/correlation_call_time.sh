# shellcheck shell=bash
# A trace shows that a call between two instrumented applications waited in the sidecar between them.

prepare() { setup_senders; }

traffic() {
    use_senders
    shop otel-py callee 28676
    proxy 28677 28676 "limit_req zone=slow burst=5;"
    shop otel-js caller 28678 http://shop.test:28677
    warm_up 28676 callee
    warm_up 28678 caller
    # The sidecar passes on one request per second.
    order 28678 1 1
    order 28678 2 2
}

actual() {
    metaflow trace "$(trace_id caller /order/2)" -o csv | tr -d '\r"' |
        awk -F, 'NR > 1 && $6 != "local" && $7 != "curl" {
            print $6, $7 (($3 ~ /ms/ && $3 + 0 > 500) ? " slow" : "") }'
}

expected() {
    printf '%s\n' {s-p,s-app,c-app,c-p}" caller.js" "s-p nginx slow" "c-p nginx" \
        {s-p,s-app}" callee.py"
}
