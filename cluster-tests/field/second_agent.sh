# shellcheck shell=bash
# A second agent with the capabilities of the systemd unit leaves eBPF to the first, and reports that.

prepare() { [ "$(id -u)" = 0 ] || skip_case "it needs root"; }

traffic() {
    # It has no node, so its packets do not add to the other cases.
    printf 'data_dir = "%s"\nservers = ["127.0.0.1:28465"]\n' "$DEMO/second-agent" >second-agent.toml
    background setpriv --bounding-set=-sys_admin "$CARGO_TARGET_DIR/debug/metaflow-agent" \
        --config second-agent.toml
}

actual() { grep -o '"fault":"[^"]*"' "$DEMO/second-agent/status.json"; }

expected() { echo '"fault":"another agent on this host uses eBPF, so this one captures only packets"'; }
