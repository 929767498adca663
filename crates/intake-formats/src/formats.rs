//! One decoder per wire format. Field numbers and names are those of each format's published schema.

pub(crate) mod influx;
pub(crate) mod loki;
pub(crate) mod otlp;
pub(crate) mod remote_write;
pub(crate) mod sentry;
pub(crate) mod skywalking;
