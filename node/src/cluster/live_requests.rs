//! Streams live requests from the whole cluster to an operator, with IDs resolved to names.
//!
//! The serving node merges its own requests with those of all other nodes. It uses dedicated connections for
//! the latter, so that a long-lived stream does not block short calls. Requests that the client does not read
//! in time are dropped and counted.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use metaflow_actors::labeler::tap::{self, Observer};
use metaflow_actors::metadata::dictionary::{Dictionary, NodeId};
use metaflow_actors::metadata::resources::Resources;
use metaflow_api::live::{LiveFilter, ObservedRequest, RequestStatus};
use metaflow_schema::enums::{Kind, L7Protocol, ObservationPoint, ResponseStatus};
use metaflow_schema::service;
use metaflow_wire::{Call, ObserveRequest, ObserveResponse};
use tokio::sync::mpsc;
use tonic::Status;

use crate::cluster::fleet::Fleet;
use crate::cluster::peers::Peers;

/// Number of names cached per stream.
const NAMES_MAX: usize = 50_000;
/// Number of messages buffered for the reader.
const CHANNEL_CAPACITY: usize = 64;
/// Interval between attempts to reconnect to a node.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A message in the merged stream.
#[derive(Debug)]
pub(crate) enum LiveUpdate {
    Calls {
        node: NodeId,
        calls: Vec<Call>,
        dropped: u64,
    },
    /// A node that is currently unreachable.
    Missing {
        node: NodeId,
        address: SocketAddr,
        reason: String,
    },
}

/// The conditions that can be checked without resolving names. The error for an invalid value lists the
/// valid ones.
fn tap_filter(filter: &LiveFilter) -> Result<tap::TapFilter, String> {
    let protocols = filter.protocol.as_deref().map(|wanted| {
        let is_selected = |protocol: &&L7Protocol| {
            // As in filters, `http` includes HTTP2, and `postgres` is enough.
            protocol.name().to_lowercase().starts_with(&wanted.to_lowercase())
        };
        let found: Vec<u8> =
            L7Protocol::ALL.iter().filter(is_selected).map(|protocol| *protocol as u8).collect();
        let known = || L7Protocol::ALL.iter().map(|protocol| protocol.name()).collect::<Vec<_>>().join(", ");
        if found.is_empty() {
            Err(format!("unknown protocol {wanted:?}; valid protocols: {}", known()))
        } else {
            Ok(found)
        }
    });
    let statuses = filter.status.as_deref().map(|wanted| match wanted.to_lowercase().as_str() {
        "ok" => Ok(vec![ResponseStatus::Normal as u8]),
        "error" => Ok([ResponseStatus::ClientError, ResponseStatus::ServerError, ResponseStatus::Timeout]
            .map(|status| status as u8)
            .to_vec()),
        name => {
            let wanted = name.replace(['_', '-'], " ");
            let found = ResponseStatus::ALL.iter().find(|status| status.name() == wanted);
            let known =
                || ResponseStatus::ALL.iter().map(|status| status.name()).collect::<Vec<_>>().join(", ");
            found
                .map(|status| vec![*status as u8])
                .ok_or_else(|| format!("unknown status {name:?}; valid statuses: ok, error, {}", known()))
        }
    });
    Ok(tap::TapFilter {
        agent_id: filter.agent,
        protocols: protocols.transpose()?,
        statuses: statuses.transpose()?,
    })
}

/// Checks the conditions that need resolved names.
fn matches_names(filter: &LiveFilter, call: &Call) -> bool {
    let is = |wanted: &Option<String>, service: &str, address: &str| {
        wanted.as_deref().is_none_or(|wanted| {
            service.eq_ignore_ascii_case(wanted)
                || address.rsplit_once(':').is_some_and(|(ip, _)| ip == wanted)
        })
    };
    is(&filter.to, &call.server, &call.server_address) && is(&filter.from, &call.client, &call.client_address)
}

/// The serving node applies the terms to the merged stream.
pub(crate) fn filter_to_wire(filter: &LiveFilter) -> ObserveRequest {
    let LiveFilter { to, from, protocol, status, agent, filter: _, lenient: _ } = filter.clone();
    ObserveRequest { to, from, protocol, status, agent }
}

