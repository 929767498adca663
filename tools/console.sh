# shellcheck shell=bash
# Progress and error output, and running commands as root. Sourced by ./dev.

say() { printf '%s dev: %s\n' "$(date +%T)" "$*"; }

# fail WHAT HINT
fail() {
    printf '\ndev: failed: %s\n' "$1" >&2
    [ -z "${2:-}" ] || printf 'dev: hint: %s\n' "$2" >&2
    exit 1
}

# skip NAME REASON: reports a check that cannot run on this host. `./dev test --strict` fails on it.
skip() {
    say "skipped $1: $2" >&2
    echo "$1" >>"${METAFLOW_SKIP_LOG:-/dev/null}"
}

have() {
    local tool
    for tool in "$@"; do command -v "$tool" >/dev/null || return 1; done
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
    local what=$1 log started=$SECONDS reported=$SECONDS pid
    shift
    mkdir -p "$CACHE/log"
    log=$CACHE/log/$(tr -cs 'a-zA-Z0-9\n' '-' <<<"$what").log
    say "$what ..."
    (trap - ERR && "$@") >"$log" 2>&1 </dev/null &
    pid=$!
    while kill -0 "$pid" 2>/dev/null; do
        if ((SECONDS - reported >= 20)); then
            reported=$SECONDS
            say "$what: $((SECONDS - started)) s so far"
        fi
        sleep 0.2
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

is_root() { [ "$(id -u)" = 0 ]; }

# can_run_as_root STEP: for steps whose scripts need root throughout. Only `./dev test all` goes on without.
can_run_as_root() {
    is_root && return
    [ -n "${IS_TEST_ALL:-}" ] || fail "$1 needs root" "run it as root, preferably in a virtual machine"
    skip "$1" "it needs root"
    return 1
}

# require_root PURPOSE: prompts for sudo's password now, and keeps sudo's ticket valid until ./dev exits, so
# that no prompt follows a long build.
require_root() {
    if is_root || [ -n "${METAFLOW_HAS_SUDO:-}" ]; then return; fi
    have sudo || fail "root is needed $1, and there is no sudo" "run ./dev as root, or install sudo"
    say "sudo is needed $1"
    # `sudo -v` would prompt even with NOPASSWD, if any other rule for this user lacks it.
    sudo true || fail "sudo" "run ./dev in a terminal as a user who may use sudo, or as root"
    export METAFLOW_HAS_SUDO=1
    # The pipe closes when ./dev exits, which ends the loop. A status above 128 is the timeout.
    exec {SUDO_KEEPALIVE}> >(
        trap - ERR
        exec >/dev/null 2>&1
        while read -rt 30 || (($? > 128)) && kill -0 $$; do sudo -nv || true; done
    )
}

as_root() {
    if is_root; then
        "$@"
    else
        have sudo || fail "'$1' needs root and there is no sudo" "run ./dev as root, or install sudo"
        sudo "$@"
    fi
}
