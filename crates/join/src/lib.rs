//! Joining a cluster, for nodes, store servers and agents.
//!
//! A *signer* is a node that has the CA's key ([`authority`]). A new member sends it a signing request with a
//! join token, which pins the CA ([`client`]), and writes what it gets to its own [`files`]. From then on it
//! asks for a new certificate in time ([`renewal`]). Private keys never leave their machines.
//!
//! The node serves [`protocol`], and writes the settings of nodes and store servers.

pub mod agent;
pub mod authority;
pub mod client;
pub mod files;
pub mod protocol;
pub mod renewal;
