//! Measures how many harmless routes redaction changes. It reads paths such as `/users/{id}` from standard
//! input, one per line, and prints those that change and their share.
#![allow(clippy::print_stdout, reason = "the output is the result")]

use metaflow_redact::{Redaction, traffic};

fn main() -> std::io::Result<()> {
    let redaction = Redaction::default();
    let (mut routes, mut in_traffic, mut in_telemetry) = (0, 0, 0);
    for route in std::io::stdin().lines() {
        let route = route?;
        let observed = traffic::url(&redaction.query_allowlist, route.as_bytes());
        let (observed, sent) =
            (observed.map(String::from_utf8_lossy_owned), redaction.attribute("url.path", &route));
        routes += 1;
        in_traffic += usize::from(observed.is_some());
        in_telemetry += usize::from(sent.is_some());
        if let Some(masked) = observed.or(sent) {
            println!("{route} {masked}");
        }
    }
    println!("of {routes} routes, {in_traffic} change in observed requests and {in_telemetry} in spans");
    Ok(())
}
