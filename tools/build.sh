# shellcheck shell=bash
# Builds the node and agent, and prints the environment for running cargo directly. Sourced by ./dev.

# Builds fully optimized release binaries.
cmd_build() {
    check_machine
    setup_rust
    setup_ui
    setup_rocksdb
    say "build (release, into $CARGO_TARGET_DIR)"
    (cd "$ROOT" && cargo build --release --locked -p metaflow-node -p metaflow-agent) ||
        fail "the build" "see the compiler output above; a full disk shows as 'No space left on device'"
}

# Builds debug binaries for the demo, in a third of the time. Downloads the embedded engine in parallel.
build_quickly() {
    setup_ui
    cmd_engine >"$CACHE/engine.log" 2>&1 &
    local fetching=$!
    setup_rocksdb
    say "build (into $CARGO_TARGET_DIR; up to 15 minutes the first time)"
    (cd "$ROOT" && cargo build --locked -p metaflow-node -p metaflow-agent) ||
        fail "the build" "see the compiler output above; a full disk shows as 'No space left on device'"
    wait "$fetching" || { cat "$CACHE/engine.log" >&2; exit 1; }
    cmd_engine
}

# Prints the environment that lets cargo share the target directory and libraries: eval "$(./dev env)"
cmd_env() {
    cmd_setup >&2
    setup_ui >&2
    setup_rocksdb >&2
    cmd_engine >&2
    local name
    for name in CARGO_TARGET_DIR ROCKSDB_LIB_DIR ROCKSDB_STATIC METAFLOW_ENGINE METAFLOW_UI PATH; do
        [ -z "${!name:-}" ] || printf 'export %s=%q\n' "$name" "${!name}"
    done
}

# Removes build output, demo data and logs. Keeps the embedded engine, RocksDB and the tools unless --all is
# given.
cmd_clean() {
    rm -rf "$CARGO_TARGET_DIR" "$CACHE"/demo.* "$CACHE"/bare-* "$CACHE/log" "$CACHE/ui"
    if [ "${1:-}" = --all ]; then
        rm -rf "$CACHE"/{engine,rocksdb,kernels,go,node,passed,senders,shop} "$TOOLS"
    fi
    say "removed the build output${1:+, the engine, RocksDB, kernels, Go, Node and the tools}"
}
