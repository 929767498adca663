# shellcheck shell=bash
# ./dev bench idle: the CPU, memory and disk writes of release builds at ten requests per second. Sourced by
# ./dev; demo.sh starts and stops the processes.

# A node inserts the first twenty blocks of each table at once, which takes the sparse tables minutes.
IDLE_WARM_UP_SECONDS=480
IDLE_SECONDS=120

cpu_ticks() { awk '{ sub(/.*\) /, ""); print $12 + $13 }' "/proc/$1/stat"; }
written_bytes() { awk '/^write_bytes:/ { print $2 }' "/proc/$1/io"; }

measure_idle() (
    local port names=(agent node engine) pids before=() written=() at
    demo_directory
    start_node >&2
    start_agent >&2
    port=$(free_port 28000)
    start server python3 -m http.server --bind 127.0.0.1 --directory "$DEMO/log" "$port"
    wait_for_port "$port"
    start client curl -s --rate 10/s "127.0.0.1:$port/?[1-1000000]"
    sleep $IDLE_WARM_UP_SECONDS
    pids=("${DEMO_PIDS[1]}" "${DEMO_PIDS[0]}" "$(pgrep --parent "${DEMO_PIDS[0]}" --full store-engine)")
    for at in "${!pids[@]}"; do
        before+=("$(cpu_ticks "${pids[at]}")")
        written+=("$(written_bytes "${pids[at]}")")
    done
    sleep $IDLE_SECONDS
    alive
    for at in "${!pids[@]}"; do
        awk -v name="${names[at]}" -v ticks=$(($(cpu_ticks "${pids[at]}") - before[at])) \
            -v all=$((IDLE_SECONDS * $(getconf CLK_TCK))) \
            -v hourly=$((($(written_bytes "${pids[at]}") - written[at]) * 3600 / IDLE_SECONDS >> 20)) \
            '/^VmRSS:/ { printf "%-6s %5.1f %% of a core %5d MiB of memory %5d MiB written per hour\n",
                name, 100 * ticks / all, $2 / 1024, hourly }' \
            "/proc/${pids[at]}/status"
    done
    echo
    metaflow top --since 60s --once
)

bench_idle() {
    [ "$(id -u)" = 0 ] || { skip idle "it needs root" && return; }
    setup_packages procps
    cmd_build
    cmd_engine
    {
        printf '%s, commit %s\n\n' "$(describe_processor)" "$(git rev-parse --short HEAD)"
        PROGRAMS=$CARGO_TARGET_DIR/release measure_idle
    } | tee bench/idle.txt
}
