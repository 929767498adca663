//! What all actors share: supervision, the memory budget, and the messages that carry batches between them.

pub mod backoff;
pub mod batch_stages;
pub mod demand;
pub mod memory;
pub mod remote_clock;
pub mod rows;
pub mod supervisor;
