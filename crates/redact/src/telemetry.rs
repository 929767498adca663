//! The policy for each kind of string in third-party telemetry.
//!
//! **Invariant:** redacting a result changes nothing, so data can pass through several agents and nodes.

use crate::edit::{Edit, Mode};
use crate::logs::{self, Scan};
use crate::names::Field;
use crate::numbers::{COMMON_CARD_DIGITS, has_card};
use crate::shape::{self, CREDENTIAL_MIN};
use crate::sql::{self, Dialect};
use crate::{Ids, REDACTED, Redaction, traffic};

/// A mask can change how the text around it is read. Text that is still changing after this many passes, as
/// with a pattern that matches its own mark, is masked whole.
const PASSES_MAX: usize = 8;

impl Redaction {
    /// Redacts a log line, or other text for people.
    pub fn text(&self, text: &str) -> Option<String> {
        let masked = self.field("", text, Mode::Text);
        // UTF-16 that a sender took for UTF-8 has a NUL after each letter, which would hide every name.
        let wide =
            Some(masked.as_deref().unwrap_or(text)).filter(|it| memchr::memchr(0, it.as_bytes()).is_some());
        wide.and_then(|wide| self.field("", &wide.replace('\0', ""), Mode::Text)).or(masked)
    }

    /// Redacts the value of an attribute of a log record or span.
    pub fn attribute(&self, name: &str, value: &str) -> Option<String> {
        self.field(name, value, Mode::Text)
    }

    /// Redacts the value of a label or resource attribute. It identifies a source, so more of it is kept.
    pub fn label(&self, name: &str, value: &str) -> Option<String> {
        self.field(name, value, Mode::Label)
    }

    /// Redacts the name of a metric, an attribute or the like.
    pub fn name(&self, text: &str) -> Option<String> {
        if has_card(text.as_bytes(), &COMMON_CARD_DIGITS) {
            self.scan_identifier(text)
        } else {
            self.identifier(text)
        }
    }

    /// Redacts an ID. Neither the operator's patterns nor the checksum of cards apply, because a chance match
    /// would break traces and queries.
    pub fn identifier(&self, text: &str) -> Option<String> {
        let bytes = text.as_bytes();
        // The names of recording rules have colons.
        let is_name =
            shape::word(bytes).0 == bytes.len() || bytes.iter().all(|it| shape::is_word(*it) || *it == b':');
        if is_name && !shape::has_vendor_token(bytes) && !bytes.contains(&b'@') {
            return None;
        }
        self.scan_identifier(text)
    }

    fn scan_identifier(&self, text: &str) -> Option<String> {
        let scan = Scan { mode: Mode::Label, token_min: usize::MAX, ..self.scan() };
        self.settle(text, |text| logs::masked(text, scan))
    }

    /// Removes the values from a statement for a database, which `system` names as in OpenTelemetry.
    pub fn statement(&self, system: &str, statement: &str) -> Option<String> {
        let system = system.to_ascii_lowercase();
        self.settle(statement, |text| {
            let without_values = match &*system {
                "redis" | "valkey" | "memcached" => self.command(text),
                "mysql" | "mariadb" => sql::redact(text, Dialect::MySql),
                "postgresql" | "cockroachdb" => sql::redact(text, Dialect::PostgreSql),
                "cassandra" => sql::redact(text, Dialect::Cql),
                "mssql" | "microsoft.sql_server" => sql::redact(text, Dialect::TransactSql),
                _ => sql::redact(text, Dialect::Unknown),
            };
            let scan = Scan { has_statements: false, ..self.scan() };
            let masked = self.with_patterns(&without_values, logs::masked(&without_values, scan));
            Some(masked.unwrap_or(without_values)).filter(|masked| masked != text)
        })
    }

    fn scan(&self) -> Scan<'_> {
        Scan {
            allowlist: &self.query_allowlist,
            mode: Mode::Text,
            token_min: CREDENTIAL_MIN,
            has_statements: true,
            is_request: false,
        }
    }

    fn field(&self, name: &str, value: &str, mode: Mode) -> Option<String> {
        let field = Field::of(name.as_bytes());
        let token_min = if field == Field::Id { usize::MAX } else { CREDENTIAL_MIN };
        let scan = Scan { mode, token_min, is_request: name == "sentry.request", ..self.scan() };
        self.settle(value, |text| {
            let masked = if field == Field::Query {
                let mut edit = Edit::new(text.as_bytes(), mode, &self.query_allowlist);
                edit.parameters(usize::from(text.starts_with('?'))..text.len(), b'&', REDACTED);
                edit.finish_text()
            } else if field.hides(name.as_bytes(), text.as_bytes()) {
                return (text != REDACTED).then(|| REDACTED.to_owned());
            } else {
                logs::masked(text, scan)
            };
            self.with_patterns(text, masked)
        })
    }

    /// Applies `pass` until it finds nothing more.
    fn settle(&self, text: &str, pass: impl Fn(&str) -> Option<String>) -> Option<String> {
        if !self.enabled || text.is_empty() {
            return None;
        }
        let mut masked = pass(text)?;
        for _ in 1..PASSES_MAX {
            match pass(&masked).filter(|again| *again != masked) {
                Some(again) => masked = again,
                None => return Some(masked).filter(|masked| masked != text),
            }
        }
        Some(REDACTED.to_owned())
    }

    fn with_patterns(&self, text: &str, masked: Option<String>) -> Option<String> {
        let matched = self.patterns.mask(masked.as_deref().unwrap_or(text).as_bytes());
        matched.map(String::from_utf8_lossy_owned).or(masked)
    }

    /// Keeps the name and the key of a cache's command. Instrumentation joins the arguments with spaces, so
    /// the others cannot be told apart.
    fn command(&self, command: &str) -> String {
        let mut words = command.split_ascii_whitespace();
        let mut out = words.next().unwrap_or_default().to_owned();
        if !traffic::hides_first_argument(&out.to_ascii_uppercase())
            && let Some(key) = words.next().map(|key| key.trim_matches(['\'', '"']))
        {
            let masked = traffic::free_text(&self.query_allowlist, key.as_bytes(), Ids::Mask);
            out = format!("{out} {}", String::from_utf8_lossy(masked.as_deref().unwrap_or(key.as_bytes())));
        }
        if words.next().is_some() { format!("{out} {REDACTED}") } else { out }
    }
}

#[cfg(test)]
mod tests;
