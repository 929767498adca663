# shellcheck shell=bash
# ./dev soak: runs the demo with process churn, and checks that memory and file descriptors stay flat. Sourced
# by ./dev; demo.sh starts and stops the processes.

soak_usage="usage: ./dev soak [--minutes N]  at least 3 (default: 120)"
SOAK_COLUMNS=(minute agent_MiB agent_fds node_MiB node_fds engine_MiB engine_fds)
# A column fails if it grows by more than both of these. The constant is in MiB or file descriptors.
SOAK_GROWTH_PERCENT_MAX=10
SOAK_GROWTH_MAX=5
# ClickHouse's memory and open files vary with its merges.
SOAK_ENGINE_GROWTH_PERCENT_MAX=25

# churn DIR URL: starts about five short-lived clients per second. Every 50th is a new executable with a new
# name, which is then deleted.
churn() {
    local number
    for ((number = 1; ; number++)); do
        if ((number % 50)); then
            curl -s -m 5 -o /dev/null "$2"
        else
            cp "$(command -v curl)" "$1/job-$number"
            "$1/job-$number" -s -m 5 -o /dev/null --rate 2/s "$2/?[1-4]" >/dev/null
            rm "$1/job-$number"
        fi
        sleep 0.2
    done
}

soak_row() { printf '%12s' "$@" && echo; }

# soak_sample MINUTE PID...: prints a row with each process's resident memory and open file descriptors.
soak_sample() {
    local pid files row=("$1")
    for pid in "${@:2}"; do
        [ -d "/proc/$pid" ] || demo_fail "the process $pid exited" node
        files=("/proc/$pid/fd"/*)
        row+=("$(awk '/^VmRSS:/ { print int($2 / 1024) }' "/proc/$pid/status")" "${#files[@]}")
    done
    soak_row "${row[@]}"
}

# soak_median FILE COLUMN FIRST_ROW LAST_ROW: all numbers count from 1.
soak_median() {
    awk "NR >= $3 && NR <= $4 { print \$$2 }" "$1" | sort -n | sed -n "$((($4 - $3) / 2 + 1))p"
}

# soak_verdicts FILE: compares each column's medians in the middle and last thirds. The first is warm-up.
soak_verdicts() {
    local rows third column middle last percent verdict
    rows=$(wc -l <"$1")
    third=$((rows / 3))
    for ((column = 2; column <= ${#SOAK_COLUMNS[@]}; column++)); do
        middle=$(soak_median "$1" $column $((rows - 2 * third + 1)) $((rows - third)))
        last=$(soak_median "$1" $column $((rows - third + 1)) "$rows")
        percent=$SOAK_GROWTH_PERCENT_MAX verdict=flat
        [[ ${SOAK_COLUMNS[column - 1]} != engine* ]] || percent=$SOAK_ENGINE_GROWTH_PERCENT_MAX
        if ((last - middle > SOAK_GROWTH_MAX && 100 * (last - middle) > percent * middle)); then
            verdict=GROWS
        fi
        echo "${SOAK_COLUMNS[column - 1]}: median $middle in the middle third, $last in the last: $verdict"
    done
}

cmd_soak() {
    local minutes=120 result=$ROOT/bench/soak.txt minute started pids
    if [ $# != 0 ]; then
        [[ $* =~ ^--minutes\ [1-9][0-9]*$ && $2 -ge 3 ]] || fail "invalid arguments '$*'" "$soak_usage"
        minutes=$2
    fi
    [ "$(id -u)" = 0 ] || fail "only root can list the agent's file descriptors" "run ./dev soak as root"
    setup_packages procps
    demo_start
    show_once
    # demo_start starts the node first, and the agent second.
    pids=("${DEMO_PIDS[1]}" "${DEMO_PIDS[0]}" "$(pgrep --parent "${DEMO_PIDS[0]}" --full store-engine)")
    start churn bash -c "$(declare -f churn); churn \"\$@\"" bash \
        "$DEMO" "$(sed -n 's/^ready: //p' "$DEMO/log/shop")"
    {
        printf '%s, commit %s, debug build\n\n' "$(describe_processor)" \
            "$(git -C "$ROOT" rev-parse --short HEAD 2>/dev/null || echo unknown)"
        soak_row "${SOAK_COLUMNS[@]}"
    } | tee "$result"
    started=$SECONDS
    for ((minute = 1; minute <= minutes; minute++)); do
        while ((SECONDS - started < 60 * minute)); do
            alive
            sleep 1
        done
        soak_sample $minute "${pids[@]}" | tee -a "$DEMO/samples" "$result"
    done
    { echo && soak_verdicts "$DEMO/samples"; } | tee -a "$result"
    # An agent that has stopped capturing would be flat too.
    show_once
    if grep -q 'GROWS$' "$result"; then fail "memory or file descriptors grow" "see $result"; fi
    say "soak: flat; the samples are in $result"
}
