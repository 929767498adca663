# shellcheck shell=bash
# Workers that block waiting for jobs do not inflate the server's latency.

traffic() {
    background redis-server --port 28011 --bind 127.0.0.1 --save ""
    wait_for_port 28011
    local worker workers=()
    for worker in 1 2 3; do
        redis-cli -p 28011 -r 4 BLPOP "jobs:$worker" 2 >/dev/null &
        workers+=("$!")
    done
    redis-cli -p 28011 -r 500 -i 0.01 GET price >/dev/null
    wait "${workers[@]}"
}

actual() {
    query "SELECT Sum(request), Sum(error), Sum(timeout) FROM application WHERE server_port = 28011"
    # Microseconds.
    query "SELECT Max(rrt) FROM application WHERE server_port = 28011" |
        awk '{ print ($1 < 500000) ? "fast" : "slow: " $1 " us" }'
}

expected() {
    echo 512,0,0
    echo fast
}
