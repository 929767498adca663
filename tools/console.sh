# shellcheck shell=bash
# Progress and error output. Sourced by ./dev.

say() { printf '%s dev: %s\n' "$(date +%T)" "$*"; }

# fail WHAT HINT
fail() {
    printf '\ndev: failed: %s\n' "$1" >&2
    [ -z "${2:-}" ] || printf 'dev: hint: %s\n' "$2" >&2
    exit 1
}

# failure_hint LOG: suggests a fix for the error in the log.
failure_hint() {
    local network='resolv|name resolution|unable to connect|network is unreachable|timed? ?out'
    network+='|connection refused|failed to download|failed to fetch'
    if grep -qE 'No space left on device' "$1"; then
        echo "the disk is full: free some space, or set XDG_CACHE_HOME and CARGO_TARGET_DIR to a larger disk"
    elif grep -qE 'Could not get lock|is another process using it|frontend lock' "$1"; then
        echo "another apt or dpkg is running (unattended-upgrades?): wait for it to finish and retry"
    elif grep -qE 'dpkg was interrupted' "$1"; then
        echo "run 'dpkg --configure -a' as root and retry"
    elif grep -qiE "$network" "$1"; then
        echo "a download failed: check the network and the proxy, then retry" \
            "(mirrors of Debian's packages, crates.io, PyPI and npm are enough)"
    elif grep -qE 'Unable to locate package|has no installation candidate' "$1"; then
        echo "this distribution lacks a package; use Debian 12, Debian 13 or Ubuntu 24.04"
    else
        echo "see the output above; the full log is $1"
    fi
}

# logged WHAT COMMAND...: runs a command quietly, reports progress every 20 s, and explains failures.
logged() {
    local what=$1 log started=$SECONDS pid
    shift
    mkdir -p "$CACHE/log"
    log=$CACHE/log/$(tr -cs 'a-zA-Z0-9\n' '-' <<<"$what").log
    say "$what ..."
    (trap - ERR && "$@") >"$log" 2>&1 </dev/null &
    pid=$!
    while kill -0 "$pid" 2>/dev/null; do
        if (((SECONDS - started) % 20 == 19)); then say "$what: $((SECONDS - started + 1)) s so far"; fi
        sleep 1
    done
    if ! wait "$pid"; then
        tail -n 25 "$log" >&2
        fail "$what" "$(failure_hint "$log")"
    fi
}

# Describes this host's CPU, for the header of benchmark results.
describe_processor() {
    printf '%s, %s cores' "$(sed -n 's/^model name\s*: //p' /proc/cpuinfo | head -n1)" "$(nproc)"
}

as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif command -v sudo >/dev/null; then
        sudo "$@"
    else
        fail "'$1' needs root and there is no sudo" "run ./dev as root, or install sudo"
    fi
}
