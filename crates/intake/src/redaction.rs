//! Applies the redaction policy to every string of a decoded request, before anything is derived from it.
//!
//! The model's structs are destructured in full, so that a new field cannot be stored unnoticed.

use std::{
    borrow::Cow,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use metaflow_intake_formats::{
    Attributes, Event, Exemplar, Group, Labels, Link, LogRecord, Metadata, ResourceDetails, Scope, Series,
    Span,
};
use metaflow_redact::Redaction;
use ring::hmac;

use crate::source::first;

/// Precedes the digest at the end of a masked label or ID.
const DIGEST_PREFIX: &str = " #";
const DIGEST_DIGITS: usize = 16;
const STATEMENT_NAMES: [&str; 2] = ["db.query.text", "db.statement"];

/// What a producer redacts.
#[derive(Clone, Copy)]
pub struct Policy<'a> {
    pub redaction: &'a Redaction,
    /// A secret that outlasts restarts. A masked label gets a digest of its value, so that series which
    /// differ only there stay apart. Without the key, a reader cannot test guesses against that digest.
    pub key: &'a [u8],
}

/// Redacts a request. Returns a keyed digest of what was removed from each group, or 0 if nothing was.
pub(crate) fn redact(policy: Policy<'_>, groups: &mut [Group], metadata: &mut [Metadata]) -> Vec<u64> {
    if !policy.redaction.enabled {
        return vec![0; groups.len()];
    }
    let mut redactor = Redactor { policy, key: None, removed: None };
    let digests = Vec::from_iter(groups.iter_mut().map(|group| {
        redactor.group(group);
        redactor.removed.take().map_or(0, |removed| redactor.digest(&removed.finish().to_le_bytes()))
    }));
    for Metadata { name, kind: _, help, unit } in metadata {
        redactor.names([name, unit]);
        redactor.text(help);
    }
    digests
}

struct Redactor<'a> {
    policy: Policy<'a>,
    /// Prepared on first use.
    key: Option<hmac::Key>,
    removed: Option<DefaultHasher>,
}

