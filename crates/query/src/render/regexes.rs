//! Validation of the regular expressions of a statement.
//!
//! Only the engine knows exactly which patterns its RE2 accepts, and it compiles a pattern only when a row
//! reaches the condition. So patterns are tested by a statement of their own, and the engine's error is
//! mapped back to a position in the user's text.

mod spelling;

pub(crate) use spelling::disambiguate;

use super::{Layer, Registry, Sql, Writer};
use crate::{Error, Position};

/// The distinct regular expressions of a statement, each with the position of its first use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Regexes(Vec<(String, Position)>);

impl Regexes {
    /// A statement that fails if one of the patterns is invalid. None if there are no patterns.
    pub fn probe(&self) -> Option<String> {
        if self.0.is_empty() {
            return None;
        }
        let test = |(pattern, _): &(String, _)| Sql::Call("match", vec![Sql::text("x"), Sql::text(pattern)]);
        let registry = Registry::default();
        let mut out = Writer::new(&registry, Layer::Rows);
        out.raw("SELECT ");
        out.sql(&Sql::Array(self.0.iter().map(test).collect()));
        Some(out.out)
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

/// Estimates from above how many instructions RE2 compiles a pattern to.
pub(crate) fn compiled_size(pattern: &str) -> usize {
    /// A class such as `\pL` is a large UTF-8 automaton.
    const UNICODE_CLASS_SIZE: usize = 1_500;
    /// RE2 rejects counts whose product exceeds this.
    const REPETITION_MAX: usize = 1_000;
    /// Every pattern has a fixed cost, which also limits their number.
    const SIZE_MIN: usize = 1_000;
    let classes = pattern.matches(r"\p").count() + pattern.matches(r"\P").count();
    let counts = pattern.split('{').skip(1).filter_map(|rest| {
        rest.split_once('}')?.0.split(',').filter_map(|count| count.parse::<usize>().ok()).max()
    });
    // Counts multiply only if they are nested, which takes a group.
    let copies = if pattern.contains(')') {
        counts.fold(1, |product: usize, count| product.saturating_mul(count.max(1)))
    } else {
        counts.max().unwrap_or(1)
    };
    SIZE_MIN + (pattern.len() + classes * UNICODE_CLASS_SIZE) * copies.clamp(1, REPETITION_MAX)
}

#[cfg(test)]
mod tests {
    use crate::{Request, compile};

    #[test]
    fn patterns_share_one_budget() {
        let check = |pattern: &str, count: usize, is_accepted: bool| {
            let conditions: Vec<_> = (0..count).map(|n| format!("endpoint REGEXP '{pattern}{n}'")).collect();
            let sql = format!("SELECT endpoint FROM l7_flow_log WHERE {}", conditions.join(" OR "));
            let request =
                Request { database: None, now_seconds: 1_700_000_000, timezone: None, is_distributed: false };
            let error = compile(&sql, &request).err().map(|error| error.to_string());
            assert_eq!(error.is_none(), is_accepted, "{count} times {pattern}: {error:?}");
            assert!(error.is_none_or(|error| error.contains("too large in total")));
        };
        check("^/users/[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}", 30, true);
        check(r"\\pL+", 30, true);
        check(r"\\pL{300}", 1, false);
        check(r"(\\pL{10}){10}", 2, false);
        check("a{1000}", 30, false);
    }
}
