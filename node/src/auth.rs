//! Credentials: API tokens and secrets.

pub(crate) mod secrets;
pub(crate) mod tokens;
