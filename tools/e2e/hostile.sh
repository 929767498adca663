# shellcheck shell=bash
# ./dev hostile: runs a hostile reader and a hostile sender beside the demo. Sourced by ./dev.

# Prints the IDs of the node's children, among which is embedded ClickHouse.
node_children() { pgrep -P "$(cat "$DEMO/node/node.lock")"; }

cmd_hostile() (
    local seconds=${1:-300} engine
    [[ $seconds =~ ^[0-9]+$ ]] || fail "unknown argument '$1'" "usage: ./dev hostile [SECONDS]"
    demo_start
    show_once
    engine=$(node_children)
    METAFLOW_URL=http://127.0.0.1:$HTTP_PORT METAFLOW_SECONDS=$seconds \
        METAFLOW_SHOP_URL=$(sed -n 's/^ready: //p' "$DEMO/log/shop") in_ui node tests/hostile.test.js ||
        demo_fail "hostile clients harmed another user" node
    alive
    [ "$(node_children)" = "$engine" ] || demo_fail "embedded ClickHouse was restarted" node
)
