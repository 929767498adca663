# shellcheck shell=bash
# A drop in request rate leads to the logs of exactly the affected process of a service.

prepare() { setup_senders; }

traffic() {
    use_senders
    shop otel-py steady 28671
    warm_up 28671 steady
    shop otel-py steady 28672
    until_true 120 "the second process" is_second_tagged
    order 28671 1 20
    order 28672 101 120
    local drop=$((EPOCHSECONDS + 1))
    until ((EPOCHSECONDS > drop)); do sleep 0.1; done
    echo "$drop" >"$DEMO/drop"
    order 28671 21 200
    order 28672 121 121
}

is_second_tagged() {
    curl -s -o /dev/null shop.test:28672/ready
    has_rows "SELECT pid_1 FROM l7_flow_log WHERE app_service = 'steady' AND pid_1 = $SHOP LIMIT 1"
}

actual() {
    query "$(documented 'From a drop in request rate to logs' |
        sed "s/1767225600/$(cat "$DEMO/drop")/; s/'checkout'/'steady.py'/")" | awk -F, '{ print $NF }'
}

expected() { echo "order 121"; }
