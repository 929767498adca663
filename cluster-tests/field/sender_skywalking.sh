# shellcheck shell=bash
# SkyWalking's agents for Python and Node.js deliver every span and log, in traces that span both.

prepare() { setup_senders; }

send() {
    use_senders
    shop sky-js "sky-js-$1" "$((28620 + $1))"
    local behind=$SHOP
    SW_AGENT_LOG_REPORTER_FORMATTED=false \
        shop sky-py "sky-py-$1" "$((28630 + $1))" "http://shop.test:$((28620 + $1))"
    order "$((28630 + $1))" 1 50
    # Neither agent reliably sends what is left when its program exits.
    until_true 60 "the delivery" is_delivered "$1"
    close_shop
    SHOP=$behind close_shop
}

is_delivered() { [ "$(stored "$1")" = "$(sent "$1")" ]; }

stored() {
    local spans="FROM spans WHERE app_service LIKE 'sky-__-$1'"
    query "SELECT app_service, Enum(observation_point), Count(row), countIf(response_status = 'server error')
        $spans GROUP BY 1, 2 ORDER BY 1, 2"
    query "SELECT Uniq(trace_id) $spans"
    query "SELECT Count(row), Uniq(body), Uniq(trace_id) FROM logs
        WHERE app_service = 'sky-py-$1' AND body LIKE 'order %' AND level = 'warn'"
}

sent() { printf '%s\n' "sky-js-$1,s-app,50,5" "sky-py-$1,c-app,50,5" "sky-py-$1,s-app,50,5" 50 50,50,50; }

traffic() { send 0; }
actual() { stored 0; }
expected() { sent 0; }
