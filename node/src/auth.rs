//! Credentials: API tokens, logins and secrets.

pub(crate) mod cluster_secret;
pub(crate) mod oidc;
pub(crate) mod secrets;
pub(crate) mod sessions;
pub(crate) mod tokens;
