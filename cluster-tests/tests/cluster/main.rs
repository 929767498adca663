//! Tests of whole clusters: real nodes, real ClickHouse and agents. They share one binary because linking a
//! node is slow.

mod agents;
mod alerts;
mod brief_sockets;
mod corpus;
mod counting;
mod encrypted;
mod fleet;
mod follow;
mod freshness;
mod host_data;
mod hosts;
mod joining;
mod names;
mod outages;
mod releases;
mod simulation;
mod store_encrypted;
mod trace_quality;
mod traces;
mod tunnels;
mod unix_trace;
mod unparsed;
