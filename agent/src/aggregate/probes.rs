//! Classifies requests as health probes or scrapes. This goes by what a client sends, so any client can claim
//! to be one.

use metaflow_protocols::RequestRecord;
use metaflow_schema::{enums::RequestClass, probes};

use crate::config::Requests;

/// The class of `requests` requests that `record` represents. Of several, only one was parsed, and a
/// connection from a proxy may carry all kinds.
pub(super) fn classify(config: &Requests, record: &RequestRecord, requests: u32) -> RequestClass {
    let (texts, target) = (&record.texts, record.texts.request_resource());
    if requests > 1 || !target.starts_with('/') {
        return RequestClass::Regular;
    }
    let (user_agent, path) = (texts.user_agent(), target.split('?').next().unwrap_or(target));
    if config.probe_paths.iter().any(|probe| probe == path)
        || config.probe_user_agents.iter().any(|probe| user_agent.starts_with(probe.as_str()))
    {
        return RequestClass::Probe;
    }
    probes::classify(user_agent, texts.request_type(), path)
}
