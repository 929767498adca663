//! Tokens, the audit log, running queries and backups. All of these need the `admin` scope, even to read.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::agents::MissingNode;
use crate::names::named_enum;

/// A token, without its secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Token {
    pub name: String,
    pub scopes: Vec<Scope>,
    pub source: TokenSource,
    /// Unix seconds.
    pub created: Option<u32>,
    pub created_by: Option<String>,
    /// Unix seconds.
    pub expires: Option<u32>,
    pub is_expired: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    pub name: String,
    pub scopes: Vec<Scope>,
    /// Without this, the token does not expire.
    pub expires_in_seconds: Option<u32>,
}

#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreatedToken {
    /// The only copy of the token.
    pub token: String,
    /// Nodes that will receive it later.
    pub missing: Vec<MissingNode>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeToken {
    pub name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Revoked {
    /// Nodes that accept the token or session until they are in contact again.
    pub missing: Vec<MissingNode>,
    /// Why the backup location lacks the revocation. Until a retry succeeds, a restore would undo it.
    pub backup_error: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct AuditFilter {
    /// Number of entries, counted from the newest. Default: 100.
    pub limit: Option<usize>,
}

/// One administrative request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AuditEntry {
    /// Unix milliseconds.
    pub time_ms: u64,
    /// `token:NAME`, `user:NAME`, or `anonymous` on a node without tokens.
    pub who: String,
    /// The client's IP address.
    pub address: String,
    /// The node that received the request.
    pub node_id: u16,
    /// The node that it was forwarded to, if any.
    pub forwarded_to: Option<String>,
    /// The method and path.
    pub request: String,
    /// The JSON body, shortened and with likely secrets masked.
    pub body: String,
    /// The HTTP status. Missing if the node or the client stopped first; the change may have been made.
    pub status: Option<u16>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct BackupRequest {
    /// Include only the settings and tag values.
    pub without_rows: bool,
    /// Begin a new chain, instead of writing only what the previous backup lacks.
    pub full: bool,
}

named_enum! {
    BackupState {
        Running = "running",
        Complete = "complete",
        Failed = "failed",
    }
}

/// A backup of one region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Backup {
    /// Its path in the backup location, as `CHAIN/TIME`.
    pub name: String,
    /// The backup that it needs for a restore. A full backup has none.
    pub base: Option<String>,
    pub state: BackupState,
    /// Its size so far, including what it shares with its base.
    pub total_bytes: u64,
    pub written_bytes: u64,
    /// Why it failed.
    pub error: Option<String>,
}

/// A query that runs or waits, in any language.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RunningQuery {
    /// The node's ID and a number, such as `1-42`.
    pub id: String,
    /// `token:NAME`, `user:NAME`, an address, or `system` for rules.
    pub who: String,
    pub elapsed_ms: u64,
    /// It has been killed, but its work has not ended yet.
    pub is_killed: bool,
    /// The first 2 KiB of its text, or else its request's method and path.
    pub query: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KillQuery {
    pub id: String,
}

named_enum! {
    /// What a token grants access to.
    #[derive(clap::ValueEnum)]
    Scope {
        /// Enroll as an agent, receive its settings and send its data.
        Agent = "agent",
        /// Send data with any third-party protocol.
        Ingest = "ingest",
        /// Send only InfluxDB's line protocol.
        IngestInflux = "ingest-influx",
        /// Send only Loki's push requests.
        IngestLoki = "ingest-loki",
        /// Send only OTLP.
        IngestOtlp = "ingest-otlp",
        /// Send only Prometheus remote write.
        IngestPrometheus = "ingest-prometheus",
        /// Send only Sentry's envelopes.
        IngestSentry = "ingest-sentry",
        /// Send only SkyWalking's data.
        IngestSkywalking = "ingest-skywalking",
        /// Join the cluster as an agent.
        JoinAgent = "join-agent",
        /// Join the cluster as a node, which gives full access.
        JoinNode = "join-node",
        /// Join the cluster as a store server, which gives access to all stored data.
        JoinStore = "join-store",
        /// Run queries and read metrics.
        Read = "read",
        /// Read, and change alerting rules and silences.
        Edit = "edit",
        /// Full access, including changes.
        Admin = "admin",
    }
}

impl Scope {
    /// Whether a token with this scope is a join token.
    pub fn is_join(self) -> bool {
        matches!(self, Self::JoinAgent | Self::JoinNode | Self::JoinStore)
    }

    /// Whether a token with this scope may do what requires `other`.
    pub fn includes(self, other: Self) -> bool {
        let parent = match other {
            Self::Agent | Self::Ingest | Self::Edit | Self::Admin => Self::Admin,
            Self::JoinAgent | Self::JoinNode | Self::JoinStore => Self::Admin,
            Self::Read => Self::Edit,
            Self::IngestInflux
            | Self::IngestLoki
            | Self::IngestOtlp
            | Self::IngestPrometheus
            | Self::IngestSentry
            | Self::IngestSkywalking => Self::Ingest,
        };
        [other, parent, Self::Admin].contains(&self)
    }
}

named_enum! {
    /// Where a token is kept: in the cluster's settings, or in the responding node's tokens file.
    #[derive(Default)]
    TokenSource {
        #[default]
        Cluster = "cluster",
        File = "file",
    }
}
