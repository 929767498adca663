//! The cases that only `./dev test all` runs.

use super::*;

#[test]
fn packets_of_busy_servers_within_the_host_are_counted_in_the_kernel_as_root() {
    if !rerun::in_network_namespace() {
        return;
    }
    for address in LOCAL_ADDRESSES {
        let added = Command::new("ip").args(["address", "replace", address, "dev", "lo"]).status().unwrap();
        assert!(added.success(), "{address}");
    }
    // These packets are filtered either by the eBPF program on loopback or by the packet socket's filter.
    for (program, ebpf) in [(HTTP_PROGRAM, true), (REDIS_PROGRAM, false)] {
        check_packets(program, ebpf);
    }
}
