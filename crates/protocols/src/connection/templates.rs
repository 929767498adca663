//! Applies the operator's endpoint templates and long polls to the requests of any protocol.

use crate::parser::{Request, text::path_of};
use crate::{Config, Text};

pub(super) fn apply(config: &Config, request: &mut Request) {
    if config.endpoint_templates.is_empty() && config.long_polls.is_empty() {
        return;
    }
    let texts = &request.texts;
    // The endpoint of a path has lost its IDs, which a template may name.
    let subjects = [path_of(texts.request_resource().as_bytes()), texts.endpoint().as_bytes()];
    let applies = |template: &&String| subjects.iter().any(|subject| matches(template, subject));
    request.long_poll |= config.long_polls.iter().any(|template| applies(&template));
    if let Some(template) = config.endpoint_templates.iter().find(applies) {
        request.texts.set(Text::Endpoint, template);
    }
}

/// A segment has at most one placeholder, so this takes linear time.
fn matches(template: &str, subject: &[u8]) -> bool {
    let mut segments = subject.split(|byte| *byte == b'/');
    for pattern in template.split('/') {
        let Some(segment) = segments.next() else { return false };
        let is_match = match pattern.split_once('{').zip(pattern.split_once('}')) {
            Some(((prefix, _), _)) if pattern.ends_with("...}") => {
                return segment.starts_with(prefix.as_bytes());
            }
            Some(((prefix, _), (_, suffix))) => {
                let value =
                    segment.strip_prefix(prefix.as_bytes()).and_then(|it| it.strip_suffix(suffix.as_bytes()));
                value.is_some_and(|value| !value.is_empty())
            }
            None => segment == pattern.as_bytes(),
        };
        if !is_match {
            return false;
        }
    }
    segments.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Transport, connection::tests::TestConnection};

    #[test]
    fn the_first_matching_template_names_the_endpoint_and_long_polls_have_no_latency() {
        let templates = ["/users/me", "/users/{name}", "/shop{id}.json", "/files/{path...}"];
        let config = Config {
            endpoint_templates: templates.map(str::to_owned).into(),
            long_polls: vec!["/jobs/{id}/wait".to_owned()],
            ..Config::default()
        };
        for (target, endpoint, has_latency) in [
            ("/users/me", "/users/me", true),
            ("/users/ada?page=2", "/users/{name}", true),
            ("/users/", "/users/", true),
            ("/users/ada/cart", "/users/ada/cart", true),
            ("/shop7.json", "/shop{id}.json", true),
            ("/files/a/b", "/files/{path...}", true),
            ("/jobs/7/wait", "/jobs/*/wait", false),
        ] {
            let mut flow = TestConnection::new(Transport::Tcp, 80, config.clone());
            flow.client(1, format!("GET {target} HTTP/1.1\r\n\r\n")).server(2, "HTTP/1.1 204 OK\r\n\r\n");
            let record = &flow.records[0];
            assert_eq!(
                (record.texts.endpoint(), record.response_duration.is_some()),
                (endpoint, has_latency)
            );
        }
    }
}
