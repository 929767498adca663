# shellcheck shell=bash
# Requests that get no response, or only headers, are reported as pending while the client waits. An upload in
# progress is not pending.

traffic() {
    serve 28030
    for number in 1 2 3; do background curl -s "shop.test:28030/wait=3600/$number"; done
    background curl -s shop.test:28030/body=3600
    head -c 10000000 /dev/zero >upload
    background curl -s --limit-rate 2k -T upload shop.test:28030/upload
    curl -s -o /dev/null shop.test:28030/fine
    # Sleep until the first minute boundary at which they have been pending for 10 s.
    sleep $((10 + (110 - $(date +%s) % 60) % 60))
}

actual() { query "SELECT Max(pending), Sum(request) FROM application WHERE server_port = 28030"; }

expected() { echo 4,1; }
