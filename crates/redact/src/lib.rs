//! The redaction policy, which agents and nodes apply to everything that they store.
//!
//! It has two entry points, which share their rules. The parts of an observed request go through [`traffic`],
//! which keeps little, and masks even IDs. Third-party telemetry is useless without its text and IDs, so the
//! methods of [`Redaction`] mask only what is a credential or personal data.
//!
//! A secret is recognized by the name before it (`names`), by its form (`shape`, `numbers`), or by its
//! position in a URL (`url`) or a statement ([`sql`]). Every function returns `None` if there is nothing to
//! mask. The crate does no I/O.

mod edit;
mod logs;
mod names;
mod numbers;
mod patterns;
mod settings;
mod shape;
pub mod sql;
mod telemetry;
pub mod traffic;
mod url;
mod words;

pub use names::is_credential_name;
pub use patterns::Patterns;
pub use settings::Redaction;
pub use shape::{Ids, is_secret};
pub use url::percent_decoded;

/// Replaces a removed value.
pub const REDACTED: &str = "?";
/// Replaces a value in a path, where `?` would start the query, and the match of a pattern.
const MARK: &str = "*";
