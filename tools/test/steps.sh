# shellcheck shell=bash
# ./dev check and ./dev test: the steps, and their summary. Sourced by ./dev.

# The steps of `./dev test all`, which are independent of each other. Those that depend on downloads are
# early, so that their failures show early.
ALL_STEPS=(ui lint kernels go long-tests chaos browser incidents grafana field kubernetes systemd ansible fuzz
    hostile doc ebpf aarch64 budgets install)
declare -A STEP_COMMAND=(
    [ui]=check_ui [lint]=cmd_lint [tests]=run_default_tests [kernels]=cmd_kernels [go]=cmd_go
    [long-tests]=run_long_tests [chaos]=run_chaos_tests [browser]=check_ui_in_browser
    [incidents]=cmd_incidents [grafana]=cmd_grafana [field]=cmd_field [kubernetes]=cmd_kubernetes
    [systemd]=cmd_systemd [ansible]=cmd_ansible [fuzz]=cmd_fuzz [doc]=cmd_doc [ebpf]=check_ebpf_object
    [aarch64]=check_other_target [hostile]=cmd_hostile [budgets]=check_budgets [install]=check_install
)

test_usage="usage: ./dev test [all | STEP ...] [--list] [--strict] [--allow-skip NAME ...] [--times]
  STEP          the default is: ui lint tests
  all           ${ALL_STEPS[*]}
  --list        print the steps of 'all', one per line
  --strict      fail if a check is skipped because this host lacks something
  --allow-skip  with --strict, accept the skip with this name; can be repeated
  --times       write the durations of the steps and slowest tests to bench/test_times.txt"

# Conditional steps and the files that they depend on. A step first runs in `./dev test all`; once it has
# passed on this host, it reruns whenever one of its files changes.
declare -A DEPENDS_ON=(
    [ebpf]="bpf tools/build/ebpf.sh rust-toolchain.toml"
    [aarch64]="bpf/abi agent/src/ebpf/loader agent/Cargo.toml Cargo.lock"
    [kernels]="bpf agent/src/ebpf/loader agent/tests/ebpf_capture agent/tests/host_events
        tools/test/kernels.sh tools/test/kernel-init"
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

# run_step STEP [ARGUMENT...]: for a conditional step, also records the inputs that it passed with.
run_step() {
    try_step "$1" "${STEP_COMMAND[$1]}" "${@:2}"
    [[ -n ${DEPENDS_ON[$1]:-} && " ${FAILED_STEPS[*]} " != *" $1 "* ]] || return 0
    ! grep -qx "$1" "$METAFLOW_SKIP_LOG" || return 0
    mkdir -p "$CACHE/passed"
    inputs_hash "$1" >"$CACHE/passed/$1"
}

# run_step_if_changed STEP [ARGUMENT...]
run_step_if_changed() {
    if [ -e "$CACHE/passed/$1" ] && [ "$(cat "$CACHE/passed/$1")" != "$(inputs_hash "$1")" ]; then
        run_step "$@"
    fi
}

summarize_steps() {
    say "time per step:"
    printf '%s\n' "${STEP_TIMES[@]}"
    [ ${#FAILED_STEPS[@]} = 0 ] ||
        fail "$(IFS=, && echo "${FAILED_STEPS[*]}")" "see the output of each step above"
}

# check_skips ALLOWED...
check_skips() {
    local unexpected
    unexpected=$(comm -23 <(sort -u "$METAFLOW_SKIP_LOG") <(printf '%s\n' "$@" | sort) | xargs)
    [ -z "$unexpected" ] || fail "unexpected skips: $unexpected" \
        "the reasons are above; provide what is missing, or pass --allow-skip NAME"
}

cmd_check() {
    [ $# = 0 ] || fail "unknown argument '$1'" "usage: ./dev check"
    cd "$ROOT"
    setup_build
    setup_tools
    run_step ui
    run_step lint
    timed build build_tests
    try_step tests run_quick_tests
    summarize_steps
    say "all checks passed"
}

run_default_steps() {
    timed setup setup_tests
    run_step ui
    run_step lint
    timed build build_tests
    run_step tests
    run_step_if_changed ebpf
    run_step_if_changed aarch64
    run_step_if_changed kernels "$DEFAULT_TEST_KERNEL"
}

cmd_test() {
    local steps=() allowed_skips=() is_strict=0 keep_times=0 step skipped
    while [ $# -gt 0 ]; do
        case $1 in
            all) steps+=("${ALL_STEPS[@]}") IS_TEST_ALL=1 ;;
            --list) printf '%s\n' "${ALL_STEPS[@]}" && return ;;
            --strict) is_strict=1 ;;
            --allow-skip) allowed_skips+=("${2:?$test_usage}") && shift ;;
            --times) keep_times=1 ;;
            *)
                [[ -n $1 && -n ${STEP_COMMAND[$1]:-} ]] || fail "unknown argument '$1'" "$test_usage"
                steps+=("$1")
                ;;
        esac
        shift
    done
    cd "$ROOT"
    trap 'exit 130' INT
    check_runtime_platform
    require_root "to install system packages (./dev setup --list), and to run the tests, which load eBPF"
    mkdir -p "$CACHE/log"
    export METAFLOW_SKIP_LOG=$CACHE/log/skipped.$$
    : >"$METAFLOW_SKIP_LOG"
    if [ ${#steps[@]} = 0 ]; then run_default_steps; else setup_build; fi
    for step in "${steps[@]}"; do run_step "$step"; done
    summarize_steps
    [ $is_strict = 0 ] || check_skips "${allowed_skips[@]}"
    skipped=$(sort -u "$METAFLOW_SKIP_LOG" | xargs)
    rm "$METAFLOW_SKIP_LOG"
    say "all checks passed${skipped:+; skipped: $skipped}"
    [ $keep_times = 0 ] || write_times "${steps[@]}"
}

write_times() {
    local file=$ROOT/bench/test_times.txt
    {
        printf './dev test%s, %s, commit %s\n\n' "${*:+ $*}" "$(describe_processor)" \
            "$(git rev-parse --short HEAD)"
        printf '%s\n' "${STEP_TIMES[@]}" ""
        [ $# != 0 ] || slowest_tests default
    } >"$file"
    say "times are in ${file#"$ROOT"/}"
}
