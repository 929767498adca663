//! Helpers for eBPF maps. Each program group gets all of the object's maps, even those it does not use.

use aya::{
    Ebpf, EbpfLoader,
    maps::{Map, MapData, MapError, PerCpuArray},
};

use super::explain;

/// Shrinks the maps that a group does not use to the minimum size.
pub(super) fn shrink(loader: &mut EbpfLoader<'_>, used: &[&str]) {
    const LARGE: [&str; 22] = [
        "BRIEF",
        "CALLS",
        "FILE_CALLS",
        "GO_CALLS",
        "GO_PROCESSES",
        "GO_REPORTED",
        "INTERPRETERS",
        "LOST",
        "MESSAGES",
        "NAMED",
        "OPERATIONS",
        "PROCESSES",
        "RUSTLS_CALLS",
        "SAMPLED",
        "SOCKETS",
        "THREAD_POOLS",
        "TLS_CALLS",
        "TOKIO_POLLS",
        "TOKIO_WAITS",
        "TOKIO_WAKES",
        "TURNS",
        "WAITING",
    ];
    for map in LARGE.iter().filter(|map| !used.contains(map)) {
        loader.map_max_entries(map, 1);
    }
}

pub(super) fn take_map<M: TryFrom<Map, Error = MapError>>(ebpf: &mut Ebpf, name: &str) -> Result<M, String> {
    let map = ebpf.take_map(name).ok_or_else(|| format!("map {name} not found in the eBPF object"))?;
    M::try_from(map).map_err(|error| explain(&error))
}

/// Sums a counter over all CPUs.
pub(super) fn sum(counters: &PerCpuArray<MapData, u64>, index: u32) -> u64 {
    counters.get(&index, 0).map_or(0, |values| values.iter().copied().sum())
}
