//! The packet path: captures frames, decodes them, and tracks flows with their TCP state and latencies.

pub mod capture;
pub mod flow;
pub mod guests;
pub mod packet;
