//! Finds the local process behind a connection to a receiver.

use std::{collections::VecDeque, net::SocketAddr, sync::Arc, time::Duration};

use metaflow_intake::SenderProcess;
use tokio::{
    sync::{Mutex, watch},
    time::timeout,
};

use crate::endpoints::FlowEndpoints;
use crate::host::inventory::{Host, ShortLivedProcesses, Snapshot, socket_owner};
use crate::host::lookup::HostInfo as _;

/// Senders that are searched first, since many open a connection for each request.
const RECENT_MAX: usize = 32;
/// Time for a new process to appear in the inventory: a little more than one scan.
const INVENTORY_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Time for a node to apply an inventory update, which must precede the rows that need it.
const PROPAGATION_DELAY: Duration = Duration::from_millis(200);
const TCP: u8 = 6;

pub(crate) struct Senders {
    inventory: watch::Receiver<Arc<Snapshot>>,
    host: watch::Receiver<Arc<Host>>,
    short_lived: Arc<ShortLivedProcesses>,
    /// Most recent first. The lock also keeps searches from using more than one CPU.
    recent: Arc<Mutex<VecDeque<u32>>>,
}

/// A sending process.
#[derive(Debug, Clone)]
pub(super) struct Local {
    pub(super) name: String,
    pub(super) process: SenderProcess,
}

impl Senders {
    pub(crate) fn new(
        inventory: watch::Receiver<Arc<Snapshot>>,
        host: watch::Receiver<Arc<Host>>,
        short_lived: Arc<ShortLivedProcesses>,
    ) -> Self {
        Self { inventory, host, short_lived, recent: Arc::default() }
    }

    /// The client of a connection, according to the last scan. This covers other network namespaces.
    pub(super) fn scanned(&self, client: SocketAddr, server: SocketAddr) -> Option<Local> {
        let endpoints = FlowEndpoints {
            client_ip: client.ip(),
            server_ip: server.ip(),
            client_port: client.port(),
            server_port: server.port(),
            ip_protocol: TCP,
        };
        let pid = self.host.borrow().pids(&endpoints).0;
        self.describe(pid)
    }

    /// Searches for the client of a new connection, and waits until nodes can know the process.
    pub(super) async fn search(&self, client: SocketAddr, server: SocketAddr) -> Option<Local> {
        if !self.host.borrow().is_local(client.ip()) {
            return None;
        }
        let mut recent = Arc::clone(&self.recent).lock_owned().await;
        let search = move || {
            let pid = socket_owner(client, server, recent.iter().copied())?;
            let is_new = !recent.contains(&pid);
            recent.retain(|known| *known != pid);
            recent.push_front(pid);
            recent.truncate(RECENT_MAX);
            Some((pid, is_new))
        };
        let (pid, is_new) = tokio::task::spawn_blocking(search).await.ok()??;
        let mut inventory = self.inventory.clone();
        if !inventory.borrow().processes.contains_key(&pid) && is_new {
            self.short_lived.mark_relevant(std::iter::once(pid));
            let appears = inventory.wait_for(|snapshot| snapshot.processes.contains_key(&pid));
            timeout(INVENTORY_TIMEOUT, appears).await.ok()?.ok().map(drop)?;
            tokio::time::sleep(PROPAGATION_DELAY).await;
        }
        self.describe(pid)
    }

    fn describe(&self, pid: u32) -> Option<Local> {
        let inventory = self.inventory.borrow();
        let process = inventory.processes.get(&pid)?;
        let labels = inventory.containers.get(&process.container_id).map(|container| &container.labels);
        let pod_name = labels.and_then(|labels| labels.get("io.kubernetes.pod.name")).cloned();
        let container_id = process.container_id.clone();
        let sender = SenderProcess { pid, container_id, pod_name: pod_name.unwrap_or_default() };
        Some(Local { name: process.name.clone(), process: sender })
    }
}
