# shellcheck shell=bash
# Requests that the client abandons are reported as timeouts immediately.

traffic() {
    serve 28013
    seq 20 | xargs -P10 -I{} curl -s -m1 "127.0.0.1:28013/wait=30/{}" || true
    curl -s -o /dev/null 127.0.0.1:28013/fine
}

actual() { query "SELECT Sum(request), Sum(error), Sum(timeout) FROM application WHERE server_port = 28013"; }

expected() { echo 21,0,20; }
