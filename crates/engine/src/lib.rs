//! Embedded ClickHouse (the engine): the child [`process`] that loads the library, and the [`supervisor`]
//! that configures and restarts it. The client is `metaflow_actors::store`.

pub mod machine;
pub mod process;
pub mod regions;
pub mod supervisor;

/// Why the engine cannot start. It needs operator action.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// ClickHouse connection settings.
#[derive(Clone, PartialEq, Eq)]
pub struct Servers {
    /// HTTP URLs of servers of one shard.
    pub urls: Vec<String>,
    pub user: String,
    pub password: String,
    /// The read-only user for users' queries. Without one, `user` runs those queries in read-only mode.
    pub reader: Option<Credentials>,
    /// Whether ClickHouse copies rows between the servers of a shard. Otherwise, nodes write to each.
    pub internal_replication: bool,
    /// Use LZ4 for inserts and responses. Worthwhile over a network, but not on loopback.
    pub compress: bool,
}

/// A ClickHouse user and its password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub user: String,
    pub password: String,
}

impl std::fmt::Debug for Servers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Servers").field("urls", &self.urls).field("user", &self.user).finish_non_exhaustive()
    }
}
