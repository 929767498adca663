//! Integration tests of packet capture and of the whole agent. `ebpf_capture` and `host_events` are separate
//! binaries, because `./dev kernels` runs them in virtual machines.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod budgets;
mod corpus_flows;
mod hostile_processes;
mod http2_peers;
mod live_capture;
mod old_kernel;
mod translated_addresses;
