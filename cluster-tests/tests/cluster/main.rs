//! Tests of whole clusters: real nodes, real ClickHouse and agents. They share one binary because linking a
//! node is slow.

mod agents;
mod brief_sockets;
mod budgets;
mod corpus;
mod counting;
mod encrypted;
mod fleet;
mod follow;
mod host_data;
mod joining;
mod outages;
mod releases;
mod simulation;
mod slow;
mod store_encrypted;
mod trace_quality;
mod traces;
mod tunnels;
mod unix_trace;
mod unparsed;
