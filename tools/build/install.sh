# shellcheck shell=bash
# ./dev install: builds the node and agent for this host, and installs them as their tarballs do. Sourced by
# ./dev. The result depends on neither the clone nor the cache.

cmd_install() {
    [ $# = 0 ] || fail "unknown argument '$1'" "usage: ./dev install"
    check_runtime_platform
    require_root "to install system packages (./dev setup --list), and MetaFlow under /usr/local"
    setup_build help2man
    cmd_engine
    cmd_build
    umask 022
    # The staged trees stay, because their install.sh also uninstalls.
    local component BINARIES=$CARGO_TARGET_DIR/release STAGE=$CACHE/installed
    rm -rf "$STAGE"
    for component in node agent; do
        "stage_$component"
        write_installer $component "$STAGE/$component"
        as_root env METAFLOW_NO_START="${METAFLOW_NO_START:-}" "$STAGE/$component/install.sh"
    done
    [ -d /run/systemd/system ] || say "systemd is not running, so start each of these yourself, as root:
    metaflow node --config /etc/metaflow/node.toml
    metaflow-agent --config /etc/metaflow/agent.toml"
}
