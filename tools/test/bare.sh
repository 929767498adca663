# shellcheck shell=bash
# ./dev bare: runs the README's commands as a new user would: in a fresh Debian, from a terminal, as an
# ordinary user whose sudo needs a password. Sourced by ./dev. All mounts live in a private mount namespace
# and disappear with it.

BARE_SUITE=${BARE_SUITE:-bookworm}
BARE_USER=newcomer
# Unused on the host, whose users must not own the processes and files of an account with sudo.
BARE_UID=60416

bare_usage="usage: ./dev bare [--keep|--again] [--with-rust] [SUBCOMMAND...]
  --keep       keep the system afterward
  --again      reuse the system from --keep with the current tree
  --with-rust  preinstall this host's Rust toolchain
  SUBCOMMAND is any of: setup engine build demo check test ... (default: demo test)"

# Runs inside the new mount namespace. Arguments: the root directory, the user, then the command.
bare_inside() {
    local root=$1 user=$2
    shift 2
    mount --bind "$root" "$root"
    # The cache may be on a file system that would disarm sudo.
    mount -o remount,bind,suid "$root"
    mount -t proc proc "$root/proc"
    mount --rbind /sys "$root/sys"
    mount --rbind /dev "$root/dev"
    # Unlike chroot, this lets the tests create namespaces of their own.
    cd "$root" && pivot_root . mnt && hash -r && umount --lazy /mnt
    cd "/home/$user/metaflow"
    exec setpriv --reuid="$user" --regid="$user" --init-groups \
        env -i HOME="/home/$user" USER="$user" TERM=dumb PATH=/usr/local/bin:/usr/bin:/bin \
        ${http_proxy:+http_proxy="$http_proxy"} ${https_proxy:+https_proxy="$https_proxy"} "$@"
}

bare_run() {
    say "bare $BARE_SUITE: ./dev $*"
    local script
    script="set -euo pipefail; $(declare -f bare_inside); bare_inside \"\$@\""
    as_root env PASSWORD="$BARE_PASSWORD" /usr/bin/python3 "$ROOT/tools/test/terminal.py" \
        unshare --mount --propagation private bash -c "$script" bash "$BARE_ROOT" $BARE_USER ./dev "$@" ||
        fail "./dev $* on the bare system" "see the output above; --keep preserves it in $BARE_ROOT"
}

# Creates the system in BARE_ROOT, with this host's CA certificates and proxy settings.
bare_create() {
    local file certificates=usr/local/share/ca-certificates
    as_root rm -rf --one-file-system "$BARE_ROOT"
    as_root mkdir -p "$BARE_ROOT"
    logged "debootstrap $BARE_SUITE" \
        as_root debootstrap --variant=minbase --include=sudo "$BARE_SUITE" "$BARE_ROOT"
    as_root cp /etc/resolv.conf /etc/hosts "$BARE_ROOT/etc"
    as_root mkdir -p "$BARE_ROOT/$certificates"
    as_root cp -R "/$certificates/." "$BARE_ROOT/$certificates/" 2>/dev/null || true
    for file in $(grep -rlsi proxy /etc/apt/apt.conf.d || true); do
        as_root cp "$file" "$BARE_ROOT/etc/apt/apt.conf.d/"
    done
    as_root chroot "$BARE_ROOT" useradd --create-home --key HOME_MODE=0700 --key UID_MAX=$BARE_UID \
        --uid $BARE_UID --groups sudo $BARE_USER
}

bare_copy_tree() {
    local tree=/home/$BARE_USER/metaflow
    as_root rm -rf "$BARE_ROOT$tree"
    as_root mkdir "$BARE_ROOT$tree"
    (cd "$ROOT" && git ls-files -z --cached --others --exclude-standard |
        tar -c --null --files-from=- --ignore-failed-read) | as_root tar -x -C "$BARE_ROOT$tree"
    as_root chroot "$BARE_ROOT" chown -R $BARE_USER: "$tree"
}

# Lists what ./dev must not leave behind: anything that starts at boot, running processes, and files in the
# home directory that the user does not own.
bare_footprint() {
    # shellcheck disable=SC2016 # expanded by the child
    as_root bash -c 'cd "$0"
        find etc/systemd etc/rc?.d -type l ! -name "K*" -printf "enabled: /%p\n"
        find usr/sbin -name policy-rc.d -printf "blocks all services: /%p\n"
        find home -mindepth 1 ! -uid "$1" -prune -printf "owned by another user: /%p\n"
        for process in /proc/[0-9]*; do
            if [ "$process/root" -ef . ]; then echo "running: $(tr "\0" " " <"$process/cmdline")"; fi
        done' "$BARE_ROOT" $BARE_UID | sort
}

cmd_bare() {
    local keep=0 again=0 with_rust=0 subcommand before left
    while [[ "${1:-}" == -* ]]; do
        case $1 in
            --keep) keep=1 ;;
            --again) again=1 keep=1 ;;
            --with-rust) with_rust=1 ;;
            *) fail "unknown option $1" "$bare_usage" ;;
        esac
        shift
    done
    require_root "to create the bare system"
    setup_packages debootstrap debian-archive-keyring git ca-certificates python3
    BARE_ROOT=$CACHE/bare-$BARE_SUITE
    say "bare $BARE_SUITE in $BARE_ROOT"
    # shellcheck disable=SC2064 # expand the path now
    [ $keep = 1 ] || trap "as_root rm -rf --one-file-system '$BARE_ROOT'" EXIT
    if [ $again = 0 ] || [ ! -x "$BARE_ROOT/bin/bash" ]; then bare_create; fi
    if [ $with_rust = 1 ]; then
        setup_rust
        as_root cp -Ru "$(cd "$ROOT" && rustc --print sysroot)"/{bin,lib} "$BARE_ROOT/usr/local"
    fi
    BARE_PASSWORD=$SRANDOM$SRANDOM
    as_root chroot "$BARE_ROOT" chpasswd <<<"$BARE_USER:$BARE_PASSWORD"
    bare_copy_tree
    before=$(bare_footprint)
    [ $# -gt 0 ] || set -- demo test
    for subcommand in "$@"; do
        case $subcommand in
            demo) timed "./dev demo --once" bare_run demo --once ;;
            *) timed "./dev $subcommand" bare_run "$subcommand" ;;
        esac
        left=$(comm -13 <(echo "$before") <(bare_footprint))
        [ -z "$left" ] || fail "./dev $subcommand left this behind:"$'\n'"$left"
    done
    printf '%s\n' "${STEP_TIMES[@]}"
    say "bare $BARE_SUITE: passed, and no service is enabled or running"
}
