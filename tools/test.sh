# shellcheck shell=bash
# ./dev test runs the checks that every change must pass; ./dev test all adds the slow ones. Sourced by ./dev.

test_usage="usage: ./dev test [all] [--times]
  all      everything: all kernels and Go versions, documentation, fuzzing, long simulations and chaos
  --times  write the durations of the steps and slowest tests to bench/test_times.txt"

# Conditional steps and the files that they depend on. A step first runs in `./dev test all`; once it has
# passed on this host, it reruns whenever one of its files changes.
declare -A DEPENDS_ON=(
    [ebpf]="bpf tools/ebpf.sh rust-toolchain.toml"
    [other-target]="bpf/abi agent/src/ebpf/loader agent/Cargo.toml Cargo.lock"
    [kernels]="bpf agent/src/ebpf/loader agent/tests/ebpf_capture agent/tests/host_events
        tools/kernels.sh tools/kernel-init.sh"
)

STEP_TIMES=()
FAILED_STEPS=()

# timed NAME COMMAND...: runs a step and records its duration for the summary.
timed() {
    local name=$1 started=$SECONDS
    shift
    "$@"
    STEP_TIMES+=("$(printf '%5d s  %s' $((SECONDS - started)) "$name")")
}

# keep_going NAME COMMAND...: runs a step, and records a failure instead of exiting, so that one long run
# shows every failure. The subshell also lets the step clean up in an EXIT trap.
keep_going() {
    local name=$1 status
    shift
    # `if` or `||` would disable errexit inside the step.
    set +e
    (
        set -e
        "$@"
    )
    status=$?
    set -e
    [ $status = 0 ] || FAILED_STEPS+=("$name")
}

# try_step NAME COMMAND...: a timed step that later steps do not depend on.
try_step() {
    timed "$1" keep_going "$@"
}

# on_all_cores COMMAND... -- ITEM...: runs a single-threaded command for each item, one per core at a time.
on_all_cores() {
    local command=() jobs item job failures=0
    while [ "$1" != -- ]; do command+=("$1") && shift; done
    shift
    while [ $# -gt 0 ]; do
        jobs=()
        for item in "${@:1:$(nproc)}"; do
            "${command[@]}" "$item" &
            jobs+=($!)
            shift
        done
        for job in "${jobs[@]}"; do wait "$job" || failures=$((failures + 1)); done
    done
    [ $failures = 0 ] || fail "$failures runs of ${command[0]}" "see the output above"
}

# inputs_hash STEP: hashes all files that the step depends on.
inputs_hash() {
    # shellcheck disable=SC2086 # a list of paths
    (cd "$ROOT" && find ${DEPENDS_ON[$1]} -type f -print0 | sort -z | xargs -0 sha256sum | sha256sum)
}

# run_step STEP COMMAND...: runs a step and records the hash of the inputs that it passed with.
run_step() {
    local part=$1
    shift
    try_step "$part" "$@"
    [[ " ${FAILED_STEPS[*]} " != *" $part "* ]] || return 0
    mkdir -p "$CACHE/passed"
    inputs_hash "$part" >"$CACHE/passed/$part"
}

# run_step_if_changed STEP COMMAND...
run_step_if_changed() {
    if [ ! -e "$CACHE/passed/$1" ]; then
        say "$1: skipped, never run on this host ('./dev test all' runs it)"
    elif [ "$(cat "$CACHE/passed/$1")" = "$(inputs_hash "$1")" ]; then
        say "$1: skipped, unchanged since it last passed"
    else
        run_step "$@"
    fi
}

# Whether tests can create a cgroup (v1 or v2) with a memory limit.
has_memory_cgroup() {
    [ -w /sys/fs/cgroup/memory ] ||
        { [ -w /sys/fs/cgroup ] && grep -qsw memory /sys/fs/cgroup/cgroup.subtree_control; }
}

# Excludes the tests whose prerequisites are missing here, which would otherwise fail; nextest reports them as
# skipped. Tests that replay third-party captures, which are not in the repository, have `corpus` in their
# name or file name. Tests that require root have `as_root`.
test_filter() {
    local filter='all()'
    if [ ! -d "$METAFLOW_CORPUS" ]; then
        say "no captures at METAFLOW_CORPUS=$METAFLOW_CORPUS: skipping the 'corpus' tests" >&2
        filter='not (test(corpus) | binary(~corpus))'
    fi
    if [ "$(id -u)" != 0 ]; then
        say "not root: skipping the 'as_root' tests" >&2
        filter="($filter) and not test(as_root)"
    fi
    if ! grep -qs btf_trace_sock_send_length /sys/kernel/btf/vmlinux; then
        say "no socket tracepoints in this kernel: skipping the 'sampled' and 'socket_layer' tests" >&2
        filter="($filter) and not (binary(ebpf_capture) & (test(/^sampled::/) | test(socket_layer)))"
    fi
    if ! have qemu-system-x86_64; then
        say "QEMU is not installed: skipping the 'qemu_guest' test" >&2
        filter="($filter) and not test(qemu_guest)"
    fi
    if ! has_memory_cgroup; then
        say "no writable memory cgroup: skipping the 'oom_kill' test" >&2
        filter="($filter) and not (binary(host_events) & test(oom_kill))"
    fi
    if [ -z "${METAFLOW_TEST_CLICKHOUSE:-}" ]; then
        say "METAFLOW_TEST_CLICKHOUSE is not set: skipping the 'replicated_clickhouse' test" >&2
        filter="($filter) and not test(replicated_clickhouse)"
    fi
    if [ -z "${METAFLOW_TEST_PROMETHEUS:-}" ]; then
        say "METAFLOW_TEST_PROMETHEUS is not set: skipping the 'promqltest' test" >&2
        filter="($filter) and not test(promqltest)"
    fi
    echo "$filter"
}

# run_tests PROFILE: runs a profile from .config/nextest.toml.
run_tests() {
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$SRANDOM}
    local repeat="PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED"
    say "property tests use seed $PROPTEST_RNG_SEED; to repeat their inputs, set $repeat"
    export METAFLOW_CORPUS=${METAFLOW_CORPUS:-$ROOT/../shared/corpus}
    if [ "$1" = all ]; then export METAFLOW_TEST_ALL=1; fi
    cargo nextest run --locked --workspace --profile "$1" -E "$(test_filter)" ||
        fail "tests" "see the failures above; to run one: $repeat cargo nextest run NAME"
}

