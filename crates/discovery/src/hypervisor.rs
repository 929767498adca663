//! Reports the virtual machines that the agent has found on its own host.

use std::{collections::BTreeSet, convert::Infallible, net::IpAddr};

use metaflow_wire::Resource;
use tokio::sync::watch;

use super::{DiscoveryProvider, Report, json::JsonResource};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VirtualMachine {
    pub name: String,
    /// Empty if it has none.
    pub uuid: String,
    pub addresses: BTreeSet<IpAddr>,
}

pub(super) struct Hypervisor {
    /// The provider's name, which is unique to the host.
    pub(super) name: String,
    pub(super) hostname: String,
    pub(super) machines: watch::Receiver<Vec<VirtualMachine>>,
}

impl Hypervisor {
    fn resource(&self, machine: &VirtualMachine) -> anyhow::Result<Resource> {
        let VirtualMachine { name, uuid, addresses } = machine;
        // With a UUID, a machine keeps its identity when it migrates.
        let key = if uuid.is_empty() { format!("{}/{name}", self.name) } else { uuid.clone() };
        // The host name is the key that a discovery file would use, too.
        let mut resource = JsonResource::new("chost", &key, name).with_parent("hypervisor", &self.hostname);
        addresses.iter().for_each(|ip| resource.add_address(&ip.to_string()));
        resource.try_into()
    }
}

#[tonic::async_trait]
impl DiscoveryProvider for Hypervisor {
    fn name(&self) -> &str {
        &self.name
    }

    async fn watch(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        let mut machines = self.machines.clone();
        loop {
            let resources: anyhow::Result<Vec<_>> =
                machines.borrow_and_update().iter().map(|machine| self.resource(machine)).collect();
            report.snapshot(resources?).await?;
            if machines.changed().await.is_err() {
                // The agent is shutting down.
                return std::future::pending().await;
            }
        }
    }
}