pub(crate) fn filter_from_wire(request: ObserveRequest) -> LiveFilter {
    let ObserveRequest { to, from, protocol, status, agent } = request;
    LiveFilter { to, from, protocol, status, agent, filter: None, lenient: None }
}

impl Fleet {
    /// Streams this node's requests until the receiver is dropped.
    pub(crate) fn local_requests(
        &self,
        filter: LiveFilter,
    ) -> Result<mpsc::Receiver<ObserveResponse>, Status> {
        let tap_filter = tap_filter(&filter).map_err(Status::invalid_argument)?;
        let observer = self.tap.observe(tap_filter).ok_or_else(|| {
            Status::resource_exhausted(format!(
                "this node already has the maximum of {} observers",
                tap::OBSERVERS_MAX
            ))
        })?;
        let (sender, calls) = mpsc::channel(CHANNEL_CAPACITY);
        tokio::spawn(resolve_and_send(
            observer,
            filter,
            NameResolver::new(self.dictionary.clone(), self.controller.resources().clone()),
            sender,
        ));
        Ok(calls)
    }

    /// Streams the requests of all nodes, including those that join later, until the receiver is dropped.
    pub(crate) fn calls(&self, filter: LiveFilter) -> Result<mpsc::Receiver<LiveUpdate>, Status> {
        let mut own = self.local_requests(filter.clone())?;
        let (sender, updates) = mpsc::channel(CHANNEL_CAPACITY);
        let (node, forward) = (self.own, sender.clone());
        tokio::spawn(async move {
            loop {
                let response = tokio::select! {
                    response = own.recv() => response,
                    () = forward.closed() => return,
                };
                let Some(ObserveResponse { calls, dropped }) = response else { return };
                if forward.send(LiveUpdate::Calls { node, calls, dropped }).await.is_err() {
                    return;
                }
            }
        });
        tokio::spawn(follow_peers(self.peers.clone(), filter, sender));
        Ok(updates)
    }
}

/// Runs one forwarding task for each other node.
async fn follow_peers(peers: Peers, filter: LiveFilter, sender: mpsc::Sender<LiveUpdate>) {
    let mut tasks: HashMap<SocketAddr, tokio::task::JoinHandle<()>> = HashMap::new();
    let mut ticker = tokio::time::interval(RETRY_INTERVAL);
    loop {
        tokio::select! {
            () = sender.closed() => break,
            _ = ticker.tick() => {}
        }
        let others = peers.others();
        tasks.retain(|address, task| {
            let is_there = others.iter().any(|(_, known)| known == address);
            if !is_there {
                task.abort();
            }
            is_there && !task.is_finished()
        });
        for (node, address) in others {
            tasks.entry(address).or_insert_with(|| {
                tokio::spawn(follow_peer(peers.clone(), node, address, filter.clone(), sender.clone()))
            });
        }
    }
    tasks.into_values().for_each(|task| task.abort());
}

/// Forwards one node's requests until its stream ends, then reports why.
async fn follow_peer(
    peers: Peers,
    node: NodeId,
    address: SocketAddr,
    filter: LiveFilter,
    sender: mpsc::Sender<LiveUpdate>,
) {
    let listen = async {
        let mut client = peers.fleet_of_its_own(address)?;
        let mut stream = client.observe(filter_to_wire(&filter)).await?.into_inner();
        while let Some(ObserveResponse { calls, dropped }) = stream.message().await? {
            if sender.send(LiveUpdate::Calls { node, calls, dropped }).await.is_err() {
                return Ok(());
            }
        }
        Err(Status::unavailable("the node closed the stream"))
    };
    if let Err::<(), Status>(status) = listen.await {
        let reason = status.message().to_owned();
        // This only fails if the reader is gone, in which case nobody needs the reason.
        sender.send(LiveUpdate::Missing { node, address, reason }).await.ok();
    }
}

/// Resolves names in this node's requests, and sends those that match the filter.
async fn resolve_and_send(
    mut observer: Observer,
    filter: LiveFilter,
    mut resolver: NameResolver,
    sender: mpsc::Sender<ObserveResponse>,
) {
    loop {
        let (calls, dropped) = tokio::select! {
            next = observer.next() => match next {
                Some(next) => next,
                None => return,
            },
            () = sender.closed() => return,
        };
        let naming = tokio::task::spawn_blocking(move || {
            let calls: Vec<Call> = calls.iter().map(|call| resolver.call(call)).collect();
            (resolver, calls)
        });
        let Ok((back, calls)) = naming.await else { return };
        resolver = back;
        let calls: Vec<Call> = calls.into_iter().filter(|call| matches_names(&filter, call)).collect();
        if (!calls.is_empty() || dropped > 0)
            && sender.send(ObserveResponse { calls, dropped }).await.is_err()
        {
            return;
        }
    }
}

