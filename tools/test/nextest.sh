# shellcheck shell=bash
# Builds and runs the Rust tests, whose profiles are in .config/nextest.toml. Sourced by ./dev.

# Selecting fewer packages would change the features of their dependencies, and rebuild them.
# `--tests` leaves out the examples, which are benchmarks and tools.
TEST_TARGETS=(--locked --workspace --tests)

export METAFLOW_CORPUS=${METAFLOW_CORPUS:-$ROOT/../shared/corpus}
# With its progress bar, nextest prints no results at all on a dumb terminal.
[ "${TERM:-dumb}" != dumb ] || export NEXTEST_SHOW_PROGRESS=counter

# Builds the binaries along with the tests, because the integration tests start them.
build_tests() {
    say "build the tests"
    cargo test "${TEST_TARGETS[@]}" --no-run --quiet || fail "the build" "see the compiler output above"
}

# Runs a command as root, with the variables that locate the cache and configure the tests.
as_root_with_environment() {
    local name variables=("XDG_CACHE_HOME=${CACHE%/*}" PYTHONDONTWRITEBYTECODE=1)
    for name in $(compgen -e | grep -xE 'PATH|LC_ALL|UPDATE_GOLDEN|(METAFLOW|NEXTEST|PROPTEST|RUST)_.*'); do
        variables+=("$name=${!name}")
    done
    as_root env "${variables[@]}" "$@"
}

# nextest_as_root ARGUMENT...: builds as the invoking user, so that no build script runs as root.
nextest_as_root() (
    dir=$CARGO_TARGET_DIR/nextest
    mkdir -p "$dir" "$ROOT/target"
    require_root "to run the tests, which load eBPF"
    cargo nextest list "${TEST_TARGETS[@]}" --list-type binaries-only --message-format json \
        >"$dir/binaries.json" && cargo metadata --locked --format-version 1 >"$dir/cargo.json" || return
    # Hundreds of stores sync every part, so their files are in memory. The size only has to exceed the space
    # that nodes keep free.
    scratch=$(mktemp -d /tmp/mf.XXXX)
    trap 'clean_up_after_tests "$scratch"' EXIT
    as_root mount -t tmpfs -o size=64G,mode=1777 tmpfs "$scratch"
    as_root_with_environment TMPDIR="$scratch" cargo-nextest nextest run \
        --binaries-metadata "$dir/binaries.json" --cargo-metadata "$dir/cargo.json" "$@"
)

# clean_up_after_tests SCRATCH_DIRECTORY
clean_up_after_tests() {
    ! mountpoint -q "$1" || as_root umount --lazy "$1"
    rmdir "$1"
    # Reports, caches and regression files that the tests have written.
    is_root || as_root chown -R --from=0 "$(id -u):$(id -g)" "$ROOT" "$CARGO_TARGET_DIR"
}

# Whether tests can create a cgroup (v1 or v2) with a memory limit.
has_memory_cgroup() {
    as_root test -w /sys/fs/cgroup/memory ||
        { as_root test -w /sys/fs/cgroup && grep -qsw memory /sys/fs/cgroup/cgroup.subtree_control; }
}

# exclude NAME FILTER REASON: prints a term for nextest's filter, for tests that would fail on this host.
exclude() {
    skip "$1" "$3"
    printf ' & not (%s)' "$2"
}

# Excludes the tests that need third-party data or servers, unless those are provided.
exclude_missing_inputs() {
    [ -d "$METAFLOW_CORPUS" ] ||
        exclude corpus 'test(corpus)' "METAFLOW_CORPUS has no third-party captures"
    [ -n "${METAFLOW_TEST_CLICKHOUSE:-}" ] ||
        exclude replicated-clickhouse 'test(replicated_clickhouse)' "METAFLOW_TEST_CLICKHOUSE is not set"
    [ -n "${METAFLOW_TEST_PROMETHEUS:-}" ] ||
        exclude promqltest 'test(promqltest)' "METAFLOW_TEST_PROMETHEUS is not set"
    [ -n "${METAFLOW_TEST_LOKI:-}" ] ||
        exclude logqltest 'test(logqltest)' "METAFLOW_TEST_LOKI is not set"
    [ -n "${METAFLOW_TEST_TEMPO:-}" ] ||
        exclude tempos-examples 'test(tempos_examples)' "METAFLOW_TEST_TEMPO is not set"
}

exclude_missing_kernel_features() {
    grep -qs btf_trace_sock_send_length /sys/kernel/btf/vmlinux ||
        exclude socket-tracepoints 'binary(ebpf_capture) & (test(/^sampled::/) | test(socket_layer))' \
            "this kernel has no socket tracepoints"
    has_memory_cgroup ||
        exclude oom-kill 'binary(host_events) & test(oom_kill)' "there is no writable memory cgroup"
}

# with_seed COMMAND...: runs tests with a new seed for the property tests.
with_seed() {
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$SRANDOM}
    "$@" || fail "tests" "see the failures above; to run one: eval \"\$(./dev env)\" && \
PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED cargo nextest run ${TEST_TARGETS[*]} NAME"
}

run_quick_tests() {
    with_seed cargo nextest run "${TEST_TARGETS[@]}" --profile check -E "all()$(exclude_missing_inputs)"
}

# run_tests PROFILE FILTER
run_tests() {
    setup_tests
    with_seed nextest_as_root --profile "$1" \
        -E "$2$(exclude_missing_inputs)$(exclude_missing_kernel_features)"
}

run_default_tests() { run_tests default 'all()'; }

run_long_tests() {
    setup_packages qemu-system-x86
    conda_tool seaweedfs=4.18
    # Debian 12's JDK has no virtual threads.
    conda_package openjdk=21
    export METAFLOW_TEST_JAVA=${METAFLOW_TEST_JAVA:-$CONDA_DIR/bin/java}
    METAFLOW_TEST_ALL=1 run_tests all 'not package(metaflow-chaos)'
}

run_chaos_tests() { METAFLOW_TEST_ALL=1 run_tests all 'package(metaflow-chaos)'; }

# Checks the bounds on CPU, memory and time, one at a time. They mean nothing for unoptimized code.
check_budgets() {
    local TEST_TARGETS=(--locked --release --tests --package=metaflow-{agent,node,chaos,cluster-tests})
    cd "$ROOT"
    run_tests budgets 'all()'
}

# Lists the slowest tests of a profile's last run, from nextest's JUnit report.
slowest_tests() {
    /usr/bin/python3 - "$ROOT/target/nextest/$1/junit.xml" <<'END'
import sys, xml.etree.ElementTree as tree
cases = tree.parse(sys.argv[1]).iter("testcase")
tests = [(float(case.get("time")), case.get("classname"), case.get("name")) for case in cases]
print(f"{sum(test[0] for test in tests):5.0f} s  all {len(tests)} tests, summed")
for seconds, program, name in sorted(tests, reverse=True)[:30]:
    print(f"{seconds:5.1f} s  {program} {name}")
END
}
