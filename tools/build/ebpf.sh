# shellcheck shell=bash
# Builds and verifies the committed eBPF object. Sourced by ./dev.

# The eBPF object is committed with a hash of its sources, so that building the agent only requires cargo.
BPF_LINKER_VERSION=0.13.0
BPF_OBJECT=$ROOT/bpf/object/probes.o
BPF_HASH=$ROOT/bpf/object/sources.sha256

bpf_sources_hash() {
    (cd "$ROOT/bpf" &&
        find abi/src probes/src abi/Cargo.toml probes/Cargo.toml probes/Cargo.lock probes/.cargo -type f |
        LC_ALL=C sort | xargs sha256sum | sha256sum | cut -d' ' -f1)
}

# install_bpf_linker DIR: the linker uses the Rust toolchain's LLVM, so it is tied to that toolchain version.
install_bpf_linker() {
    local prefix=$1/llvm library
    mkdir -p "$prefix/lib"
    for library in "$(cd "$ROOT" && rustc --print sysroot)"/lib/libLLVM*.so*; do
        ln -sf "$library" "$prefix/lib/"
        # The smaller file with this name is a linker script.
        [ "$(stat -Lc %s "$library")" -lt 1000000 ] || ln -sf "$library" "$prefix/lib/libLLVM.so"
    done
    [ -e "$prefix/lib/libLLVM.so" ] || { echo "the toolchain does not include libLLVM"; return 1; }
    (cd "$ROOT" && LLVM_PREFIX=$prefix CARGO_TARGET_DIR=$1/build \
        cargo install --locked --version "$BPF_LINKER_VERSION" --no-default-features --features llvm-23 \
        --root "$1" bpf-linker) && rm -rf "$1/build"
}

# Succeeds if `core` can be built for other targets.
setup_rust_src() {
    local sysroot
    sysroot=$(cd "$ROOT" && rustc --print sysroot)
    if [ ! -e "$sysroot/lib/rustlib/src/rust/library/core/src/lib.rs" ]; then
        command -v rustup >/dev/null || { say "rustup not found, cannot install rust-src"; return 1; }
        say "fetch the sources of core (rustup component rust-src)"
        if ! (cd "$ROOT" && rustup component add rust-src) >"$CACHE/rust-src.log" 2>&1; then
            say "the component rust-src could not be fetched (see $CACHE/rust-src.log)"
            return 1
        fi
    fi
}

# Sets BPF_TOOLS. Succeeds if the eBPF programs can be built on this host.
setup_bpf() {
    BPF_TOOLS=$CACHE/bpf/$RUST_VERSION-$BPF_LINKER_VERSION
    setup_rust_src || return 1
    # An installed linker fails to run if the toolchain that provided its LLVM has been removed.
    if ! "$BPF_TOOLS/bin/bpf-linker" --version >/dev/null 2>&1; then
        say "build bpf-linker $BPF_LINKER_VERSION (once; a minute or two)"
        if ! install_bpf_linker "$BPF_TOOLS" >"$CACHE/bpf-linker.log" 2>&1; then
            say "bpf-linker could not be built (see $CACHE/bpf-linker.log)"
            return 1
        fi
    fi
}

# build_bpf FILE: reproducible build, independent of the source and toolchain paths.
build_bpf() {
    local sysroot flags
    sysroot=$(cd "$ROOT" && rustc --print sysroot)
    flags="--remap-path-prefix=$ROOT=/metaflow --remap-path-prefix=$sysroot=/rust"
    flags+=" --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=/cargo"
    (cd "$ROOT/bpf/probes" && RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=$CARGO_TARGET_DIR/bpf \
        PATH=$BPF_TOOLS/bin:$PATH RUSTFLAGS=$flags cargo build --release --locked --quiet) || return 1
    cp "$CARGO_TARGET_DIR/bpf/bpfel-unknown-none/release/probes" "$1"
    # Mangled names contain a hash that depends on the source directory.
    if grep -aoE '_RN[[:alnum:]_]*' "$1"; then
        echo "functions that are not inlined must be no_mangle"
        return 1
    fi
}

# Rebuilds the eBPF programs and writes the object and its source hash to the tree.
cmd_bpf() {
    mkdir -p "$CACHE"
    setup_packages "${BUILD_PACKAGES[@]}"
    setup_rust
    setup_bpf || fail "the eBPF programs cannot be built here" "see the output above"
    mkdir -p "$(dirname "$BPF_OBJECT")"
    build_bpf "$BPF_OBJECT" || fail "the eBPF programs" "see the compiler output above"
    bpf_sources_hash >"$BPF_HASH"
    say "eBPF programs: $(stat -c %s "$BPF_OBJECT") bytes in ${BPF_OBJECT#"$ROOT"/}"
}

# Checks that the committed object's source hash matches the current sources.
check_ebpf_hash() {
    [ "$(bpf_sources_hash)" = "$(cat "$BPF_HASH")" ] ||
        fail "the sources in bpf/ have changed since bpf/object was built" \
            "run ./dev bpf and commit the result"
}

# Rebuilds for both architectures. The output must be identical, because one object serves both.
check_ebpf_object() {
    local built=$CACHE/probes.o
    if ! setup_bpf; then
        skip ebpf "the tools that rebuild the eBPF object are missing"
        return
    fi
    build_bpf "$built" || fail "the eBPF programs" "see the compiler output above"
    cmp "$built" "$BPF_OBJECT" ||
        fail "bpf/object/probes.o does not match its sources" "run ./dev bpf and commit the result"
    AYA_BPF_TARGET_ARCH=aarch64 CARGO_TARGET_DIR=$CARGO_TARGET_DIR/aarch64 build_bpf "$built" ||
        fail "the eBPF programs for aarch64" "see the compiler output above"
    cmp "$built" "$BPF_OBJECT" ||
        fail "the eBPF programs differ between architectures" "check the uses of bpf_target_arch"
    say "eBPF object: rebuilt with identical output for x86_64 and aarch64"
}

# Checks that the agent compiles for aarch64, where registers and system call numbers differ.
OTHER_TARGET=aarch64-unknown-linux-gnu
check_other_target() {
    [ "$(uname -m)" = x86_64 ] || return 0
    if ! command -v rustup >/dev/null ||
        ! (cd "$ROOT" && rustup target add "$OTHER_TARGET") >"$CACHE/rust-target.log" 2>&1; then
        skip aarch64 "the standard library for $OTHER_TARGET could not be fetched"
        return
    fi
    setup_packages gcc-aarch64-linux-gnu libc6-dev-arm64-cross
    (cd "$ROOT" && cargo check --locked --quiet --target "$OTHER_TARGET" -p metaflow-agent) ||
        fail "the agent for $OTHER_TARGET" "see the compiler output above"
    say "agent for $OTHER_TARGET: compiles"
}
