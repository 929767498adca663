# shellcheck shell=bash
# ./dev fuzz: runs the libFuzzer targets in fuzz/. Sourced by ./dev.

fuzz_usage="usage: ./dev fuzz [--seconds N] [TARGET ...]
  --seconds  how long to run each target (default 60)"

# libFuzzer's coverage instrumentation. Unlike the sanitizers, it works on stable Rust.
FUZZ_RUSTFLAGS=(
    --cfg fuzzing
    -Cpasses=sancov-module
    -Cllvm-args=-sanitizer-coverage-{level=4,inline-8bit-counters,pc-table,trace-compares}
)

# run_fuzz_target SECONDS BINARY. The corpus stays in the cache, so each run continues the previous one.
run_fuzz_target() {
    local target=${2##*/}
    local work=$CACHE/fuzz/$target regressions=$ROOT/fuzz/regressions/$target
    local inputs=("$work/corpus")
    if [ -d "$regressions" ]; then inputs+=("$regressions"); fi
    python3 "$ROOT/fuzz/seed.py" "$target" "$work/corpus"
    # Inputs exceed the parsers' buffers of up to 16 KiB, and are far too small to justify 10 s or 256 MiB.
    if ! "$2" -max_total_time="$1" -max_len=20000 -timeout=10 -malloc_limit_mb=256 \
        -artifact_prefix="$work/" "${inputs[@]}" >"$work/log" 2>&1; then
        tail -n 40 "$work/log" >&2
        fail "fuzzing $target (full output in $work/log)" \
            "reproduce with '$2 FILE', and commit FILE to fuzz/regressions/$target/ with the fix"
    fi
    say "$target: $(tail -n 1 "$work/log")"
}

cmd_fuzz() {
    local seconds=60 targets=() all host target
    mapfile -t all < <(basename -s .rs "$ROOT"/fuzz/src/bin/*.rs)
    while [ $# -gt 0 ]; do
        if [ "$1" = --seconds ]; then
            [[ ${2:-} =~ ^[1-9][0-9]*$ ]] || fail "--seconds needs a positive number" "$fuzz_usage"
            seconds=$2
            shift
        else
            [ -e "$ROOT/fuzz/src/bin/$1.rs" ] || fail "unknown fuzz target '$1'" "choose from: ${all[*]}"
            targets+=("$1")
        fi
        shift
    done
    [ ${#targets[@]} -gt 0 ] || targets=("${all[@]}")
    setup_packages "${BUILD_PACKAGES[@]}"
    setup_rust
    # Fuzz the dependency versions that are released.
    cp "$ROOT/Cargo.lock" "$ROOT/fuzz/Cargo.lock"
    # An explicit target keeps the instrumentation out of build scripts and procedural macros.
    host=$(rustc --print host-tuple)
    RUSTFLAGS="${FUZZ_RUSTFLAGS[*]}" cargo build --manifest-path "$ROOT/fuzz/Cargo.toml" --target "$host" \
        --target-dir "$CARGO_TARGET_DIR/fuzz" "${targets[@]/#/--bin=}" ||
        fail "the build of the fuzz targets" "see the compiler output above"
    on_all_cores run_fuzz_target "$seconds" -- "${targets[@]/#/$CARGO_TARGET_DIR/fuzz/$host/debug/}"
}
