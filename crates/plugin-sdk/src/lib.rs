//! Write MetaFlow plugins in Rust. A plugin either parses a [`Protocol`], or is an [`Enricher`] of HTTP and
//! gRPC requests. `docs/plugins.md` has a tutorial, and `plugins/src/bin/` has examples.
//!
//! The crate needs neither `std` nor an allocator, but plugins may use both. A panic disables the plugin, so
//! use [`Reader`] and `?` instead of indexing: the traffic is untrusted.

#![no_std]

pub mod abi;
mod enricher;
#[doc(hidden)]
pub mod export;
mod fields;
pub mod json;
mod protocol;
mod reader;

pub use enricher::{Enricher, Exchange};
pub use fields::{Fields, Status};
pub use protocol::{Frame, Messages, Pairing, Probe, Protocol, Scrutiny, Size};
pub use reader::{ProtobufValue, Reader};
