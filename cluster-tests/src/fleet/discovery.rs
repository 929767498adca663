//! Reports the fleet's pods and services to a node, as the agent that watches a Kubernetes cluster does.
//!
//! Agents that follow a capture run no discovery. The pods are replaced one after another, each once a day.

use std::{convert::Infallible, time::Duration};

use anyhow::{Context as _, Result};
use metaflow_schema::enums::Kind;
use metaflow_wire::{
    AGENT_KEY_BYTES, Heartbeat, Hello, PROTOCOL_VERSION, Place, Resource, ResourceKey, Resources,
    SyncRequest, agent_service_client::AgentServiceClient, sync_request::Body, sync_response,
};
use tokio::{sync::mpsc, time::sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use super::{
    clock,
    size::{NAMESPACES, Size, ZONES, host_name, namespace_name, namespace_of, pod_address, service_name},
    traffic::{Traffic, hash},
};

pub(super) const PROVIDER: &str = "kubernetes/fleet";
pub(super) const ENVIRONMENT: &str = "prod";
/// Matches a [`key`], and captures its number.
pub(super) const KEY_PATTERN: &str = "^[0-9a-f]+-([0-9]+)";
const DAY: u32 = 86_400;
/// The first pod is replaced this long after the first request.
const REPLACEMENT_DELAY_SECONDS: u32 = 300;
const RESOURCES_PER_MESSAGE: usize = 100;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The number of resources that exist at any time.
pub(super) fn resource_count(size: Size) -> u32 {
    1 + NAMESPACES + size.hosts + 2 * size.services + size.pods()
}

/// A key that is about as long and as random as a UID. Only pods have several generations.
pub(super) fn key(kind: Kind, number: u32, generation: u32) -> String {
    let random = hash((kind as u64) << 56 | u64::from(generation) << 32 | u64::from(number));
    format!("{random:016x}{:016x}-{number}", hash(random))
}

/// The key of the pod with this number at a Unix second.
pub(super) fn pod_key(traffic: Traffic, pod: u32, second: u32) -> String {
    key(Kind::Pod, pod, generation(traffic.size, pod, replacements(traffic, second)))
}

/// Runs until it is dropped. It connects again whenever the node has restarted.
pub(super) async fn report(traffic: Traffic, url: String) -> Result<Infallible> {
    let mut reported = 0;
    loop {
        // A node that never takes the resources fails the fleet's start.
        watch(traffic, &url, &mut reported).await.ok();
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Lists the cluster as it was after the `reported` replacements, and then sends the further ones.
async fn watch(traffic: Traffic, url: &str, reported: &mut u32) -> Result<Infallible> {
    let mut client = AgentServiceClient::new(Endpoint::from_shared(url.to_owned())?.connect().await?);
    let (sender, requests) = mpsc::channel(1);
    sender.send(SyncRequest { body: Some(Body::Hello(hello())) }).await?;
    let mut responses = client.sync(ReceiverStream::new(requests)).await?.into_inner();
    let mut messages = listing(traffic, *reported);
    loop {
        let due = replacements(traffic, clock::seconds());
        messages.extend((*reported..due).map(|number| replacement(traffic, number)));
        for resources in std::mem::take(&mut messages) {
            sender.send(SyncRequest { body: Some(Body::Resources(resources)) }).await?;
        }
        // Its reply shows that the node has handled the messages before it.
        sender.send(SyncRequest { body: Some(Body::Heartbeat(Heartbeat::default())) }).await?;
        loop {
            let response = responses.message().await?.context("the node has ended the stream")?;
            if matches!(response.body, Some(sync_response::Body::Heartbeat(_))) {
                break;
            }
        }
        *reported = due;
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

fn hello() -> Hello {
    Hello {
        protocol_version: PROTOCOL_VERSION,
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        key: vec![1; AGENT_KEY_BYTES],
        machine_id: "control-plane".to_owned(),
        hostname: "control-plane".to_owned(),
        labels: [("environment".to_owned(), ENVIRONMENT.to_owned())].into(),
        sources: vec![PROVIDER.to_owned()],
        ..Hello::default()
    }
}

/// How many pods have been replaced by a Unix second.
fn replacements(traffic: Traffic, second: u32) -> u32 {
    let elapsed = second.checked_sub(traffic.first_second + REPLACEMENT_DELAY_SECONDS);
    let count = |elapsed: u32| 1 + u64::from(elapsed) * u64::from(traffic.size.pods()) / u64::from(DAY);
    elapsed.map_or(0, count) as u32
}

/// How many of the fleet's replacements were of this pod.
fn generation(size: Size, pod: u32, replacements: u32) -> u32 {
    (replacements + size.pods() - pod) / size.pods()
}

fn replacement(traffic: Traffic, number: u32) -> Resources {
    let replaced = 1 + number % traffic.size.pods();
    let generation = generation(traffic.size, replaced, number);
    Resources {
        source: PROVIDER.to_owned(),
        resources: vec![pod(traffic, replaced, generation + 1)],
        gone: vec![ResourceKey { kind: Kind::Pod as u32, key: key(Kind::Pod, replaced, generation) }],
        ..Resources::default()
    }
}

fn listing(traffic: Traffic, replacements: u32) -> Vec<Resources> {
    let size = traffic.size;
    let resource = |kind: Kind, number: u32, name: String, parents: Vec<ResourceKey>| Resource {
        key: Some(reference(kind, number)),
        name,
        parents,
        since: traffic.first_second - DAY,
        ..Resource::default()
    };
    let cluster = || vec![reference(Kind::PodCluster, 1)];
    let mut all = vec![resource(Kind::PodCluster, 1, "cluster-1".to_owned(), vec![])];
    // The first services have one namespace each.
    for service in 1..=NAMESPACES {
        all.push(resource(Kind::PodNs, namespace_of(service), namespace_name(service), cluster()));
    }
    all.extend((1..=size.hosts).map(|host| resource(Kind::PodNode, host, host_name(host), cluster())));
    for service in 1..=size.services {
        all.extend([Kind::PodGroup, Kind::PodService].map(|kind| Resource {
            detail: namespace_name(service),
            ..resource(kind, service, service_name(service), service_parents(service))
        }));
    }
    all.extend((1..=size.pods()).map(|number| pod(traffic, number, generation(size, number, replacements))));
    let last = all.len().div_ceil(RESOURCES_PER_MESSAGE) - 1;
    let message = |(position, resources): (usize, &[Resource])| Resources {
        source: PROVIDER.to_owned(),
        resources: resources.to_vec(),
        gone: vec![],
        begins: position == 0,
        ends: position == last,
    };
    all.chunks(RESOURCES_PER_MESSAGE).enumerate().map(message).collect()
}

fn pod(traffic: Traffic, number: u32, generation: u32) -> Resource {
    let Traffic { size, first_second } = traffic;
    let (service, host) = (size.service_of(number), size.host_of(number));
    let since = generation.checked_sub(1).map_or(first_second - DAY, |days| {
        let turn = (u64::from(number - 1) * u64::from(DAY)).div_ceil(size.pods().into()) as u32;
        first_second + REPLACEMENT_DELAY_SECONDS + days * DAY + turn
    });
    let mut parents = service_parents(service);
    parents.extend([
        reference(Kind::PodGroup, service),
        reference(Kind::PodService, service),
        reference(Kind::PodNode, host),
        ResourceKey { kind: Kind::Region as u32, key: "region-1".to_owned() },
        ResourceKey { kind: Kind::Az as u32, key: format!("zone-{}", 1 + host % ZONES) },
    ]);
    let labels = [("label.app", service_name(service)), ("label.team", namespace_name(service))];
    let uid = key(Kind::Pod, number, generation);
    Resource {
        name: format!("{}-{uid:.8}", service_name(service)),
        key: Some(ResourceKey { kind: Kind::Pod as u32, key: uid }),
        detail: namespace_name(service),
        parents,
        attributes: labels.into_iter().map(|(label, value)| (label.to_owned(), value)).collect(),
        places: vec![Place { ip: pod_address(number).octets().to_vec(), ..Place::default() }],
        since,
    }
}

fn service_parents(service: u32) -> Vec<ResourceKey> {
    vec![reference(Kind::PodCluster, 1), reference(Kind::PodNs, namespace_of(service))]
}

fn reference(kind: Kind, number: u32) -> ResourceKey {
    ResourceKey { kind: kind as u32, key: key(kind, number, 0) }
}
