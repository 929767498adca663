//! Shares a process's resources among its clients, so that one of them cannot starve the others.
//!
//! Usage is charged to a [`Principal`]. A [`Pool`] limits what is held for a time, such as memory and query
//! slots, and a [`RateLimiter`] what is consumed.

mod pool;
mod rate;

use std::{fmt, net::IpAddr, sync::Arc};

pub use pool::{Lease, Pool};
pub use rate::RateLimiter;

/// Who is charged for a request: `token:NAME`, `user:NAME`, or the address of a client without credentials.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Principal(Arc<str>);

impl Principal {
    pub fn token(name: &str) -> Self {
        Self(format!("token:{name}").into())
    }

    pub fn user(name: &str) -> Self {
        Self(format!("user:{name}").into())
    }

    pub fn address(address: IpAddr) -> Self {
        Self(address.to_canonical().to_string().into())
    }

    /// MetaFlow's own work.
    pub fn system() -> Self {
        Self::named("system")
    }

    /// The principal that is displayed as `name`.
    pub fn named(name: &str) -> Self {
        Self(name.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0)
    }
}
