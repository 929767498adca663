//! The commands that read telemetry.

pub(crate) mod diagnose;
pub(crate) mod incidents;
mod languages;
pub(crate) mod logs;
pub(crate) mod observe;
pub(crate) mod profile;
pub(crate) mod query;
pub(crate) mod requests;
pub(crate) mod top;
pub(crate) mod trace;
