# shellcheck shell=bash
# Errors in the system log single out the service that was slow at the time.

serve_as() {
    cp "$FIELD/server.py" "$1.py"
    background python3 "$1.py" "$2"
    until_true 120 "the name of $1" is_named "$@"
}

is_named() {
    # As slow as usual, because these requests count towards the usual latency.
    curl -s -o /dev/null "shop.test:$2/wait=0.5"
    has_rows "SELECT pid_1 FROM l7_flow_log WHERE auto_service_1 = '$1.py' LIMIT 1"
}

# interval PRIORITY SECONDS: logs a message in the next ten-second interval, and makes one service this slow.
interval() {
    local previous=$((EPOCHSECONDS / 10))
    until ((EPOCHSECONDS / 10 > previous)); do sleep 0.1; done
    logger --server 127.0.0.1 --port "$SYSLOG" --priority "daemon.$1" --tag smartd "sda: self-test result"
    curl -s -o /dev/null "shop.test:28681/wait=0.5"
    curl -s -o /dev/null "shop.test:28680/wait=$2"
}

traffic() {
    serve_as stalled 28680
    serve_as unaffected 28681
    interval info 0.5
    interval info 0.5
    interval err 3
}

actual() {
    query "$(documented 'Compare system log errors with request latency')" |
        grep -oE '^(stalled|unaffected).py'
}

expected() { echo stalled.py; }
