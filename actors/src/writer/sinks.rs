//! Decides where a batch goes: to ClickHouse, to other sinks, or to both.
//!
//! A batch goes to ClickHouse once the other sinks have queued it durably, so it is never committed before.
//! Tables that belong to no [`Signal`] always go there, including `series`, which other sinks need to label
//! samples.

use std::sync::Arc;

use futures::future::BoxFuture;
use metaflow_schema::{
    Rows, Table,
    enums::SignalSource,
    tables::{L7_FLOW_LOG, LOGS, SAMPLES, SPANS},
};

/// The kinds of rows for which sinks can be chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// Third-party samples.
    Metrics,
    Logs,
    /// Application spans.
    Spans,
    /// The requests that agents observe.
    Requests,
}

/// Completes when a sink has made rows durable, or has counted them as dropped. `false` if it has stopped.
pub type Queued = BoxFuture<'static, bool>;

/// A destination other than ClickHouse.
pub trait Sink: std::fmt::Debug + Send + Sync {
    /// Queues a copy of the rows. Must not block, or wait for a back end. A batch that is resent or replayed
    /// is offered again.
    fn offer(&self, signal: Signal, rows: &Rows) -> Queued;
}

/// The destinations of one signal.
#[derive(Debug, Clone)]
pub struct Route {
    pub signal: Signal,
    /// Whether ClickHouse is one of them.
    pub is_stored: bool,
    pub sinks: Vec<Arc<dyn Sink>>,
}

impl Signal {
    fn of(rows: &Rows) -> Option<Self> {
        let is = |table: &Table| std::ptr::eq(rows.table(), table);
        if is(&L7_FLOW_LOG) {
            // A batch has either observed requests or rows that are derived from spans.
            let source = rows.column("signal_source").filter(|it| !it.is_empty())?.number(0);
            return Some(if source == SignalSource::Otel as i64 { Self::Spans } else { Self::Requests });
        }
        let signals = [(&SAMPLES, Self::Metrics), (&LOGS, Self::Logs), (&SPANS, Self::Spans)];
        signals.into_iter().find(|(table, _)| is(table)).map(|(_, signal)| signal)
    }
}

/// Offers rows to their sinks. Returns those for ClickHouse, and what must complete before they go there.
pub(super) fn distribute(routes: &[Route], rows: Rows) -> (Rows, Vec<Queued>) {
    let signal = if routes.is_empty() { None } else { Signal::of(&rows) };
    let Some(route) = routes.iter().find(|route| Some(route.signal) == signal) else { return (rows, vec![]) };
    // Derived rows are stored if their spans are, but only the spans are exported.
    let is_exported =
        !rows.is_empty() && (route.signal != Signal::Spans || std::ptr::eq(rows.table(), &SPANS));
    let queued =
        route.sinks.iter().filter(|_| is_exported).map(|sink| sink.offer(route.signal, &rows)).collect();
    (if route.is_stored { rows } else { rows.select(&[]) }, queued)
}
