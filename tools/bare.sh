# shellcheck shell=bash
# ./dev bare: runs the getting-started commands in a fresh Debian chroot built by debootstrap. Sourced by
# ./dev. All mounts live in a private mount namespace and disappear with it.

BARE_SUITE=${BARE_SUITE:-bookworm}

bare_usage="usage: ./dev bare [--keep|--again] [SUBCOMMAND...]
  --keep    keep the chroot afterward
  --again   reuse the chroot from --keep with the current tree
  SUBCOMMAND is any of: setup engine build demo test ... (default: demo test)"

# Runs inside the new mount namespace. Arguments: the root directory, then the command.
bare_inside() {
    local root=$1
    shift
    mount --bind "$root" "$root"
    mount -t proc proc "$root/proc"
    mount --rbind /sys "$root/sys"
    mount --rbind /dev "$root/dev"
    exec chroot "$root" /usr/bin/env -i HOME=/root USER=root TERM="${TERM:-dumb}" \
        PATH=/usr/sbin:/usr/bin:/sbin:/bin \
        ${http_proxy:+http_proxy="$http_proxy"} ${https_proxy:+https_proxy="$https_proxy"} \
        /bin/bash -c 'cd /src && exec "$@"' bash "$@"
}

bare_run() {
    say "bare $BARE_SUITE: ./dev $*"
    local script
    script="set -euo pipefail; $(declare -f bare_inside); bare_inside \"\$@\""
    as_root unshare --mount --propagation private bash -c "$script" bash "$BARE_ROOT" ./dev "$@" ||
        fail "./dev $* in the chroot" "see the output above; --keep preserves the chroot in $BARE_ROOT"
}

# Creates the chroot in BARE_ROOT, with this host's CA certificates and proxy settings.
bare_create() {
    local file certificates=usr/local/share/ca-certificates
    as_root rm -rf --one-file-system "$BARE_ROOT"
    mkdir -p "$BARE_ROOT"
    logged "debootstrap $BARE_SUITE" as_root debootstrap --variant=minbase "$BARE_SUITE" "$BARE_ROOT"
    as_root cp /etc/resolv.conf "$BARE_ROOT/etc/resolv.conf"
    as_root mkdir -p "$BARE_ROOT/$certificates"
    as_root cp -r "/$certificates/." "$BARE_ROOT/$certificates/" 2>/dev/null || true
    for file in $(grep -rlsi proxy /etc/apt/apt.conf.d || true); do
        as_root cp "$file" "$BARE_ROOT/etc/apt/apt.conf.d/"
    done
}

cmd_bare() {
    local keep=0 again=0 subcommand
    while [[ "${1:-}" == -* ]]; do
        case $1 in
            --keep) keep=1 ;;
            --again) again=1 keep=1 ;;
            *) fail "unknown option $1" "$bare_usage" ;;
        esac
        shift
    done
    setup_packages debootstrap git ca-certificates
    BARE_ROOT=$CACHE/bare-$BARE_SUITE
    say "bare $BARE_SUITE in $BARE_ROOT"
    # shellcheck disable=SC2064 # expand the path now
    [ $keep = 1 ] || trap "as_root rm -rf --one-file-system '$BARE_ROOT'" EXIT
    if [ $again = 0 ] || [ ! -x "$BARE_ROOT/bin/bash" ]; then bare_create; fi
    as_root rm -rf "$BARE_ROOT/src"
    as_root mkdir -p "$BARE_ROOT/src"
    # shellcheck disable=SC2153 # set by ./dev
    (cd "$ROOT" && git ls-files -z --cached --others --exclude-standard |
        tar -c --null --files-from=- --ignore-failed-read) | as_root tar -x -C "$BARE_ROOT/src"
    [ $# -gt 0 ] || set -- demo test
    for subcommand in "$@"; do
        case $subcommand in
            demo) bare_run demo --once ;;
            *) bare_run "$subcommand" ;;
        esac
    done
    say "bare $BARE_SUITE: passed ($*)"
}
