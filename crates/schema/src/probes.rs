//! Recognizes the health probes and scrapes of well-known programs. Agents and the span intake share these
//! rules, so that a request has the same class wherever it is observed.

use crate::enums::RequestClass;

/// The beginnings of the user agents of orchestrators' and load balancers' health checks.
const PROBERS: [&str; 12] = [
    "kube-probe/",
    "grpc_health_probe",
    "ELB-HealthChecker/",
    "Amazon-Route53-Health-Check-Service",
    "GoogleHC/",
    "Envoy/HC",
    "Consul Health Check",
    "Load Balancer Agent",
    "Edge Health Probe",
    "SLBHealthCheck",
    "Blackbox Exporter/",
    "Blackbox-Exporter/",
];
const SCRAPERS: [&str; 7] = [
    "Prometheus/",
    "vm_promscrape",
    "vmagent",
    "Alloy/",
    "GrafanaAgent/",
    "otelcol",
    "OpenTelemetry Collector",
];
/// Scrapers also read the APIs of Kubernetes and Consul, to discover their targets.
const DISCOVERY_PATHS: [&str; 3] = ["/api/", "/apis/", "/v1/"];

/// The class of an HTTP or gRPC request, by its user agent.
pub fn classify(user_agent: &str, method: &str, path: &str) -> RequestClass {
    let starts = |text: &str, prefixes: &[&str]| prefixes.iter().any(|prefix| text.starts_with(prefix));
    if starts(user_agent, &PROBERS) {
        RequestClass::Probe
    } else if method == "GET"
        && starts(user_agent, &SCRAPERS)
        && (!starts(path, &DISCOVERY_PATHS) || path.contains("/metrics"))
    {
        RequestClass::Scrape
    } else {
        RequestClass::Regular
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_requests_of_a_scraper_are_regular() {
        use RequestClass::{Probe, Regular, Scrape};
        for (user_agent, method, path, expected) in [
            ("kube-probe/1.34", "GET", "/", Probe),
            ("kube-probe/1.34 grpc-go/1.72.1", "POST", "/grpc.health.v1.Health/Check", Probe),
            ("Prometheus/3.5.0", "GET", "/actuator/prometheus", Scrape),
            ("Prometheus/3.5.0", "GET", "/api/v1/nodes/n1/proxy/metrics/cadvisor", Scrape),
            ("Prometheus/3.5.0", "GET", "/api/v1/pods", Regular),
            ("Prometheus/3.5.0", "POST", "/receive", Regular),
            ("Mozilla/5.0", "GET", "/metrics", Regular),
        ] {
            assert_eq!(classify(user_agent, method, path), expected, "{user_agent} {method} {path}");
        }
    }
}
