# shellcheck shell=bash
# Shared by the protocol_* cases, which set PEER to a function in run.py, and PACKAGES to what it needs.
#
# The servers are unpacked into the cache instead of installed, so that none of them starts at boot.

PEERS=$CACHE/peers

# Downloads and unpacks these packages, and those of their dependencies that are not installed.
unpack_with_dependencies() {
    local planned
    update_package_index
    planned=$(planned_packages "$@") || return
    # shellcheck disable=SC2086 # a list of names
    unpack_packages "$PEERS/root" "$@" $planned
}

install_peer_clients() {
    local list=$FIELD/peers/requirements.txt
    if ! cmp -s "$list" "$PEERS/python/installed.txt"; then
        logged "fetch the protocol clients" pip_install "$PEERS/python" "$list"
        cp "$list" "$PEERS/python/installed.txt"
    fi
}

unpack_peer() {
    install_peer_clients
    if [ "$(cat "$PEERS/$PEER.unpacked" 2>/dev/null)" != "${PACKAGES[*]}" ]; then
        logged "unpack ${PACKAGES[*]}" unpack_with_dependencies "${PACKAGES[@]}"
        echo "${PACKAGES[*]}" >"$PEERS/$PEER.unpacked"
    fi
}

prepare() { unpack_peer; }

traffic() {
    local root=$PEERS/root libraries
    libraries=lib/$(uname -m)-linux-gnu
    mkdir "$PEER" && cd "$PEER" &&
        PEER_ROOT=$root PATH=$PATH:/usr/sbin:$root/usr/bin:$root/usr/sbin:$CACHE/conda/mongodb/bin \
            LD_LIBRARY_PATH=$root/usr/$libraries:$root/$libraries:$root/usr/lib \
            PYTHONPATH=$root/usr/lib/python3/dist-packages:/usr/lib/python3/dist-packages \
            timeout 300 "$PEERS/python/bin/python" -B "$FIELD/peers/run.py" "$PEER"
}

# The client's process and the server's must both have what the client counted, and so must the metrics.
actual() {
    local server types sums="Sum(request), Sum(error)"
    server="server_port = $(cat "$DEMO/$PEER/port")"
    types=$(cut -d, -f1 "$DEMO/$PEER/ledger" | sed "s/.*/'&'/" | paste -sd,)
    query "SELECT Enum(observation_point), Enum(l7_protocol), request_type, $sums FROM l7_flow_log
        WHERE $server AND request_type IN ($types) AND Enum(observation_point) IN ('c-p', 's-p')
        GROUP BY 1, 2, 3" | LC_ALL=C sort
    diff <(query "SELECT $sums FROM application WHERE $server") \
        <(query "SELECT $sums FROM l7_flow_log WHERE $server AND Enum(observation_point) = 's-p'")
}

expected() {
    sed "s/.*/c-p,$PROTOCOL,&\ns-p,$PROTOCOL,&/" "$DEMO/$PEER/ledger" 2>&1 | LC_ALL=C sort
}
