//! Validation of the regular expressions of a statement.
//!
//! Only the engine knows exactly which patterns its RE2 accepts, and it compiles a pattern only when a row
//! reaches the condition. So patterns are tested by a statement of their own, and the engine's error is
//! mapped back to a position in the user's text.

use super::{Sql, text};
use crate::error::{Error, Position};

/// The distinct regular expressions of a statement, each with the position of its first use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Regexes(Vec<(String, Position)>);

impl Regexes {
    /// A statement that fails if one of the patterns is invalid. None if there are no patterns.
    pub fn probe(&self) -> Option<String> {
        let test = |(pattern, _): &(String, _)| Sql::Call("match", vec![Sql::text("x"), Sql::text(pattern)]);
        (!self.0.is_empty())
            .then(|| format!("SELECT {}", text(&Sql::Array(self.0.iter().map(test).collect()))))
    }

    /// Translates the engine's error for [`Self::probe`]. None if it is not about a pattern.
    pub fn explain(&self, engine_message: &str) -> Option<Error> {
        if !engine_message.contains("CANNOT_COMPILE_REGEXP") {
            return None;
        }
        let named = self.0.iter().find_map(|(pattern, position)| {
            let (_, rest) = engine_message.split_once(&format!("re2: {pattern}, error: "))?;
            Some((rest.split(':').next()?, *position))
        });
        let (reason, position) =
            named.or_else(|| self.0.first().map(|(_, first)| ("rejected by the engine", *first)))?;
        let error = Error::at(position, format!("invalid regular expression: {reason}"));
        Some(error.hint("patterns use RE2 syntax: https://github.com/google/re2/wiki/Syntax"))
    }

    pub(crate) fn add(&mut self, pattern: &str, position: Position) {
        if self.0.iter().all(|(known, _)| known != pattern) {
            self.0.push((pattern.to_owned(), position));
        }
    }
}
