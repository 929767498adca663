//! The HTTP APIs of Prometheus, Loki and Tempo, for Grafana and other existing clients.

pub(crate) mod loki;
pub(crate) mod otlp;
pub(crate) mod prometheus;
pub(crate) mod rules;
pub(crate) mod tempo;
