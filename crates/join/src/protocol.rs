//! The paths and JSON bodies with which members join and renew, and the form of join tokens.
//!
//! All requests are `POST`s to a node's HTTP port. They are not part of `/v1`, because only MetaFlow's own
//! programs send them. Types with secrets have no `Debug`.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::authority::{Role, sha256};

pub const HTTP_PORT: u16 = 20416;
/// Returns the CA's certificate as a string. Needs no token.
pub const CA_PATH: &str = "/join/ca";
/// Takes a [`Renew`], which authenticates itself.
pub const RENEW_PATH: &str = "/join/renew";

/// Takes a [`Join`], and needs the token of its role.
pub const fn join_path(role: Role) -> &'static str {
    match role {
        Role::Node => "/join/node",
        Role::Store => "/join/store",
        Role::Agent => "/join/agent",
    }
}

/// Makes a token a join token, by appending the digest of the CA's certificate.
pub fn pinned(token: &str, ca: &str) -> String {
    format!("{token}.{}", sha256(ca.trim().as_bytes()))
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Join {
    pub signing_request: String,
    /// Of a node or store server.
    pub address: Option<IpAddr>,
    /// A node's DNS names.
    pub host_names: Vec<String>,
    pub needs: Needs,
}

/// What a node needs beside its certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Needs {
    /// It has joined before.
    #[default]
    Nothing,
    Id,
    /// It is a signer with another store, which becomes the arbiter of a block of IDs.
    IdBlock,
}

#[derive(Serialize, Deserialize)]
pub struct Joined {
    pub certificate: String,
    pub nodes: Vec<Node>,
    /// For nodes and store servers: that of the writing user, and that of the reading one.
    pub store_passwords: Option<[String; 2]>,
    /// For nodes that need an ID.
    pub settings: Option<NodeSettings>,
}

/// A running node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Node {
    pub region: String,
    pub gossip: SocketAddr,
    pub grpc: SocketAddr,
    pub http: SocketAddr,
}

/// A new node's ID, and what it inherits from its signer.
#[derive(Serialize, Deserialize)]
pub struct NodeSettings {
    pub node_id: u16,
    /// The first and last ID that it may assign, if it is a signer.
    pub node_ids: [u16; 2],
    pub cluster_name: String,
    pub cluster_secret: String,
    /// A tokens file.
    pub tokens: String,
    pub region: String,
    pub shard: u32,
    pub store_urls: Vec<String>,
    /// The writing user, and the reading one.
    pub store_users: [String; 2],
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Renew {
    pub certificate: String,
    /// Signed with the certificate's key.
    pub signing_request: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Renewed {
    /// Only if the certificate is due, and the node is a signer.
    pub certificate: Option<String>,
    pub nodes: Vec<Node>,
}
