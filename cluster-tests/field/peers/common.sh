# shellcheck shell=bash
# Shared by the protocol_* cases, which are the rows of the protocol matrix. They set PEER to a function in
# protocols.py, and PACKAGES to what it needs.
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
    if [ "$(cat "$PEERS/$PEER.unpacked" 2>/dev/null)" != "${PACKAGES[*]:-}" ]; then
        logged "unpack ${PACKAGES[*]}" unpack_with_dependencies "${PACKAGES[@]}"
        echo "${PACKAGES[*]}" >"$PEERS/$PEER.unpacked"
    fi
}

prepare() { unpack_peer; }

# PORT is for plaintext, and the port 50 above it for TLS. TLS names the processes whose TLS can be read.
# TLS is first, because the log does not show that probes were detached when an earlier server exited.
transports() { echo ${TLS:+tls} plain; }

traffic() {
    local root=$PEERS/root libraries transport options
    libraries=lib/$(uname -m)-linux-gnu
    mkdir "$PEER" && cd "$PEER" || return
    certificate server
    cat server.crt server.key >server.pem
    # PostgreSQL runs as nobody, and refuses a key that others can read.
    chown nobody server.key
    for transport in $(transports); do
        options=("$PORT")
        [ "$transport" = plain ] || options=($((PORT + 50)) tls)
        mkdir "$transport"
        PEER_ROOT=$root PATH=$PATH:/usr/sbin:$root/usr/bin:$root/usr/sbin:$CACHE/conda/mongodb/bin \
            LD_LIBRARY_PATH=$root/usr/$libraries:$root/$libraries:$root/usr/lib AGENT_LOG=$DEMO/log/agent \
            PYTHONPATH=$root/usr/lib/python3/dist-packages:/usr/lib/python3/dist-packages \
            env -C "$transport" timeout 300 "$PEERS/python/bin/python" -B "$FIELD/peers/protocols.py" \
            "$PEER" "${options[@]}" || return
    done
}

points() { if [ "$1" = plain ]; then echo c-p s-p; else echo "$TLS"; fi; }

# Both processes must have what the clients counted, and so must the metrics.
actual() {
    local transport server types points sums="Sum(request), Sum(error), Sum(timeout)"
    for transport in $(transports); do
        server="server_port = $(cat "$DEMO/$PEER/$transport/port")"
        types=$(cut -d, -f1 "$DEMO/$PEER/$transport/c-p" | sed "s/.*/'&'/" | paste -sd,)
        points=$(points "$transport" | sed "s/[^ ]*/'&'/g; s/ /,/")
        query "SELECT Enum(observation_point), Enum(l7_protocol), request_type, $sums FROM l7_flow_log
            WHERE $server AND request_type IN ($types) AND Enum(observation_point) IN ($points)
            GROUP BY 1, 2, 3" | LC_ALL=C sort | sed "s/^/$transport,/"
        diff <(query "SELECT $sums FROM application_map WHERE $server") \
            <(query "SELECT $sums FROM l7_flow_log WHERE $server AND Enum(observation_point) = 'c-p'")
        # No latency includes the five seconds for which the connections were idle.
        query "SELECT request_type, rrt, ttlb FROM l7_flow_log WHERE $server AND request_type IN ($types)
            AND Enum(response_status) = 'normal' AND (rrt >= 5000000 OR ttlb >= 5000000)"
    done
}

expected() {
    local transport point
    for transport in $(transports); do
        for point in $(points "$transport"); do
            sed "s/^/$transport,$point,$PROTOCOL,/" "$DEMO/$PEER/$transport/$point" 2>&1 | LC_ALL=C sort
        done
    done
}
