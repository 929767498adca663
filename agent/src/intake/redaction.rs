//! Applies the redaction policy for logs to the log records and spans that the agent takes in.

use metaflow_intake_formats::{Batch, Labels, Span};
use metaflow_protocols::redact::{log_attribute, log_text};

use crate::config::ParserConfig;

/// The resource attributes that may hold secrets. The others identify the sender, and must stay as they are.
const COMMAND_PREFIX: &str = "process.command";

pub(super) fn redact(config: &ParserConfig, batch: &mut Batch) {
    for group in &mut batch.groups {
        attributes(config, &mut group.resource, COMMAND_PREFIX);
        for log in &mut group.logs {
            text(config, &mut log.body);
            attributes(config, &mut log.attributes, "");
        }
        for Span { name, status_message, attributes: own, events, links, .. } in &mut group.spans {
            text(config, name);
            text(config, status_message);
            attributes(config, &mut own.values, "");
            for event in events {
                text(config, &mut event.name);
                attributes(config, &mut event.attributes.values, "");
            }
            links.iter_mut().for_each(|link| attributes(config, &mut link.attributes.values, ""));
        }
    }
}

fn text(config: &ParserConfig, text: &mut String) {
    if let Some(masked) = log_text(config, text) {
        *text = masked;
    }
}

/// Redacts those whose names start with `prefix`.
fn attributes(config: &ParserConfig, all: &mut Labels, prefix: &str) {
    let masked: Vec<_> = (all.iter().filter(|(name, _)| name.starts_with(prefix)))
        .filter_map(|(name, value)| Some((name, log_attribute(config, name, value)?)))
        .collect();
    if !masked.is_empty() {
        let masked = masked.iter().map(|(name, value)| (*name, value.as_str()));
        let redacted: Labels = all.iter().chain(masked).collect();
        *all = redacted;
    }
}

#[cfg(test)]
mod tests {
    use metaflow_intake_formats::{Event, Group, Link};

    use super::*;

    #[test]
    fn spans_lose_their_secrets_and_keep_the_rest() {
        let group = |secret: &str, user: &str| {
            let (url, field) = (format!("https://{user}@shop/cart"), format!("login token={secret}"));
            let pairs =
                [("http.request.header.authorization", secret), ("url.full", &url), ("input_tokens", "12")];
            let attributes = || pairs.into_iter().collect::<Labels>().into();
            let span = Span {
                name: field.clone(),
                status_message: field.clone(),
                attributes: attributes(),
                events: vec![Event { time_ns: 1, name: field, attributes: attributes() }],
                links: vec![Link { attributes: attributes(), ..Link::default() }],
                ..Span::default()
            };
            let arguments = format!(r#"["shop","--password","{secret}"]"#);
            let resource = [("process.command_args", &*arguments), ("host.name", "web@shop.example")];
            Group { resource: resource.into_iter().collect(), spans: vec![span], ..Group::default() }
        };
        let mut batch = Batch { groups: vec![group("hunter2", "joe:hunter2")], ..Batch::default() };
        redact(&ParserConfig::default(), &mut batch);
        assert_eq!(batch.groups, [group("?", "*")]);
    }
}