impl Redactor<'_> {
    fn group(
        &mut self,
        Group { resource, resource_details, series, stream, tenant, logs, spans }: &mut Group,
    ) {
        let (redaction, ResourceDetails { types, dropped: _, schema_url }) =
            (self.policy.redaction, resource_details);
        if self.pairs(resource, |_, name, value| redaction.label(name, value)) {
            self.pairs(types, |_, _, _| None);
        }
        self.names([schema_url]);
        self.identifiers([tenant]);
        self.labels(stream, "");
        for series in series {
            let Series {
                name,
                labels,
                label_types,
                is_delta: _,
                interval_ns: _,
                original: _,
                samples: _,
                histograms: _,
                exemplars,
            } = series;
            // In a metric about Kubernetes' secrets, this label is the name of one.
            let is_about_secrets = labels.get("secret").is_some() && name.contains("secret");
            self.labels(labels, if is_about_secrets { "secret" } else { "" });
            self.pairs(label_types, |_, _, _| None);
            self.names([name]);
            for Exemplar { time_ms: _, value: _, labels } in exemplars {
                self.labels(labels, "");
            }
        }
        logs.iter_mut().for_each(|log| self.log(log));
        // Consecutive spans share their scope.
        let mut last: Option<[Arc<Scope>; 2]> = None;
        for span in spans {
            let known = last.take().filter(|[sent, _]| Arc::ptr_eq(sent, &span.scope));
            let [_, scope] =
                last.insert(known.unwrap_or_else(|| [Arc::clone(&span.scope), self.scope(&span.scope)]));
            span.scope = Arc::clone(scope);
            self.span(span);
        }
    }

    fn log(&mut self, log: &mut LogRecord) {
        let LogRecord {
            time_ns: _,
            severity: _,
            severity_number: _,
            severity_text,
            body,
            attributes,
            attribute_types,
            trace_id,
            span_id,
        } = log;
        self.identifiers([trace_id, span_id]);
        self.text(severity_text);
        self.text(body);
        if self.values(attributes) {
            self.pairs(attribute_types, |_, _, _| None);
        }
    }

    fn span(&mut self, span: &mut Span) {
        let Span {
            trace_id,
            span_id,
            parent_span_id,
            name,
            kind: _,
            start_ns: _,
            end_ns: _,
            status: _,
            status_message,
            attributes,
            events,
            links,
            trace_state,
            flags: _,
            dropped_events: _,
            dropped_links: _,
            scope: _,
        } = span;
        self.identifiers([trace_id, span_id, parent_span_id, trace_state]);
        if is_named_by_statement(name, &attributes.values) {
            let masked = self.policy.redaction.statement(database(&attributes.values), name);
            self.set(name, masked);
        } else {
            self.text(name);
        }
        self.text(status_message);
        self.attributes(attributes);
        for Event { time_ns: _, name, attributes } in events {
            self.text(name);
            self.attributes(attributes);
        }
        for Link { trace_id, span_id, trace_state, flags: _, attributes } in links {
            self.identifiers([trace_id, span_id, trace_state]);
            self.attributes(attributes);
        }
    }

    fn scope(&mut self, sent: &Scope) -> Arc<Scope> {
        let mut scope = sent.clone();
        let Scope { name, version, attributes, schema_url } = &mut scope;
        self.names([name, version, schema_url]);
        self.attributes(attributes);
        Arc::new(scope)
    }

    /// A masked value may no longer have its type. Readers then return it as a string.
    fn attributes(&mut self, Attributes { values, types, dropped: _ }: &mut Attributes) {
        if self.values(values) {
            self.pairs(types, |_, _, _| None);
        }
    }

    fn values(&mut self, values: &mut Labels) -> bool {
        let redaction = self.policy.redaction;
        let has_statement = values.iter().any(|(name, _)| STATEMENT_NAMES.contains(&name));
        let system = if has_statement { database(values).to_owned() } else { String::new() };
        self.pairs(values, |_, name, value| {
            if STATEMENT_NAMES.contains(&name) {
                redaction.statement(&system, value)
            } else {
                redaction.attribute(name, value)
            }
        })
    }

    /// The label named `harmless` is judged by its value alone.
    fn labels(&mut self, labels: &mut Labels, harmless: &str) {
        let redaction = self.policy.redaction;
        self.pairs(labels, |this, name, value| {
            this.distinct(value, |value| redaction.label(if name == harmless { "" } else { name }, value))
        });
    }

    /// Redacts the names, and the values with `mask`. Returns whether anything changed.
    fn pairs(&mut self, pairs: &mut Labels, mask: impl Fn(&mut Self, &str, &str) -> Option<String>) -> bool {
        let mut changed: Option<Vec<(Cow<'_, str>, Cow<'_, str>)>> = None;
        for (at, (name, value)) in pairs.iter().enumerate() {
            let masked = (self.name(name), mask(self, name, value));
            if masked.0.is_some() || masked.1.is_some() {
                (name, value).hash(self.removed.get_or_insert_default());
                let all = changed.get_or_insert_with(|| {
                    pairs.iter().map(|(name, value)| (name.into(), value.into())).collect()
                });
                all[at] = (
                    masked.0.map_or_else(|| name.into(), Cow::Owned),
                    masked.1.map_or_else(|| value.into(), Cow::Owned),
                );
            }
        }
        let Some(changed) = changed else { return false };
        *pairs = changed.into_iter().collect();
        true
    }

    fn text(&mut self, text: &mut String) {
        let masked = self.policy.redaction.text(text);
        self.set(text, masked);
    }

    fn identifiers<const N: usize>(&mut self, all: [&mut String; N]) {
        let redaction = self.policy.redaction;
        for text in all {
            let masked = self.distinct(text, |text| redaction.identifier(text));
            self.set(text, masked);
        }
    }

    fn names<const N: usize>(&mut self, all: [&mut String; N]) {
        for text in all {
            let masked = self.name(text);
            self.set(text, masked);
        }
    }

    fn name(&mut self, text: &str) -> Option<String> {
        let redaction = self.policy.redaction;
        self.distinct(text, |text| redaction.name(text))
    }

    /// Masks a text so that different texts stay different. A digest that it already has is kept.
    fn distinct(&mut self, text: &str, mask: impl Fn(&str) -> Option<String>) -> Option<String> {
        let masked = mask(without_digest(text))?;
        Some(format!("{masked}{DIGEST_PREFIX}{:0DIGEST_DIGITS$x}", self.digest(text.as_bytes())))
    }

    fn digest(&mut self, bytes: &[u8]) -> u64 {
        let key = self.key.get_or_insert_with(|| {
            // A key for this purpose alone.
            let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"metaflow label"), self.policy.key);
            hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
        });
        u64::from_be_bytes(*hmac::sign(key, bytes).as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    fn set(&mut self, text: &mut String, masked: Option<String>) {
        if let Some(masked) = masked {
            std::mem::replace(text, masked).hash(self.removed.get_or_insert_default());
        }
    }
}

fn without_digest(text: &str) -> &str {
    let parts = text.len().checked_sub(DIGEST_DIGITS).and_then(|at| text.split_at_checked(at));
    let start = parts.and_then(|(start, digits)| {
        start.strip_suffix(DIGEST_PREFIX).filter(|_| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
    });
    start.unwrap_or(text)
}

/// The kind of database. Sentry's SDKs may only give an operation such as `db.redis`.
fn database(attributes: &Labels) -> &str {
    first(attributes, &["db.system.name", "db.system", "sentry.op"]).trim_start_matches("db.")
}

/// Sentry's spans have the statement as their name, and some others have its start.
fn is_named_by_statement(name: &str, attributes: &Labels) -> bool {
    name.contains(' ')
        && (first(attributes, &STATEMENT_NAMES).starts_with(name)
            || first(attributes, &["sentry.op"]).split('.').next() == Some("db"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redacted(mut group: Group, enabled: bool, key: &str) -> Group {
        let redaction = Redaction { enabled, ..Redaction::default() };
        redact(
            Policy { redaction: &redaction, key: key.as_bytes() },
            std::slice::from_mut(&mut group),
            &mut [],
        );
        group
    }

    #[test]
    fn a_digest_depends_on_the_key_and_survives_a_second_redaction() {
        let stream =
            [("token", "a"), ("target", "https://joe:pw@shop/?key=a"), ("pw=a", "b")].into_iter().collect();
        let sent = Group { stream, ..Group::default() };
        let once = redacted(sent.clone(), true, "agent");
        assert_eq!(once.stream.get("target").map(without_digest), Some("https://*@shop/?key=?"));
        assert_eq!(redacted(once.clone(), true, "node"), once);
        assert_ne!(redacted(sent.clone(), true, "node"), once);
        assert_eq!(redacted(sent.clone(), false, "agent"), sent);
    }
}
