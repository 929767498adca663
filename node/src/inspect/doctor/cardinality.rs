//! Reports the services whose new tag values were replaced by `(other)`.

use std::net::{Ipv6Addr, SocketAddr};

use metaflow_actors::controller::Controller;
use metaflow_actors::labeler::{RemoteHosts, server_process};
use metaflow_actors::metadata::dictionary::{Dictionary, LimitReached, LimitScope, OTHER};
use metaflow_schema::enums::Kind;

use super::Check;
use crate::clock;

const NAME: &str = "cardinality";
/// A scan can affect every host.
const LIMITS_NAMED_MAX: usize = 10;

pub(super) async fn limits(dictionary: &Dictionary, controller: &Controller) -> Check {
    let reached = dictionary.limits_reached(clock::seconds() / 60);
    if reached.is_empty() {
        return Check::ok(NAME, "no service exceeded its limit of new tag values in the last hour");
    }
    let agents = controller.agents().await.unwrap_or_default();
    let mut named = Vec::new();
    for LimitReached { agent_id, scope, service, kind, rejected } in reached.iter().take(LIMITS_NAMED_MAX) {
        let source = match agents.iter().find(|agent| agent.agent_id == *agent_id) {
            Some(agent) => {
                format!(
                    "{}, seen by {}",
                    describe(*scope, *agent_id, dictionary, controller).await,
                    agent.host
                )
            }
            None => format!("data sent to {}", producer(*agent_id, dictionary.clone()).await),
        };
        let source = match service {
            Some(service) => format!("the service {service:?} in {source}"),
            None => source,
        };
        named.push(format!("{source}: {rejected} {} values became {OTHER}", kind.name()));
    }
    let found = format!("{} limit(s) exceeded: {}", reached.len(), named.join("; "));
    let advice = "look for a scanner, or for IDs in paths, in the request_resource of these services' \
         requests; values that recur after five minutes have a further limit of 10,000 per hour";
    Check::warn(NAME, found, advice)
}

/// The name of an agent ID that a node uses for one sender.
async fn producer(agent_id: u32, dictionary: Dictionary) -> String {
    match tokio::task::spawn_blocking(move || dictionary.resolve(Kind::Agent, agent_id)).await {
        Ok(Ok(Some(name))) => name,
        _ => format!("agent {agent_id}"),
    }
}

async fn describe(
    scope: LimitScope,
    agent_id: u32,
    dictionary: &Dictionary,
    controller: &Controller,
) -> String {
    let service = match scope {
        LimitScope::Agent | LimitScope::Recurring => return "all services together".to_owned(),
        LimitScope::Reported(_) | LimitScope::Sender => return "third-party telemetry".to_owned(),
        LimitScope::Port(port) => return format!("all services on port {port}"),
        LimitScope::Service(service) if service.port == 0 => return "Unix sockets and profiles".to_owned(),
        LimitScope::Service(service) => service,
    };
    let address = SocketAddr::new(Ipv6Addr::from(service.ip).to_canonical(), service.port);
    let (snapshot, hosts, dictionary) =
        (controller.snapshot().load_full(), controller.hosts().clone(), dictionary.clone());
    let process = move || {
        let remote = RemoteHosts::find(&hosts, &snapshot, agent_id, &[service.ip])?;
        dictionary.resolve(Kind::Process, server_process(&snapshot, &remote, agent_id, service))
    };
    match tokio::task::spawn_blocking(process).await {
        Ok(Ok(Some(process))) => format!("{process} at {address}"),
        // The address identifies the service well enough.
        _ => address.to_string(),
    }
}
