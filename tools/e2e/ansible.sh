# shellcheck shell=bash
# ./dev ansible: deploys the example inventory to test hosts over SSH, runs the playbook again, and upgrades.
# Sourced by ./dev; hosts.sh starts the hosts.

# playbook NAME [OPTION...]: logs to $DEMO/log/NAME.
playbook() {
    say "ansible: $1 ..."
    ip netns exec "$NETWORK" env ANSIBLE_PIPELINING=1 ansible-playbook "$ROOT/deploy/ansible/playbook.yml" \
        --inventory "$ROOT/deploy/ansible/inventory.yml" --extra-vars "@$DEMO/variables.yml" "${@:2}" \
        >"$DEMO/log/$1" 2>&1 </dev/null
}

start_inventory() {
    local name address suite
    ssh-keygen -q -t ed25519 -N '' -f "$DEMO/share/key"
    while read -r name address; do
        if [[ $name == eu* ]]; then suite=bookworm; else suite=trixie; fi
        host_start "$name" $suite "$address"
        on "$name" install -D -m600 /mnt/key.pub /root/.ssh/authorized_keys
    done < <(sed -n 's/^ *\(.*\): {ansible_host: \([0-9.]*\).*/\1 \2/p' "$ROOT/deploy/ansible/inventory.yml")
    # The hosts share a kernel, which only one agent can trace.
    cat >"$DEMO/variables.yml" <<END
ansible_ssh_private_key_file: $DEMO/share/key
ansible_ssh_args: -F /dev/null -o ControlMaster=auto -o ControlPersist=30s -o StrictHostKeyChecking=no
  -o UserKnownHostsFile=/dev/null -o ControlPath=$DEMO/ssh-%h
ansible_user: root
ansible_python_interpreter: /usr/bin/python3
metaflow_packages: $DEMO/share
metaflow_secrets: $DEMO/secrets
metaflow_command: $METAFLOW_BINARIES/metaflow
metaflow_agent_config: {ebpf: {enabled: "off"}, labels: {a.b: c}, capture: {excluded_ports: [22, 20416]}}
END
    on us-web systemd-run --quiet python3 -m http.server --bind 0.0.0.0 --directory /srv 8080
}

# at_node ADDRESS ARGUMENT...: runs the command line against a node, as the role's user `admin`.
at_node() {
    METAFLOW_URL=https://$1:20416 METAFLOW_CA=$DEMO/secrets/tls/ca.crt \
        METAFLOW_TOKEN=$(cat "$DEMO/secrets/token-admin") \
        ip netns exec "$NETWORK" "$METAFLOW_BINARIES/metaflow" "${@:2}"
}

# counts_requests ADDRESS NUMBER: the agents of both regions have stored that many requests.
counts_requests() {
    at_node "$1" query -o csv "SELECT Count(row), agent FROM l7_flow_log WHERE server_port = 8080
        GROUP BY agent" | tail -n +2 | cut -d, -f1 | diff - <(printf '%s\n' "$2" "$2")
}

has_agents() { [ "$(at_node "$1" ctl agent list -o csv | grep -c -e '-web')" = 2 ]; }

# check_cluster TOTAL: sends ten requests from one region to the other.
check_cluster() {
    local address
    eventually eu-1 60 "both agents" has_agents 10.1.0.1
    on eu-web curl -fsS -o /dev/null 'http://10.2.1.1:8080/?[1-10]' >/dev/null
    for address in 10.1.0.2 10.2.0.1; do
        eventually eu-1 60 "$1 requests at $address" counts_requests $address "$1"
        eventually eu-1 60 "a healthy cluster at $address" at_node $address ctl status
    done
}

# Prints a line for each service, which changes when it restarts.
service_starts() {
    local name
    for name in "${!HOST_PIDS[@]}"; do
        on "$name" systemctl show --value -p Id,InvocationID 'metaflow-*' | xargs -n2 echo "$name"
    done | sort
}

cmd_ansible() {
    local before new=99.0.0
    hosts_begin ansible
    setup_packages ansible-core openssh-client
    test_packages deb
    start_inventory
    playbook install --extra-vars "metaflow_version=$(workspace_version)" || demo_fail "the playbook" install
    check_cluster 10

    before=$(service_starts)
    playbook again --extra-vars "metaflow_version=$(workspace_version)" || demo_fail "the second run" again
    if grep -q 'changed=[1-9]' "$DEMO/log/again" || [ "$before" != "$(service_starts)" ]; then
        grep -B1 ^changed "$DEMO/log/again" >&2 || true
        demo_fail "the second run changed something" again
    fi

    test_packages --version $new deb
    playbook upgrade --extra-vars metaflow_version=$new || demo_fail "the upgrade" upgrade
    if grep -xFf <(echo "$before") <(service_starts); then
        fail "the upgrade did not restart these services"
    fi
    check_cluster 20

    before=$(service_starts)
    if playbook mistake --extra-vars "{metaflow_version: $new, metaflow_node_config: {no_such_key: 1}}" ||
        ! grep -q no_such_key "$DEMO/log/mistake"; then
        demo_fail "an invalid setting must fail the run and be named" mistake
    fi
    [ "$before" = "$(service_starts)" ] || fail "an invalid setting restarted a service"
    if on eu-1 grep -q no_such_key /etc/metaflow/node.toml; then fail "an invalid setting was written"; fi
    say "ansible: deployed, changed nothing in a second run, upgraded, and stopped at an invalid setting"
}
