//! Access to the other nodes for request handlers: who the members are, and how to call them.

use std::sync::Arc;

use metaflow_actors::metadata::dictionary::NodeId;

use super::membership::{Membership, View};
use super::peers::Peers;
use crate::lifecycle::Deferred;

#[derive(Clone)]
pub(crate) struct ClusterClient {
    pub(crate) membership: Arc<Membership>,
    pub(crate) peers: Deferred<Peers>,
}

impl ClusterClient {
    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.membership.view().borrow())
    }

    /// This node's ID.
    pub(crate) fn own_id(&self) -> u16 {
        self.view().own
    }

    /// A node's display name.
    pub(crate) fn node_name(&self, node: NodeId) -> String {
        let view = self.view();
        let name = view.member(node.get()).map(|member| member.metadata.name.clone());
        name.unwrap_or_else(|| format!("node {}", node.get()))
    }
}
