//! The path, parameters and response of each endpoint.

use std::marker::PhantomData;

use crate::cluster::{
    DrainPlan, KnownAgent, MemberOptions, MemberReport, Members, Overview, Reachability, Removed, Status,
};
use crate::diagnostics::{DoctorReport, EventFilter, EventPage, LogFilter, LogLines, NodeFilter, Settings};
use crate::dictionary::{
    DictionaryStats, Lookup, LookupParams, Resolution, ResolveParams, Verification, VerifyParams,
};
use crate::ingest::{BatchParams, BatchTrace, WalStatus};
use crate::openapi::Document;
use crate::placement::{Balance, BalanceParams, ShardExplanation, ShardParams};
use crate::{Endpoint, Method, NoParams, PerNode};

/// Declares a constant for each endpoint, so that none can be missing from the OpenAPI document.
macro_rules! endpoints {
    ($(#[doc = $summary:literal] $name:ident: $method:ident $path:literal, $params:ty => $response:ty;)*) => {
        $(
            #[doc = $summary]
            pub const $name: Endpoint<$params, $response> =
                Endpoint { method: Method::$method, path: $path, types: PhantomData };
        )*

        pub(crate) fn describe(document: &mut Document) {
            $(document.add(&$name, stringify!($name), $summary);)*
        }
    };
}

endpoints! {
    /// This node's status.
    STATUS: Get "/v1/status", NoParams => Status;
    /// The agents that this node knows.
    AGENTS: Get "/v1/agents", NoParams => Vec<KnownAgent>;
    /// This node's connectivity to the others.
    REACHABILITY: Get "/v1/reachability", NoParams => Reachability;
    /// The status of all nodes.
    CLUSTER_STATUS: Get "/v1/cluster/status", NoParams => Overview;
    /// The connectivity of every node.
    CLUSTER_REACHABILITY: Get "/v1/cluster/reachability", NoParams => Vec<Reachability>;
    /// The cluster's nodes, as seen by this node.
    MEMBERS: Get "/v1/cluster/members", NoParams => Members;
    /// One node, as seen by this node.
    MEMBER: Get "/v1/cluster/members/{node}", NoParams => MemberReport;
    /// Removes a dead node from every node's member list.
    REMOVE_MEMBER: Delete "/v1/cluster/members/{node}", MemberOptions => Removed;
    /// Drains and stops a node. Responds with 202 while the drain continues, and with 409 if it is unsafe.
    DRAIN: Post "/v1/cluster/members/{node}/drain", MemberOptions => DrainPlan;
    /// Why an agent is assigned to its node.
    SHARD: Get "/v1/shard", ShardParams => ShardExplanation;
    /// How evenly the load is distributed, and what would move if a node left or joined.
    BALANCE: Get "/v1/balance", BalanceParams => Balance;
    /// Each node's write-ahead log.
    WAL: Get "/v1/wal", NodeFilter => PerNode<WalStatus>;
    /// Where a batch is now.
    BATCH_TRACE: Get "/v1/ingest/trace", BatchParams => BatchTrace;
    /// Tag values by kind and node, and ID range usage.
    DICTIONARY_STATS: Get "/v1/dictionary/stats", NodeFilter => PerNode<DictionaryStats>;
    /// A tag value's IDs and the nodes that hold it.
    DICTIONARY_LOOKUP: Get "/v1/dictionary/lookup", LookupParams => Lookup;
    /// An ID's tag value on each node and in ClickHouse.
    DICTIONARY_RESOLVE: Get "/v1/dictionary/resolve", ResolveParams => Resolution;
    /// Compares the dictionary between nodes and with ClickHouse.
    DICTIONARY_VERIFY: Get "/v1/dictionary/verify", VerifyParams => Verification;
    /// Checks each node, its machine and its store.
    DOCTOR: Get "/v1/doctor", NodeFilter => PerNode<DoctorReport>;
    /// Each node's recent events.
    EVENTS: Get "/v1/events", EventFilter => PerNode<EventPage>;
    /// Each node's recent log output.
    LOGS: Get "/v1/logs", LogFilter => PerNode<LogLines>;
    /// Each node's metrics in Prometheus text format.
    METRICS: Get "/v1/metrics", NodeFilter => PerNode<String>;
    /// Each node's configuration, without secrets.
    SETTINGS: Get "/v1/settings", NodeFilter => PerNode<Settings>;
}
