//! The node's listeners: gRPC for agents and peers, HTTP for the UI, the CLI and dashboards.

pub(crate) mod connections;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod plaintext;
pub(crate) mod receivers;
