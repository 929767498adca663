# shellcheck shell=bash
# A trace leads to the metrics of its process, its virtual machine, and the hypervisor that a file names.

prepare() { setup_senders; }

# This host plays the virtual machine. The hypervisor is a second agent with its own host name and no capture.
start_hypervisor() {
    cat >inventory.json <<END
{"source": "inventory", "resources": [
  {"kind": "hypervisor", "key": "kvm-3"},
  {"kind": "chost", "key": "$HOSTNAME", "places": ["$(hostname -I | cut -d' ' -f1)"],
   "parents": {"hypervisor": "kvm-3"}}]}
END
    cat >hypervisor.toml <<END
data_dir = "$DEMO/hypervisor"
machine_id = "kvm-3"
servers = ["127.0.0.1:$GRPC_PORT"]
capture.interfaces = ["none"]
ebpf.enabled = "off"
metrics.interval = "5s"
discovery.files = ["$DEMO/inventory.json"]
END
    # shellcheck disable=SC2016 # expanded by the child
    background unshare --uts --pid --fork --mount-proc sh -c \
        'hostname kvm-3 && "$0" --config hypervisor.toml' "$CARGO_TARGET_DIR/debug/metaflow-agent"
}

has_parent() {
    curl -s -o /dev/null 127.0.0.1:28679/ready
    has_rows "SELECT pid_1 FROM l7_flow_log WHERE server_port = 28679 AND hypervisor_1 = 'kvm-3' LIMIT 1"
}

traffic() {
    use_senders
    start_hypervisor
    shop otel-py guest 28679
    until_true 120 "the hypervisor tag" has_parent
    curl -s -o /dev/null -H 'traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01' \
        127.0.0.1:28679/order/1
}

actual() {
    query "$(documented 'From a trace to its process, virtual machine and hypervisor')" | cut -d, -f1-3 | sort
}

expected() {
    printf '%s\n' hypervisor,kvm-3,system_cpu_load_average_1m process,guest.py,process_memory_usage_bytes \
        "virtual machine,$HOSTNAME,system_cpu_load_average_1m"
}
