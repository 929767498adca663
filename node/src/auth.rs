//! Credentials: API tokens and secrets.

pub(crate) mod cluster_secret;
pub(crate) mod secrets;
pub(crate) mod tokens;
