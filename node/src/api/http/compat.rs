//! The HTTP APIs of Prometheus, Loki, Tempo and ClickHouse, for Grafana and other existing clients.

pub(crate) mod clickhouse;
pub(crate) mod loki;
pub(crate) mod otlp;
pub(crate) mod prometheus;
pub(crate) mod rules;
pub(crate) mod tempo;
