//! The pipeline from captured frames to spooled batches. It has two threads: a capture thread with the flow
//! table, and an encoder thread with the emitter and the spool. There is no async code here; the sender reads
//! the spool on its own threads.
//!
//! The queue between the two holds [`CHUNK_QUEUE_CAPACITY`] chunks of [`OUTPUT_CHUNK_ROWS`] rows. When the
//! encoder thread falls behind, a live packet capture drops chunks and counts their rows (`emit_backlog`),
//! the eBPF thread leaves records in the ring buffer, and a replay blocks.

mod brief_sockets;
mod capture_thread;
mod encoder_thread;

pub use brief_sockets::BriefSockets;
pub use capture_thread::{Feed, Overflow, capture};
pub use encoder_thread::{BatchEncoder, Settings};

use crate::aggregate::Input;

/// Capacity of the queue between the threads, in chunks.
pub const CHUNK_QUEUE_CAPACITY: usize = 8;
/// A chunk is sent once it has this many rows. The queue then holds as many as a batch, which lets capture
/// continue while one is encoded.
pub const OUTPUT_CHUNK_ROWS: usize = 256;

/// A chunk of output that a capture, eBPF, host or profile thread sends to the encoder thread.
#[derive(Debug)]
pub struct OutputChunk {
    pub output: Input,
    /// Time of the latest packet (Unix time in microseconds).
    pub traffic_now: u64,
    /// Whether a capture file has ended, in which case its intervals are encoded immediately.
    pub end: bool,
}
