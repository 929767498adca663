//! The commands that manage agents, alerts, tags and access.

pub(crate) mod agent;
pub(crate) mod alert;
pub(crate) mod audit;
pub(crate) mod cert;
pub(crate) mod dashboard;
pub(crate) mod queries;
pub(crate) mod session;
pub(crate) mod slo;
pub(crate) mod tag;
pub(crate) mod token;
