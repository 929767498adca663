# shellcheck shell=bash
# Builds the node and agent, and prints the environment for running cargo directly. Sourced by ./dev.

# Builds optimized binaries. Those in packages also get link-time optimization.
cmd_build() {
    setup_build
    say "build (release, into $CARGO_TARGET_DIR)"
    (cd "$ROOT" && cargo build --release --locked -p metaflow-node -p metaflow-agent) ||
        fail "the build" "see the compiler output above; a full disk shows as 'No space left on device'"
}

# Builds debug binaries for the demo, in a third of the time. Downloads the embedded engine in parallel.
build_quickly() {
    setup_build
    cmd_engine >"$CACHE/engine.log" 2>&1 &
    local fetching=$!
    say "build (into $CARGO_TARGET_DIR; the first time, about ten minutes on two cores)"
    (cd "$ROOT" && cargo build --locked -p metaflow-node -p metaflow-agent) ||
        fail "the build" "see the compiler output above; a full disk shows as 'No space left on device'"
    wait "$fetching" || { cat "$CACHE/engine.log" >&2; exit 1; }
    cmd_engine
}

# Prints the environment that lets cargo share the target directory and libraries: eval "$(./dev env)"
cmd_env() {
    setup_tests >&2
    local name
    for name in CARGO_TARGET_DIR {ROCKSDB,SNAPPY}_{LIB_DIR,STATIC} METAFLOW_{ENGINE,UI,TEST_NODE} PATH; do
        [ -z "${!name:-}" ] || printf 'export %s=%q\n' "$name" "${!name}"
    done
}

# Removes build output, demo data and logs. Keeps the embedded engine, RocksDB and the tools unless --all is
# given.
cmd_clean() {
    rm -rf "$CARGO_TARGET_DIR" "$CACHE"/{ci,log,ui}
    rm -rf --one-file-system "$CACHE"/{demo.,bare-}* 2>/dev/null ||
        as_root rm -rf --one-file-system "$CACHE"/{demo.,bare-}*
    if [ "${1:-}" = --all ]; then rm -rf "$CACHE" "$ROOT"/ui/{,grafana/}node_modules; fi
    say "removed the build output${1:+ and all downloads}; packages that apt has installed remain"
}
