# shellcheck shell=bash
# Fetches or builds the native libraries: embedded ClickHouse and RocksDB. Sourced by ./dev.

# The embedded engine's npm package, pinned by hash.
ENGINE_VERSION=26.7.3-stable.1
ENGINE_PACKAGE=@chdb/lib-linux-x64-gnu
ENGINE_SHA512=5cff7b98caa7739b59a4a432c11f0dedc2d3b073624e61ebdf4a42e66ce8de35a6ba48ca9f62016bad1cd81fe059435cb858ce3235a8a2b408082a81563e70a7
ENGINE_PATH=$CACHE/engine/$ENGINE_VERSION/libchdb.so

# Download with npm so that the user's registry configuration applies.
pack_engine() {
    PATH=$NODE_BIN:$PATH \
        npm pack --silent --pack-destination "$1" "$ENGINE_PACKAGE@$ENGINE_VERSION"
}

unpack_engine() {
    sha512sum --check --status <<<"$ENGINE_SHA512  $1" || {
        echo "$1 does not match the pinned hash"
        return 1
    }
    mkdir -p "$(dirname "$ENGINE_PATH")"
    tar -xzf "$1" -C "$2" package/libchdb.so && mv "$2/package/libchdb.so" "$ENGINE_PATH"
}

cmd_engine() {
    if [ -n "${METAFLOW_ENGINE:-}" ]; then
        [ -r "$METAFLOW_ENGINE" ] ||
            fail "METAFLOW_ENGINE=$METAFLOW_ENGINE cannot be read" "unset it, or set it to libchdb.so"
        say "engine: $METAFLOW_ENGINE (METAFLOW_ENGINE)"
        return
    fi
    if [ ! -r "$ENGINE_PATH" ]; then
        [ "$(uname -m)" = x86_64 ] || fail "the registry has no embedded engine for $(uname -m)" \
            "build libchdb.so and set METAFLOW_ENGINE to it, or use a ClickHouse server (store.mode)"
        setup_node
        mkdir -p "$CACHE/engine"
        local dir
        dir=$(mktemp -d "$CACHE/engine/fetch.XXXXXX")
        # shellcheck disable=SC2064 # expand the path now
        trap "rm -rf '$dir'" EXIT
        logged "fetch the embedded engine $ENGINE_VERSION (178 MB)" pack_engine "$dir"
        logged "check and unpack the engine (566 MB)" unpack_engine "$(echo "$dir"/*.tgz)" "$dir"
        rm -rf "$dir"
        trap - EXIT
    fi
    export METAFLOW_ENGINE=$ENGINE_PATH
    say "engine: $ENGINE_PATH"
}

# Number of translation units for RocksDB. Fewer compile faster but need more memory each.
ROCKSDB_UNITS=8

# --- RocksDB ---

# Cargo would recompile RocksDB for each target directory and after unrelated dependency changes, so build it
# once with its own crate and link it from the cache.
setup_rocksdb() {
    local version dir
    version=$(sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p}' "$ROOT/Cargo.lock")
    if [ -z "$version" ] || [ -n "${ROCKSDB_LIB_DIR:-}" ]; then return; fi
    dir=$CACHE/rocksdb/$version
    if [ ! -r "$dir/librocksdb.a" ]; then
        rm -rf "$CACHE/rocksdb/build"
        mkdir -p "$CACHE/rocksdb/build"
        logged "compile RocksDB $version (once; four to eight minutes on two cores)" \
            compile_rocksdb "$CACHE/rocksdb/build"
        mkdir -p "$dir"
        mv "$(find "$CACHE/rocksdb/build" -name librocksdb.a | head -n1)" "$dir/librocksdb.a"
        rm -rf "$CACHE/rocksdb/build"
    fi
    export ROCKSDB_LIB_DIR=$dir ROCKSDB_STATIC=1
    say "rocksdb: $dir"
}

# Most of the compile time goes to headers that all 343 source files include. A unity build, like RocksDB's
# `make unity.a`, takes a sixth of the time. Low optimization saves another quarter and costs little, because
# MetaFlow loads RocksDB far less than ClickHouse. The crate's build script compiles the files in its source
# list with its own flags.
compile_rocksdb() {
    local crate=$1/crate manifest
    (cd "$ROOT" && cargo fetch --locked) || return 1
    manifest=$(cd "$ROOT" && cargo metadata --locked --format-version 1 |
        grep -o '"manifest_path":"[^"]*/librocksdb-sys-[^"]*"' | cut -d'"' -f4)
    cp -r "$(dirname "$manifest")" "$crate" && cp "$ROOT/Cargo.lock" "$crate/" &&
        mkdir "$crate/rocksdb/together" || return 1
    echo '[workspace]' >>"$crate/Cargo.toml"
    # The crate supplies its own util/build_version.cc.
    grep -v '^util/build_version.cc$' "$crate/rocksdb_lib_sources.txt" | sed 's/.*/#include "&"/' |
        split -n "r/$ROCKSDB_UNITS" -d -a 3 --additional-suffix=.cc - "$crate/rocksdb/together/"
    (cd "$crate/rocksdb" && ls together/*.cc) >"$crate/rocksdb_lib_sources.txt"
    # Features match Cargo.toml. Hardware checksums are safe: the embedded engine also requires SSE 4.2.
    cd "$crate" && CARGO_TARGET_DIR=$1/target CARGO_PROFILE_RELEASE_OPT_LEVEL=1 \
        RUSTFLAGS=$([ "$(uname -m)" != x86_64 ] || echo -Ctarget-feature=+sse4.2) \
        cargo build --release --no-default-features --features lz4,zstd,bindgen-runtime
}
