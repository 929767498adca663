//! Builds the labeler's view from an inventory, replacing strings with IDs in a single dictionary request.

use std::{
    borrow::Cow,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use metaflow_schema::{address::ip_cell, enums::Kind, service::Qualifiers};
use metaflow_wire as wire;

use super::{
    discovery::parse_key,
    inventory::{Address, Inventory, Listener},
    metadata,
};
use crate::labeler::{AgentView, HostTags, ListenSocket, PodRef, ProcessTags, Subnet, service_of_unit};
use crate::metadata::ids::IdResolver;

/// Builds an agent's view. `around` holds the host's parent resources, such as its region and zone.
pub(super) fn build<N: IdResolver>(
    inventory: &Inventory,
    mut host: HostTags,
    around: Vec<wire::ResourceKey>,
    names: &N,
) -> Result<AgentView, N::Error> {
    let subnets: Vec<_> = inventory.addresses().iter().filter_map(subnet).collect();
    let around: Vec<_> = around.into_iter().filter_map(parse_key).collect();
    let known: Vec<_> = inventory.processes().collect();
    let declared: Vec<_> = known.iter().map(declared_service).collect();
    // Group by kind: the dictionary takes a lock for each run of the same kind.
    let processes = || known.iter();
    let wanted: Vec<(Kind, &str)> = processes()
        .map(|process| (Kind::Process, process.name.as_str()))
        .chain(processes().map(|process| (Kind::Unit, service_of_unit(&process.unit))))
        .chain(declared.iter().map(|key| (Kind::Unit, &**key)))
        .chain(processes().map(|process| (Kind::Container, process.container_id.as_str())))
        .chain(processes().map(|process| (Kind::Pod, process.pod_uid.as_str())))
        .chain(subnets.iter().map(|(_, name)| (Kind::Subnet, name.as_str())))
        .chain(around.iter().map(|(kind, key)| (*kind, key.as_str())))
        .collect();
    let ids = names.ids(&wanted)?;
    let count = known.len();
    let id = |section: usize, at: usize| ids.get(section * count + at).copied().unwrap_or(0);
    for (at, (kind, _)) in around.iter().enumerate() {
        let tag = match kind {
            Kind::Region => &mut host.region_id,
            Kind::Az => &mut host.az_id,
            Kind::Chost => &mut host.chost_id,
            _ => continue,
        };
        *tag = id(5, subnets.len() + at);
    }
    Ok(AgentView::new(
        host,
        processes().enumerate().map(|(at, process)| ProcessTags {
            pid: process.pid,
            process_id: id(0, at),
            unit_id: id(1, at),
            declared_id: id(2, at),
            container_id: id(3, at),
            pod: (!process.pod_uid.is_empty())
                .then(|| PodRef { pod_id: id(4, at), uid: Arc::from(process.pod_uid.as_str()) }),
            started: u32::try_from(process.started).unwrap_or(0),
            ended: u32::try_from(process.ended).unwrap_or(0),
        }),
        inventory.listeners().map(|listener| {
            let Listener { ip, port, ip_protocol, pid } = *listener;
            ListenSocket { ip, port, ip_protocol, pid }
        }),
        inventory.addresses().iter().map(|address| address.ip).collect(),
        subnets
            .iter()
            .enumerate()
            .map(|(at, (subnet, _))| Subnet { subnet_id: id(5, at), ..*subnet })
            .collect(),
    )
    .with_display_address(metadata::address(inventory).map(ip_cell))
    .with_seen_servers(inventory.seen_servers())
    .with_dnat_mappings(inventory.forwardings()))
}

/// The [key](Qualifiers::key) of the service that a process declares. Empty if it has that name anyway, so
/// that it stays one service with namesakes that declare none.
fn declared_service(process: &wire::Process) -> Cow<'_, str> {
    let wire::Process { name, service, environment, namespace, pod_uid, .. } = process;
    let unit = service_of_unit(&process.unit);
    let qualifiers = Qualifiers { environment, namespace };
    // A pod's service has those of Kubernetes.
    if qualifiers.is_empty() || !pod_uid.is_empty() {
        return if service == name && unit.is_empty() { "" } else { service.as_str() }.into();
    }
    let name = [service.as_str(), unit, name.as_str()].into_iter().find(|name| !name.is_empty());
    name.map(|name| qualifiers.key(name)).unwrap_or_default().into()
}

/// An address's subnet and its name; `None` for loopback and single-host addresses.
fn subnet(address: &Address) -> Option<(Subnet, String)> {
    let Address { ip, prefix_length, is_v4 } = *address;
    let full = Ipv6Addr::from(ip);
    let shown = full.to_canonical();
    let is_link_local = match shown {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let shortest = if is_v4 { 96 } else { 0 };
    if shown.is_loopback() || is_link_local || prefix_length <= shortest || prefix_length >= 128 {
        return None;
    }
    let network = u128::from(full) & (u128::MAX << (128 - u32::from(prefix_length)));
    let network = Ipv6Addr::from(network);
    let name = format!("{}/{}", network.to_canonical(), prefix_length - shortest);
    Some((Subnet { ip: network.octets(), prefix_length, subnet_id: 0 }, name))
}
