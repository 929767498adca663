# shellcheck shell=bash
# Builds and verifies the committed modules of the bundled plugins. Sourced by ./dev.

# Like the eBPF object, the modules are committed with a hash of their sources, so that tests only need cargo.
PLUGIN_MODULES=$ROOT/plugins/modules

plugin_sources_hash() {
    (cd "$ROOT" && find crates/plugin-sdk/src plugins/src plugins/Cargo.toml plugins/.cargo -type f |
        LC_ALL=C sort | xargs sha256sum | sha256sum | cut -d' ' -f1)
}

# Lints and rebuilds the plugins, and writes the modules and their source hash to the tree.
cmd_plugins() {
    mkdir -p "$CACHE"
    setup_packages "${BUILD_PACKAGES[@]}"
    setup_rust
    setup_rust_src || fail "the plugins cannot be built here" "see the output above"
    local target=$CARGO_TARGET_DIR/plugins flags
    flags="--remap-path-prefix=$ROOT=/metaflow"
    flags+=" --remap-path-prefix=$(cd "$ROOT" && rustc --print sysroot)=/rust"
    (cd "$ROOT/plugins" && export RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=$target RUSTFLAGS=$flags &&
        cargo build --release --quiet && cargo clippy --release --quiet -- -D warnings) ||
        fail "the plugins" "see the compiler output above"
    install -m 644 "$target"/wasm32-unknown-unknown/release/*.wasm "$PLUGIN_MODULES"
    # Agents accept these from nodes by default. The example is left out because it reads HTTP bodies.
    (cd "$PLUGIN_MODULES" && sha256sum -- *.wasm | grep -v example.wasm >bundled.sha256)
    plugin_sources_hash >"$PLUGIN_MODULES/sources.sha256"
    say "plugins: $(cat "$PLUGIN_MODULES"/*.wasm | wc -c) bytes in ${PLUGIN_MODULES#"$ROOT"/}"
}

check_plugins_hash() {
    [ "$(plugin_sources_hash)" = "$(cat "$PLUGIN_MODULES/sources.sha256")" ] ||
        fail "the plugins or their SDK have changed since plugins/modules was built" \
            "run ./dev plugins and commit the result"
}
