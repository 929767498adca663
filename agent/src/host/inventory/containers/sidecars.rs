//! Finds the sidecar proxy of each pod, by the names of its processes and containers. No I/O.

use std::net::IpAddr;

use metaflow_wire::Process;
use rustc_hash::FxHashMap;

use super::ContainerMap;
use crate::host::inventory::is_listed;
use crate::host::lookup::SidecarPods;

/// `processes` has each process with its network namespace, and `addresses` has those of a namespace unless
/// it is the host's. In each pod, the first of `names` that matches a process applies.
pub(in crate::host::inventory) fn find<'a>(
    names: &[String],
    processes: impl Iterator<Item = (&'a Process, u64)>,
    containers: &ContainerMap,
    addresses: impl Fn(u64) -> Option<&'a [IpAddr]>,
) -> SidecarPods {
    let mut ranks: FxHashMap<u64, Vec<(usize, u32)>> = FxHashMap::default();
    for (process, pod) in processes.filter(|(it, _)| !it.pod_uid.is_empty() && it.name != "pause") {
        let container = containers.get(&process.container_id);
        let container = container.and_then(|it| it.labels.get("io.kubernetes.container.name"));
        let rank = names.iter().position(|name| {
            is_listed(std::slice::from_ref(name), &process.name, "")
                || container.is_some_and(|container| container.contains(name.as_str()))
        });
        ranks.entry(pod).or_default().push((rank.unwrap_or(usize::MAX), process.pid));
    }
    let mut pods = SidecarPods::default();
    for (pod, mut ranks) in ranks {
        ranks.sort_unstable();
        let proxies = ranks.iter().take_while(|(rank, _)| *rank == ranks[0].0);
        // A proxy that is alone in its pod is the application.
        if let Some(addresses) = addresses(pod).filter(|_| proxies.clone().count() < ranks.len()) {
            pods.by_proxy_pid.extend(proxies.map(|(_, pid)| (*pid, pod)));
            pods.by_address.extend(addresses.iter().map(|address| (*address, pod)));
        }
    }
    pods
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// The indexes of the proxies among a pod's processes, which are written as `container/process`.
    fn proxies(pod: &[&str]) -> Vec<u32> {
        let (mut processes, mut containers) = (Vec::new(), ContainerMap::default());
        for (pid, (id, name)) in (0..).zip(pod.iter().filter_map(|it| it.split_once('/'))) {
            let container = super::super::pod(id, "web-1", "shop", id, "").unwrap();
            Arc::make_mut(&mut containers).insert(id.to_owned(), container);
            let [name, container_id, pod_uid] = [name, id, "uid"].map(str::to_owned);
            processes.push(Process { pid, name, container_id, pod_uid, ..Process::default() });
        }
        let names = crate::config::Requests::default().sidecars;
        let pods = find(&names, processes.iter().map(|it| (it, 1)), &containers, |_| Some(&[]));
        let mut pids: Vec<u32> = pods.by_proxy_pid.into_keys().collect();
        pids.sort_unstable();
        pids
    }

    #[test]
    fn a_proxy_is_a_sidecar_unless_it_is_the_application() {
        assert_eq!(proxies(&["web/nginx", "web/nginx", "app/php-fpm"]), [0, 1]);
        assert_eq!(proxies(&["app/nginx", "istio-proxy/pilot-agent", "istio-proxy/envoy"]), [1, 2]);
        assert_eq!(proxies(&["app/java", "auth-proxy/main"]), [1]);
        assert!(proxies(&["/pause", "web/nginx", "web/nginx"]).is_empty());
        assert!(proxies(&["app/java", "logs/vector"]).is_empty());
    }
}