/// The dictionary with a per-stream cache.
struct NameResolver {
    dictionary: Dictionary,
    resources: Resources,
    known: HashMap<(Kind, u32), String>,
}

impl NameResolver {
    fn new(dictionary: Dictionary, resources: Resources) -> Self {
        Self { dictionary, resources, known: HashMap::new() }
    }

    /// The name for an ID, or an empty string if there is none.
    fn name(&mut self, kind: Kind, id: u32) -> String {
        if id == 0 {
            return String::new();
        }
        if let Some(name) = self.known.get(&(kind, id)) {
            return name.clone();
        }
        let key = self.dictionary.resolve(kind, id).ok().flatten().unwrap_or_default();
        // For resources such as hosts, the dictionary holds a key and the name is mutable.
        let known = if kind.has_keys() { self.resources.name(kind, &key) } else { None };
        let name = known.unwrap_or(key);
        let name = if service::KINDS.contains(&kind) { service::name_in(&name).to_owned() } else { name };
        if self.known.len() >= NAMES_MAX {
            self.known.clear();
        }
        // Do not cache unknown names, because another node may still send them.
        if !name.is_empty() {
            self.known.insert((kind, id), name.clone());
        }
        name
    }

    fn service(&mut self, end: &tap::TappedPeer) -> String {
        let kind =
            Kind::from_number(end.service_type).filter(|kind| !matches!(kind, Kind::Ip | Kind::Internet));
        let name = kind.map_or_else(String::new, |kind| self.name(kind, end.service_id));
        if name.is_empty() { address(end.ip).to_string() } else { name }
    }

    fn call(&mut self, call: &tap::TappedRequest) -> Call {
        Call {
            agent_id: call.agent_id,
            time: call.time,
            duration_us: call.duration_us,
            client: self.service(&call.client),
            server: self.service(&call.server),
            client_address: SocketAddr::new(address(call.client.ip), call.client.port).to_string(),
            server_address: SocketAddr::new(address(call.server.ip), call.server.port).to_string(),
            observation_point: call.observation_point.into(),
            l7_protocol: call.l7_protocol.into(),
            status: call.status.into(),
            code: call.code,
            request_type: self.name(Kind::RequestType, call.request_type_id),
            request_domain: self.name(Kind::RequestDomain, call.request_domain_id),
            endpoint: self.name(Kind::Endpoint, call.endpoint_id),
            resource: call.resource.clone(),
            exception: call.exception.clone(),
            trace_id: call.trace_id.clone(),
            attributes: call.attributes.iter().cloned().collect(),
            req_tcp_seq: call.req_tcp_seq,
            request_id: call.request_id,
        }
    }
}

fn address(ip: [u8; 16]) -> IpAddr {
    Ipv6Addr::from(ip).to_canonical()
}

pub(crate) fn observed_request(node: NodeId, call: Call) -> ObservedRequest {
    let number = |value: u32| u8::try_from(value).unwrap_or(u8::MAX);
    ObservedRequest {
        time: call.time,
        node_id: node.get(),
        agent_id: call.agent_id,
        from: call.client,
        to: call.server,
        client: call.client_address,
        server: call.server_address,
        observation_point: ObservationPoint::from_number(number(call.observation_point))
            .map_or("", |point| point.name())
            .to_owned(),
        protocol: L7Protocol::from_number(number(call.l7_protocol))
            .map_or("", |protocol| protocol.name())
            .to_owned(),
        request_type: call.request_type,
        request_domain: call.request_domain,
        endpoint: call.endpoint,
        resource: call.resource,
        status: ResponseStatus::from_number(number(call.status)).map(RequestStatus).unwrap_or_default(),
        code: call.code,
        exception: call.exception,
        duration_us: call.duration_us,
        trace_id: call.trace_id,
        attributes: call.attributes.into_iter().collect(),
        req_tcp_seq: call.req_tcp_seq,
        request_id: call.request_id,
    }
}