setup_tests() {
    cmd_setup
    setup_packages "${CHAOS_PACKAGES[@]}" "${TRACES_PACKAGES[@]}"
    cmd_engine
}

# Builds the binaries along with the tests, because the integration tests start them.
build_tests() {
    cargo test --locked --workspace --no-run --quiet || fail "the build" "see the compiler output above"
}

# Lists the slowest tests of a profile's last run, from nextest's JUnit report.
slowest_tests() {
    python3 - "$ROOT/target/nextest/$1/junit.xml" <<'END'
import sys, xml.etree.ElementTree as tree
cases = tree.parse(sys.argv[1]).iter("testcase")
tests = [(float(case.get("time")), case.get("classname"), case.get("name")) for case in cases]
print(f"{sum(test[0] for test in tests):5.0f} s  all {len(tests)} tests, summed")
for seconds, program, name in sorted(tests, reverse=True)[:30]:
    print(f"{seconds:5.1f} s  {program} {name}")
END
}

cmd_test() {
    local profile=default keep_times=0 argument
    for argument in "$@"; do
        case $argument in
            all) profile=all ;;
            --times) keep_times=1 ;;
            *) fail "unknown argument '$argument'" "$test_usage" ;;
        esac
    done
    cd "$ROOT"
    timed "setup" setup_tests
    timed "UI" check_ui
    timed "lint" cmd_lint
    check_ebpf_hash
    check_plugins_hash
    timed "build binaries and tests" build_tests
    if [ "$profile" = all ]; then
        # These are first because they depend on downloads, whose failures should show early.
        run_step kernels cmd_kernels
        try_step "Go versions" cmd_go
        try_step "tests" run_tests all
        try_step "UI browser tests" check_ui_in_browser
        try_step "incidents" cmd_incidents
        try_step "Grafana" "$ROOT/dev" grafana
        try_step "field tests" cmd_field
        try_step "Kubernetes" "$ROOT/dev" kubernetes
        try_step "packages under systemd" "$ROOT/dev" systemd
        try_step "Ansible" "$ROOT/dev" ansible
        try_step "fuzzing" cmd_fuzz
        try_step "documentation" cmd_doc
        run_step ebpf check_ebpf_object
        run_step other-target check_other_target
    else
        try_step "tests" run_tests default
        run_step_if_changed ebpf check_ebpf_object
        run_step_if_changed other-target check_other_target
        run_step_if_changed kernels cmd_kernels "$DEFAULT_TEST_KERNEL"
    fi
    say "time per step:"
    printf '%s\n' "${STEP_TIMES[@]}"
    [ ${#FAILED_STEPS[@]} = 0 ] ||
        fail "$(IFS=, && echo "${FAILED_STEPS[*]}")" "see the output of each step above"
    say "all checks passed"
    [ $keep_times = 0 ] || write_times "$profile"
}

write_times() {
    local file=$ROOT/bench/test_times.txt
    {
        printf './dev test, profile %s, %s\n\n' "$1" "$(describe_processor)"
        printf '%s\n' "${STEP_TIMES[@]}"
        echo
        slowest_tests "$1"
    } >"$file"
    say "times are in ${file#"$ROOT"/}"
}
