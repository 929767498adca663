//! LogQL and the Loki HTTP API, over the `logs` table.
//!
//! ```text
//! request --api--> text --syntax--> LogQuery --store--> Selection --> Backend
//!                          |                                             |
//!                    PromQL's evaluator <--metric-- Entry <--pipeline----'
//! ```
//!
//! ClickHouse applies line filters, and counts lines if no stage needs their text. Everything else runs here.
//! The crate is pure: no clock and no I/O. It blocks on its backend, which decides when a query is canceled.

pub mod api;
mod metric;
mod pipeline;
pub mod rules;
mod store;
mod syntax;

use metaflow_query::language::Error;

#[cfg(test)]
mod tests;
mod units;

/// Accounts for the memory of a result while it is collected.
#[derive(Default)]
struct Memory(usize);

impl Memory {
    /// As much as a response may have.
    const BYTES_MAX: usize = 64 << 20;

    fn charge(&mut self, bytes: usize) -> Result<(), Error> {
        self.0 = self.0.saturating_add(bytes);
        if self.0 > Self::BYTES_MAX {
            return Err(Error::TooLarge(format!("the result needs more than {} MiB", Self::BYTES_MAX >> 20)));
        }
        Ok(())
    }
}
