# shellcheck shell=bash
# ./dev bench demo: the CPU time of the main pages for the shop of ./dev demo, with release builds. Sourced by
# ./dev; tools/demo.sh starts and stops the processes.

DEMO_PAGES=(services map service service-{instances,dependencies,network,logs} requests)
DEMO_LOADS=7
# Until the pages' 15 minutes have rollups, and the detector has run.
DEMO_WARM_UP_SECONDS=180
# A load that follows another sooner could be served from the node's caches.
DEMO_PAUSE_SECONDS=6

# Prints the time, and the CPU ticks of each of these processes.
cpu_mark() {
    local pid
    printf '%s' "${EPOCHREALTIME/,/.}"
    for pid; do printf ' %s' "$(cpu_ticks "$pid")"; done
}

# Reads lines with the marks of node and engine before a pause, before a load, and after it. Prints the median
# load, less what the two spend in as much time without one.
median_load() {
    awk -v hertz="$(getconf CLK_TCK)" '
        { paused += $4 - $1; wall[NR] = $7 - $4 }
        { idle_node += $5 - $2; node[NR] = $8 - $5; idle_engine += $6 - $3; engine[NR] = $9 - $6 }
        END {
            for (at = 1; at <= NR; at++) {
                own = (node[at] - idle_node * wall[at] / paused) / hertz
                store = (engine[at] - idle_engine * wall[at] / paused) / hertz
                printf "%7.2f %7.2f %7.2f %7.2f\n", own + store, own, store, wall[at]
            }
        }' | sort -n | sed -n "$((DEMO_LOADS / 2 + 1))p"
}

measure_demo() (
    local pids page round marks error
    demo_start >&2
    sleep $DEMO_WARM_UP_SECONDS
    pids=("${DEMO_PIDS[0]}" "$(pgrep --parent "${DEMO_PIDS[0]}" --full store-engine)")
    coproc LOADER { in_ui node tests/load-pages.js "http://127.0.0.1:$HTTP_PORT" cart 0 unused; }
    read -r _ <&"${LOADER[0]}"
    for ((round = 0; round < DEMO_LOADS; round++)); do
        for page in "${DEMO_PAGES[@]}"; do
            marks=$(cpu_mark "${pids[@]}")
            sleep $DEMO_PAUSE_SECONDS
            marks+=" $(cpu_mark "${pids[@]}")"
            echo "$page 900" >&"${LOADER[1]}"
            read -r error <&"${LOADER[0]}"
            echo "$marks $(cpu_mark "${pids[@]}")" >>"$DEMO/loads-$page"
            [ -z "$error" ] || demo_fail "the page $page failed: $error" node
        done
    done
    alive
    echo "The median of $DEMO_LOADS loads for 15 minutes, in seconds, without the work in the background."
    printf '%-20s %7s %7s %7s %7s\n' "" CPU node store wall
    for page in "${DEMO_PAGES[@]}"; do
        printf '%-20s %s\n' "$page" "$(median_load <"$DEMO/loads-$page")"
    done
)

bench_demo() {
    [ "$(id -u)" = 0 ] || { skip demo "it needs root" && return; }
    setup_packages procps
    in_ui true
    cmd_build
    cmd_engine
    {
        printf '%s, commit %s\n\n' "$(describe_processor)" "$(git rev-parse --short HEAD)"
        PROGRAMS=$CARGO_TARGET_DIR/release measure_demo
    } | tee bench/demo.txt
}
