//! The node's own metrics, log output and events.

pub(crate) mod agent_totals;
pub(crate) mod events;
pub(crate) mod logging;
pub(crate) mod metrics;
pub(crate) mod offenses;
pub(crate) mod receivers;
