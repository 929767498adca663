# shellcheck shell=bash
# A unit at its CPU limit, a process near its limit of open files and a full accept queue show in the metrics.

UNIT=field-saturated

# The unit's cgroup in each hierarchy that is read, as systemd would create it.
cgroups() {
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        echo "/sys/fs/cgroup/$UNIT.service"
    else
        local root
        for root in /sys/fs/cgroup/{cpu,cpuacct,pids,unified}; do
            [ ! -d "$root" ] || echo "$root/$UNIT.service"
        done
    fi
}

traffic() {
    local cgroup pid
    cat >saturated.py <<'END'
import os, resource, socket, threading, time
resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
listener = socket.create_server(("127.0.0.1", 28720), backlog=1)
clients = [socket.socket() for _ in range(10)]
for client in clients:
    client.setblocking(False)
    client.connect_ex(("127.0.0.1", 28720))
while os.dup(0) < 189:
    pass
# Not the main thread, whose counters are those in /proc/PID.
def spin():
    while True:
        pass
threading.Thread(target=spin, daemon=True).start()
time.sleep(95)
END
    mapfile -t CGROUPS < <(cgroups)
    mkdir -p "${CGROUPS[@]}"
    for cgroup in "${CGROUPS[@]}"; do
        [ ! -e "$cgroup/cpu.max" ] || echo 5000 100000 >"$cgroup/cpu.max"
        [ ! -e "$cgroup/cpu.cfs_quota_us" ] || echo 5000 >"$cgroup/cpu.cfs_quota_us"
    done
    # shellcheck disable=SC2016 # The inner shell expands them.
    sh -c 'for it; do echo $$ >"$it/cgroup.procs"; done; exec python3 saturated.py' sh "${CGROUPS[@]}" &
    pid=$!
    wait "$pid"
    rmdir "${CGROUPS[@]}"
}

# Whether the largest value of a query in the last two hours is within these bounds.
is_within() {
    promql "max(max_over_time(($1)[2h:10s]))" |
        awk -v low="$2" -v high="$3" '{ print (low <= $1 && $1 <= high ? "yes" : $1) }'
}

actual() {
    local unit="{systemd_unit='$UNIT'}" size
    size=$(df -B1 --output=size / | tail -n1)
    is_within "systemd_unit_cpu_limit$unit" 0.05 0.05
    # It may run for a twentieth of the time.
    is_within "irate(systemd_unit_cpu_throttled_time_seconds_total${unit}[1m])" 0.5 1
    is_within "irate(process_cpu_wait_time_seconds_total${unit}[1m])" 0.7 1.05
    # It may have inherited a descriptor with a high number.
    is_within "process_file_descriptor_count$unit / process_file_descriptor_limit" 0.95 0.96
    is_within "increase(system_network_listen_overflows_total[2m])" 8 10000
    is_within "system_filesystem_limit_bytes{system_filesystem_mountpoint='/'}" "$size" "$size"
}

expected() { printf 'yes\n%.0s' {1..6}; }
