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
        check_engine_platform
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

# --- RocksDB ---

# conda-forge's build of the version in Cargo.lock, and the C++ library that it was compiled against, which is
# newer than Debian 12's. Both are linked statically.
PREBUILT_ROCKSDB=(linux-64/rocksdb-11.8.1-h5280e37_1_default.conda
    00c1c04f682a110b5be390e407f855a08104dc24645c69c52114fdcd6ee58489)
PREBUILT_LIBSTDCXX=(noarch/libstdcxx-devel_linux-64-14.4.0-ha5b54cb_107.conda
    a518b2878cecd324082d334d36907156b68074b18736c111b15ff34efcb22aaf)

# Number of translation units for RocksDB. Fewer compile faster but need more memory each.
ROCKSDB_UNITS=8

# Links RocksDB from the cache, because cargo would compile it for each target directory and profile.
setup_rocksdb() {
    local version dir work=$CACHE/rocksdb/work
    [ -z "${ROCKSDB_LIB_DIR:-}" ] || return 0
    version=$(sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p}' "$ROOT/Cargo.lock")
    dir=$CACHE/rocksdb/$version-prebuilt
    [ -d "$dir" ] || dir=$CACHE/rocksdb/$version-compiled
    if [ ! -d "$dir" ]; then
        rm -rf "$work"
        mkdir -p "$work/lib" "$CACHE/log"
        say "fetch RocksDB $version (33 MB) ..."
        if fetch_rocksdb "$work" "$version" >"$CACHE/log/rocksdb.log" 2>&1; then
            dir=$CACHE/rocksdb/$version-prebuilt
        else
            say "no prebuilt RocksDB: $(tail -n1 "$CACHE/log/rocksdb.log")"
            logged "compile RocksDB $version (once; about ten minutes on two cores)" compile_rocksdb "$work"
        fi
        mv "$work/lib" "$dir"
        rm -rf "$work"
    fi
    export ROCKSDB_LIB_DIR=$dir ROCKSDB_STATIC=1 SNAPPY_LIB_DIR=$dir SNAPPY_STATIC=1
    say "rocksdb: $dir"
}

# fetch_rocksdb DIRECTORY VERSION
fetch_rocksdb() {
    if [[ $(uname -m) != x86_64 || ${PREBUILT_ROCKSDB[0]} != */rocksdb-$2-* ]]; then
        echo "none is pinned for version $2 on $(uname -m)"
        return 1
    fi
    # The crate bundles Snappy 1.2.0, the one version that lacks a function which this RocksDB calls.
    cp "$(g++ -print-file-name=libsnappy.a)" "$1/lib" &&
        conda unpack "$1/rocksdb" "${PREBUILT_ROCKSDB[@]}" &&
        conda unpack "$1/libstdcxx" "${PREBUILT_LIBSTDCXX[@]}" &&
        mv "$1/rocksdb/lib/librocksdb.a" "$1"/libstdcxx/lib/gcc/*/*/libstdc++.a "$1/lib"
}

# Most of the compile time goes to headers that all 343 source files include. A unity build, like RocksDB's
# `make unity.a`, takes a sixth of the time. The crate's build script compiles the files in its source list
# with its own flags.
compile_rocksdb() {
    local crate=$1/crate manifest
    (cd "$ROOT" && cargo fetch --locked) || return 1
    manifest=$(cd "$ROOT" && cargo metadata --locked --format-version 1 |
        grep -o '"manifest_path":"[^"]*/librocksdb-sys-[^"]*"' | cut -d'"' -f4)
    cp -R "$(dirname "$manifest")" "$crate" && cp "$ROOT/Cargo.lock" "$crate/" &&
        mkdir "$crate/rocksdb/together" || return 1
    echo '[workspace]' >>"$crate/Cargo.toml"
    # The crate supplies its own util/build_version.cc.
    grep -v '^util/build_version.cc$' "$crate/rocksdb_lib_sources.txt" | sed 's/.*/#include "&"/' |
        split -n "r/$ROCKSDB_UNITS" -d -a 3 --additional-suffix=.cc - "$crate/rocksdb/together/"
    (cd "$crate/rocksdb" && ls together/*.cc) >"$crate/rocksdb_lib_sources.txt"
    # Features match Cargo.toml. Hardware checksums are safe: the embedded engine requires more than SSE 4.2.
    cd "$crate" && CARGO_TARGET_DIR=$1/target CARGO_PROFILE_RELEASE_OPT_LEVEL=2 \
        RUSTFLAGS=$([ "$(uname -m)" != x86_64 ] || echo -Ctarget-feature=+sse4.2) \
        cargo build --release --no-default-features --features lz4,snappy,zlib,zstd,bindgen-runtime &&
        mv "$1"/target/release/build/librocksdb-sys/*/out/lib{rocksdb,snappy}.a "$1/lib" &&
        cp -f "$(g++ -print-file-name=libstdc++.a)" "$1/lib"
}
