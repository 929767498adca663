//! Region affinity: what a connection may be used for, given the regions of the agent and of its node.
//!
//! An agent may connect to a node of another region, to learn where its own nodes are and to report its
//! status. It sends new batches there only with `region_failover`.

use std::{collections::BTreeSet, io};

use metaflow_wire::{ForeignServer, Welcome};

use super::{Config, Servers, servers::ForeignServers};
use crate::delivery::spool::{Destination, Spool};

/// The regions of one connection.
#[derive(Debug)]
pub(super) struct Affinity {
    home: String,
    pub(super) destination: Destination,
    /// The other store shards that batches are waiting for, by region and number.
    awaited: BTreeSet<(String, u32)>,
    /// Why the agent is not in its region, for operators.
    pub(super) problem: Option<String>,
}

/// The agent's region: the configured one, or else the one that it adopted. Empty if it has none yet.
pub(super) fn home_region(configured: &str, spool: &Spool) -> String {
    if configured.is_empty() { spool.home_region() } else { configured }.to_owned()
}

impl Affinity {
    /// An agent without a region adopts that of the node.
    pub(super) fn new(configured: &str, welcome: &Welcome, spool: &mut Spool) -> io::Result<Self> {
        let region = welcome.region.clone();
        let mut home = home_region(configured, spool);
        if home.is_empty() {
            home.clone_from(&region);
        }
        spool.set_home_region(&home)?;
        // A node without a region serves all agents.
        let is_foreign = !region.is_empty() && region != home;
        let destination = Destination { region, shard: welcome.store_shard, is_foreign };
        let awaited = spool.awaited_shards(&destination);
        if !awaited.is_empty() {
            tracing::info!(shards = ?awaited, "batches are waiting for other store shards");
        }
        Ok(Self { home, destination, awaited, problem: None })
    }

    /// Applies the server lists that the node `current` has sent.
    pub(super) fn update(
        &mut self,
        current: &str,
        (own, foreign): (&[String], &[ForeignServer]),
        servers: &mut Servers,
        config: &Config,
    ) {
        let addresses = |is_wanted: &dyn Fn(&ForeignServer) -> bool| {
            foreign.iter().filter(|it| is_wanted(it)).map(|it| it.address.clone()).collect()
        };
        servers.set_foreign(ForeignServers {
            includes_current: self.destination.is_foreign,
            failover: addresses(&|it| config.region_failover && it.region != self.home),
            awaited: addresses(&|it| self.awaited.contains(&(it.region.clone(), it.store_shard))),
        });
        servers.set_advertised(current, own);
        let problem = (self.destination.is_foreign && own.is_empty()).then(|| self.describe(foreign, config));
        if let Some(problem) = problem.as_ref().filter(|_| problem != self.problem) {
            tracing::error!("{problem}");
        }
        self.problem = problem;
    }

    fn describe(&self, foreign: &[ForeignServer], config: &Config) -> String {
        let Self { home, destination: Destination { region, .. }, .. } = self;
        let ready: BTreeSet<_> = foreign.iter().map(|it| &it.region).chain([region]).collect();
        let ready = Vec::from_iter(ready);
        let effect = if config.region_failover {
            format!("go to region {region:?}")
        } else {
            "are spooled".to_owned()
        };
        format!(
            "region {home:?} has no ready node, so rows {effect}: start its nodes, or set `region` in \
             agent.toml to one of {ready:?}"
        )
    }
}
