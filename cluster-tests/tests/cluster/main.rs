//! Tests of whole clusters: real nodes with real stores, and agents that talk to them. They are one program,
//! because linking a node takes a while.

mod agents;
mod corpus;
mod counting;
mod encrypted;
mod hosts;
mod names;
mod outages;
mod releases;
mod sandbox;
mod simulation;
mod store_encrypted;
mod trace_quality;
mod traces;
mod unix_trace;
