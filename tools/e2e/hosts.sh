# shellcheck shell=bash
# Test hosts: minimal Debian systems that boot systemd in containers, on a private network. Sourced by ./dev;
# `start` and `alive` are defined in demo.sh.

# None of these is a dependency of MetaFlow's packages. The tests use them for traffic, Ansible and RPMs.
HOST_PACKAGES=systemd,systemd-sysv,dbus,python3,curl,openssl,iproute2,procps,openssh-server,rpm
declare -A HOST_PIDS=()

# hosts_begin STEP: creates the network, or exits if test hosts cannot run here.
hosts_begin() {
    can_run_as_root "$1" || exit 0
    if [ "$(uname -m)" != x86_64 ]; then
        skip "$1" "it needs x86_64"
        exit 0
    fi
    setup_packages debootstrap debian-archive-keyring systemd-container iproute2 procps
    DEMO=$(mktemp -d /var/tmp/metaflow.XXXXXX)
    NETWORK=${DEMO##*/}
    HOSTS_CGROUP=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)/$NETWORK
    mkdir "$DEMO/log" "$DEMO/share"
    trap hosts_stop EXIT
    trap 'exit 143' INT TERM HUP
    ip netns add "$NETWORK"
    ip -n "$NETWORK" -batch - <<END
link set lo up
link add name switch up type bridge
address add 10.0.0.1/14 dev switch
END
}

hosts_stop() {
    local name files=$DEMO
    trap '' INT TERM
    # Killing a container's init ends all of its processes.
    kill -KILL "${HOST_PIDS[@]}" 2>/dev/null || true
    DEMO=$DEMO/none
    demo_stop
    for name in $(ip netns list | grep -o "^${NETWORK}[^ ]*"); do ip netns delete "$name"; done
    find "$HOSTS_CGROUP" -depth -type d -delete 2>/dev/null || true
    rm -rf --one-file-system "$files"
}

# test_packages OPTION...: packages the debug binaries, or those in METAFLOW_BINARIES, into $DEMO/share.
test_packages() {
    if [ -z "${METAFLOW_BINARIES:-}" ]; then
        # In a subshell, because these replace the EXIT trap.
        (build_quickly)
        METAFLOW_BINARIES=$CARGO_TARGET_DIR/debug
    fi
    "$ROOT/dev" package --quick --binaries "$METAFLOW_BINARIES" --output "$DEMO/share" "$@"
}

# host_image SUITE: creates the read-only root of that Debian release, and sets HOST_IMAGE.
host_image() {
    HOST_IMAGE=$CACHE/bare-host-$1
    [ "$(cat "$HOST_IMAGE/packages" 2>/dev/null)" != "$HOST_PACKAGES" ] || return 0
    rm -rf --one-file-system "$HOST_IMAGE"
    logged "debootstrap $1" debootstrap --variant=minbase --include="$HOST_PACKAGES" "$1" "$HOST_IMAGE"
    echo "$HOST_PACKAGES" >"$HOST_IMAGE/packages"
}

# host_boot NAME IMAGE DIR NETNS CGROUP: runs in a new mount namespace. systemd gets cgroup v2 even if this
# machine uses v1.
host_boot() {
    mount -t overlay overlay -o "lowerdir=$2,upperdir=$3/upper,workdir=$3/work" "$3/root"
    systemd-id128 new >"$3/root/etc/machine-id"
    echo "$1" >"$3/root/etc/hostname"
    echo force-unsafe-io >"$3/root/etc/dpkg/dpkg.cfg.d/fast"
    mkdir -p "$5" /run/systemd/nspawn
    echo $$ >"$5/cgroup.procs"
    mount -t cgroup2 cgroup2 /sys/fs/cgroup 2>/dev/null || true
    mount -t tmpfs tmpfs /run/systemd/nspawn
    exec systemd-nspawn --boot --directory "$3/root" --machine "$1" --register=no --keep-unit \
        --link-journal=no --resolv-conf=off --console=pipe --network-namespace-path="$4" \
        --capability=all --bind-ro="$3/../share:/mnt" \
        --system-call-filter="bpf perf_event_open $(echo landlock_{create_ruleset,add_rule,restrict_self})"
}

# host_start NAME SUITE ADDRESS: boots a host, with $DEMO/share at /mnt. The address must be in 10.0.0.0/14.
host_start() {
    local namespace=$NETWORK-$1
    host_image "$2"
    mkdir -p "$DEMO/$1"/{upper,work,root}
    ip netns add "$namespace"
    ip -n "$NETWORK" link add "$1" up master switch type veth peer eth0 netns "$namespace"
    ip -n "$namespace" -batch - <<END
link set lo up
link set eth0 up
address add $3/14 dev eth0
END
    start "$1" unshare --mount bash -ec "$(declare -f host_boot); host_boot \"\$@\"" bash \
        "$1" "$HOST_IMAGE" "$DEMO/$1" "/run/netns/$namespace" "$HOSTS_CGROUP/$1"
    until_true 60 "the init of $1" pgrep --exact --parent "${DEMO_PIDS[-1]}" systemd
    HOST_PIDS[$1]=$(pgrep --exact --parent "${DEMO_PIDS[-1]}" systemd)
    until_true 120 "$1 to boot" on "$1" systemctl is-active multi-user.target
}

# on HOST COMMAND...
on() {
    nsenter --target "${HOST_PIDS[$1]}" --mount --uts --ipc --net --pid --root --wd \
        env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root DEBIAN_FRONTEND=noninteractive "${@:2}"
}

# host_fail HOST WHAT
host_fail() {
    on "$1" journalctl --no-pager --lines 40 --unit 'metaflow*' >&2 || true
    fail "$1: $2" "see the journal above"
}

# assert_on HOST WHAT SCRIPT
assert_on() { on "$1" bash -ec "$3" || host_fail "$1" "$2"; }

# eventually HOST SECONDS WHAT COMMAND...: runs the command on this machine until it succeeds.
eventually() {
    local end=$((SECONDS + $2))
    until "${@:4}" >"$DEMO/last" 2>&1; do
        if ((SECONDS > end)); then cat "$DEMO/last" >&2 && host_fail "$1" "timed out waiting for $3"; fi
        sleep 1
    done
}
