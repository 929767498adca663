# shellcheck shell=bash
# Clients have their own names if they are short-lived, reuse a PID, or wait long for a hung server.

traffic() {
    local port number pid hung
    for port in 28462 28463 28464; do serve "$port"; done
    seq 20 | xargs -P20 -I{} curl -s -m12 "shop.test:28462/wait=30/{}" &
    hung=$!
    for number in $(seq 30); do curl -s -o /dev/null "shop.test:28463/$number"; done
    # These live long enough to be in the inventory.
    for number in $(seq 10); do sleep 4 & echo "$!"; done >ended-pids
    sleep 6
    while read -r pid; do
        echo $((pid - 1)) >/proc/sys/kernel/ns_last_pid
        curl -s -o /dev/null "shop.test:28464/$pid"
    done <ended-pids
    wait "$hung" || true
}

prepare() { [ -w /proc/sys/kernel/ns_last_pid ] || skip_case "it needs to choose PIDs"; }

actual() {
    query "SELECT server_port, process_0, Sum(request) FROM application_map
        WHERE server_port IN (28462, 28463, 28464) GROUP BY 1, 2 ORDER BY 1"
    query "SELECT process_0, Sum(request) FROM requests WHERE server_port IN (28462, 28463, 28464)
        GROUP BY 1"
}

expected() { printf '%s\n' 28462,curl,20 28463,curl,30 28464,curl,10 curl,60; }
