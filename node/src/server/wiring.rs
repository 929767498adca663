//! Creates the consumers that serve during startup, and hands them their components once those exist.

use std::sync::Arc;

use metaflow_actors::{querier::Querier, store::Store};
use metaflow_engine::process;

use super::actor_metrics::ActorMetrics;
use super::change_events::{self, Watched};
use super::pipeline::Pipeline;
use crate::alerts::{self, Alerts};
use crate::api::{grpc::AgentContext, http};
use crate::cluster::client::ClusterClient;
use crate::cluster::fleet::Fleet;
use crate::cluster::membership::Membership;
use crate::config::Config;
use crate::inspect::{self, Components, Inspector};
use crate::lifecycle::{Deferred, Lifecycle};
use crate::monitoring::events::{Events, Kind};
use crate::monitoring::metrics::{Metrics, ReadFn, Reading};

pub(super) struct Wiring {
    pub(super) http: http::Services,
    pub(super) events: Events,
    actor_metrics: Deferred<ActorMetrics>,
    watched: Deferred<Watched>,
    node_name: String,
}

impl Wiring {
    pub(super) fn new(
        config: &Config,
        membership: &Arc<Membership>,
        guard: http::Authorizer,
        tls: Option<metaflow_tls::Server>,
    ) -> Self {
        let (lifecycle, events) = (Lifecycle::start(), Events::default());
        let actor_metrics = Deferred::new(&lifecycle);
        let readings = readings(Arc::clone(&lifecycle), actor_metrics.clone(), Arc::clone(membership), tls);
        let alerts = Arc::new(Alerts::default());
        let metrics = Arc::new(Metrics::new(with_alerts(readings, Arc::clone(&alerts))));
        let cluster = ClusterClient { membership: Arc::clone(membership), peers: Deferred::new(&lifecycle) };
        let evaluated = Arc::clone(&alerts);
        let inspector = Arc::new(Inspector {
            failing_rules: Box::new(move || evaluated.failing_rules()),
            config: config.clone(),
            cluster: cluster.clone(),
            events: events.clone(),
            metrics: Arc::clone(&metrics),
            lifecycle: Arc::clone(&lifecycle),
            has_sandbox: process::sandbox::is_supported(),
            components: Deferred::new(&lifecycle),
        });
        let (fleet, querier) = (Deferred::new(&lifecycle), Deferred::new(&lifecycle));
        let (watched, receivers) = (Deferred::new(&lifecycle), Deferred::new(&lifecycle));
        let http = http::Services {
            alerts,
            backups: Deferred::new(&lifecycle),
            store: Deferred::new(&lifecycle),
            cluster,
            inspector,
            fleet,
            querier,
            receivers,
            quotas: http::Quotas::new(config.http.connections_max.get(), &metrics.quotas),
            lifecycle,
            metrics,
            guard,
        };
        Self { http, events, actor_metrics, watched, node_name: config.cluster.display_name(config.node_id) }
    }

    /// Records an event about this node.
    pub(super) fn record_event(&self, text: impl Into<String>) {
        self.events.record(Kind::Node, self.node_name.as_str(), text);
    }

    /// Starts the task that records changes as events.
    pub(super) fn watch_changes(&self) -> tokio::task::JoinHandle<()> {
        let (membership, metrics) =
            (Arc::clone(&self.http.cluster.membership), Arc::clone(&self.http.metrics));
        tokio::spawn(change_events::watch(membership, metrics, self.watched.clone(), self.events.clone()))
    }

    /// Starts the task that evaluates alerting rules.
    pub(super) fn run_alerts(&self, fleet: &Fleet) -> tokio::task::JoinHandle<()> {
        let (alerts, inspector) = (Arc::clone(&self.http.alerts), Arc::clone(&self.http.inspector));
        tokio::spawn(alerts::run(alerts, self.http.clone(), fleet.clone(), inspector))
    }

    /// Hands over the started components.
    pub(super) fn connect(
        &self,
        pipeline: &Pipeline,
        agents: &AgentContext,
        fleet: &Fleet,
        querier: Querier<Store>,
        store: Store,
        memory_bytes: usize,
    ) {
        let AgentContext { controller, dictionary, ingester, memory, streams, sessions, receivers, .. } =
            agents;
        self.http.receivers.set(Arc::clone(receivers));
        self.http.cluster.peers.set(fleet.peers.clone());
        self.http.fleet.set(fleet.clone());
        self.http.querier.set(querier.clone());
        self.watched.set(Watched {
            ingester: ingester.clone(),
            sessions: sessions.clone(),
            dictionary: dictionary.clone(),
            store: store.clone(),
        });
        self.actor_metrics.set(ActorMetrics {
            supervisor: pipeline.supervisor.clone(),
            querier: querier.clone(),
            intake: Arc::clone(&receivers.intake),
            memory_bytes,
            memory: memory.clone(),
            controller: controller.clone(),
            dictionary: dictionary.clone(),
            ingester: ingester.clone(),
            labeler: Arc::clone(&pipeline.labeler),
            writer: Arc::clone(&pipeline.writer),
            maintenance: pipeline.maintenance.clone(),
            exporters: pipeline.exporters.statuses.clone(),
            streams: Arc::clone(streams),
            sessions: sessions.clone(),
        });
        let streams = Arc::clone(streams);
        // Set last, because it makes the health check pass.
        self.http.inspector.components.set(Components {
            store,
            controller: controller.clone(),
            dictionary: dictionary.clone(),
            pipeline: inspect::Pipeline {
                ingester: ingester.clone(),
                demand: pipeline.demand.clone(),
                labeler: Arc::clone(&pipeline.labeler),
                writer: Arc::clone(&pipeline.writer),
                memory: memory.clone(),
                maintenance: pipeline.maintenance.clone(),
                exporters: pipeline.exporters.statuses.clone(),
            },
            fleet: fleet.clone(),
            intake: Arc::clone(&receivers.intake),
            querier,
            sessions: sessions.clone(),
            open_streams: Box::new(move || streams.open()),
        });
        self.record_event("ready");
    }
}

fn with_alerts(read: ReadFn, alerts: Arc<Alerts>) -> ReadFn {
    Box::new(move || {
        let mut readings = read();
        alerts.readings(&mut readings);
        readings
    })
}

/// Reads the metrics that are not counted in the registry.
fn readings(
    lifecycle: Arc<Lifecycle>,
    actors: Deferred<ActorMetrics>,
    membership: Arc<Membership>,
    tls: Option<metaflow_tls::Server>,
) -> ReadFn {
    Box::new(move || {
        let uptime = lifecycle.uptime().as_secs_f64();
        let mut readings = vec![Reading::gauge("uptime_seconds", "Time since the node started", uptime)];
        if let Some(actors) = actors.get() {
            actors.read(&mut readings);
        }
        membership.readings(&mut readings);
        if let Some(tls) = &tls {
            let help = "Expiry time of the node's certificate, in Unix seconds";
            readings.push(Reading::gauge(
                "tls_certificate_expiry_seconds",
                help,
                tls.certificate_expiry() as f64,
            ));
        }
        readings
    })
}
