//! Redacts the labels, annotations and tags of containers and discovered resources, as they leave the host.

use std::collections::HashMap;

use crate::config::Redaction;

/// A pod's variables have a value only if the operator has allowed it by name.
const VARIABLE_PREFIX: &str = "env.";

pub(super) fn redact(policy: &Redaction, labels: &mut HashMap<String, String>) {
    let redacted = std::mem::take(labels).into_iter().map(|(name, value)| {
        let judged_name = if name.starts_with(VARIABLE_PREFIX) { "" } else { name.as_str() };
        let value = policy.label(judged_name, &value).unwrap_or(value);
        (policy.name(&name).unwrap_or(name), value)
    });
    *labels = redacted.collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_masked_and_what_selects_a_resource_is_kept() {
        let kept = [
            ("uid", "3f2b8c1e-9d4a-4e6f-b1c7-5a0e8d2f7b93"),
            ("label.app.kubernetes.io/name", "token-service"),
            ("label.pod-template-hash", "7d9f8b6c5d"),
            ("label.topology.kubernetes.io/zone", "eu-west-1a"),
            ("annotation.prometheus.io/path", "/actuator/prometheus"),
            ("annotation.owner", "shop@example.com"),
            ("com.docker.compose.service", "session-store"),
            ("env.SESSION_STORE", "redis"),
        ];
        let masked = [
            ("annotation.example.com/api-token", "hunter2", "?"),
            ("annotation.database", "postgres://app:hunter2@db/shop", "postgres://*@db/shop"),
            (
                "annotation.ad.datadoghq.com/db.instances",
                r#"[{"password":"hunter2"}]"#,
                r#"[{"password":"?"}]"#,
            ),
            ("tag.account", "acct-17", "*"),
        ];
        let cases = kept.map(|(name, value)| (name, value, value)).into_iter().chain(masked);
        let patterns = vec![r"acct-\d+".to_owned()].try_into().unwrap();
        let mut labels = cases.clone().map(|(name, sent, _)| (name.to_owned(), sent.to_owned())).collect();
        redact(&Redaction { patterns, ..Redaction::default() }, &mut labels);
        for (name, _, expected) in cases {
            assert_eq!(labels.get(name).map(String::as_str), Some(expected), "{name}");
        }
    }
}
