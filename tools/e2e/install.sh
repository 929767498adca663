# shellcheck shell=bash
# The `install` step of ./dev test all: runs the README's line that installs from source, with this
# repository as the URL. Sourced by ./dev. Overlays in a private mount namespace keep the host unchanged.

# Runs in the new mount namespace. Arguments: a work directory, the README's line, and the cache.
install_in_overlays() {
    local dir
    for dir in /etc /usr/local /var/lib; do
        mkdir -p "$1/upper$dir" "$1/work$dir"
        mount -t overlay overlay -o "lowerdir=$dir,upperdir=$1/upper$dir,workdir=$1/work$dir" $dir
    done
    # The host's systemd must not start these services.
    [ ! -d /run/systemd ] || mount -t tmpfs tmpfs /run/systemd
    mkdir "$1/home" && cd "$1/home"
    bash -ec "$2"
    cd "$1" && rm -r home
    mount -t tmpfs tmpfs "$3"
    env -i PATH=/usr/local/bin:/usr/bin:/usr/sbin:/bin:/sbin unshare --net bash -euo pipefail -c \
        "$(declare -f use_installation); use_installation"
    umount "$3"
    for dir in node agent; do "$3/installed/$dir/install.sh" --uninstall; done
    [ ! -e /usr/local/bin/metaflow-agent ] && [ ! -e /usr/local/lib/metaflow/libchdb.so ]
}

# The node must serve its UI, and store a request that the agent has observed.
use_installation() {
    local sql="SELECT request_resource FROM l7_flow_log WHERE request_resource = '/installed'"
    ip link set lo up
    trap 'tail -n 5 ./*.log; kill $(jobs -p); wait' EXIT
    metaflow node --config /etc/metaflow/node.toml >node.log 2>&1 &
    metaflow-agent --config /etc/metaflow/agent.toml >agent.log 2>&1 &
    python3 -m http.server --bind 127.0.0.1 8080 >/dev/null 2>&1 &
    until [[ $(metaflow query "$sql" 2>&1) == *$'\n'*/installed* ]]; do
        ((SECONDS < 120))
        curl -s -o /dev/null http://127.0.0.1:8080/installed || true
        sleep 1
    done
    [[ $(curl -fsS http://127.0.0.1:20416/services) == *'src="/assets/'* ]]
}

check_install() (
    can_run_as_root install || return 0
    setup_build help2man iproute2
    line=$(grep -m1 -E '^git clone .*URL.*dev install' "$ROOT/README.md")
    work=$(mktemp -d)
    trap 'rm -rf --one-file-system "$work"' EXIT
    unshare --mount --propagation private bash -euo pipefail -c \
        "$(declare -f install_in_overlays use_installation); install_in_overlays \"\$@\"" \
        bash "$work" "${line/URL/file://$ROOT}" "$CACHE" ||
        fail "the installation from source" "see the output above"
)
