//! Finds the limits that a service has run into.

use metaflow_api::diagnosis::Cause;

use super::{Case, Clue, Role};
use crate::samples::{self, Gauge, Resource, gauges};
use crate::text::{bytes, code, link, plain, term};

/// How PostgreSQL, MySQL and Redis refuse a connection that is one too many.
const OUT_OF_CONNECTIONS: [&str; 5] = [
    "connection slots",
    "too many clients",
    "too many connections",
    "max_user_connections",
    "max number of clients",
];
/// The error of a handshake that the TLS parser has seen fail.
const ABORTED_HANDSHAKE: &str = "the client aborted the handshake";
/// A program gives some back whenever it fails to get more.
const FULL_SHARE: f64 = 0.95;
const DISK_FULL_SHARE: f64 = 0.995;

pub(crate) fn is_out_of_connections(message: &str) -> bool {
    OUT_OF_CONNECTIONS.iter().any(|phrase| message.to_lowercase().contains(phrase))
}

pub(super) fn reached(case: &Case) -> Vec<Clue> {
    let all = gauges(&case.details.samples);
    let full = all.iter().filter(|gauge| explains(case, gauge)).map(|gauge| clue(case, gauge));
    connections(case).into_iter().chain(certificate(case)).chain(full.take(2)).collect()
}

/// Whether it is full, has become so with the symptom, and can cause that.
fn explains(case: &Case, gauge: &Gauge) -> bool {
    let window = case.window();
    let peak = |from: u32, to: u32| {
        let values = gauge.used.iter().filter(|(time, _)| (from..to).contains(time)).map(|(_, used)| *used);
        values.fold(0.0, f64::max) / gauge.limit
    };
    let usual = window.baseline_span().map_or(0.0, |span| {
        gauge.used.iter().find(|(time, _)| span.contains(time)).map_or(0.0, |(_, used)| used / gauge.limit)
    });
    let now = peak(window.during().start, u32::MAX);
    let has_filled = |share: f64| now >= share && usual < share;
    match gauge.resource {
        Resource::Descriptors | Resource::Tasks => has_filled(FULL_SHARE),
        Resource::DiskSpace | Resource::Inodes => {
            let writes = |it: &&samples::Samples| {
                it.metric == samples::PROCESS_IO && it.label("disk_io_direction") == "write"
            };
            let has_written = case.details.samples.iter().filter(writes).any(|it| it.last() > it.points[0].1);
            now >= DISK_FULL_SHARE
                && (complains_of(case, "space") || has_written && has_filled(DISK_FULL_SHARE))
        }
        // Caches fill any memory, which only matters if threads wait for it.
        Resource::Memory | Resource::HostMemory => {
            let stalls = case.details.samples.iter().filter(|it| it.label("pressure_resource") == "memory");
            let mut stalls = stalls.filter(|it| it.metric.starts_with("system_") == gauge.is_of_host());
            now >= FULL_SHARE
                && case.is_waiting()
                && stalls.any(|it| it.rate(window).is_some_and(|it| it.added() >= 0.05))
        }
    }
}

fn complains_of(case: &Case, word: &str) -> bool {
    let logged = case.details.log_patterns.iter().filter(|it| it.during > 0.0).map(|it| &it.example);
    logged
        .chain(case.details.errors.iter().map(|it| &it.message))
        .any(|text| text.to_lowercase().contains(word))
}

fn clue(case: &Case, gauge: &Gauge) -> Clue {
    let (name, host) = (gauge.name(), &gauge.series.host);
    let peak = gauge.used.iter().map(|(_, used)| *used).fold(0.0, f64::max);
    let mut text = format!("it has used up {name}, {} of {}", gauge.format(peak), gauge.format(gauge.limit));
    if matches!(gauge.resource, Resource::DiskSpace) {
        let writers = case.details.neighbors.iter().filter(|it| it.direction == "write");
        let writer =
            samples::greediest(writers, host, samples::PROCESS_IO).filter(|(_, it)| it.added() >= 1e5);
        text.extend(
            writer.map(|(name, it)| format!(", while {} wrote {}/s there", code(name), bytes(it.during))),
        );
    }
    let clue = Clue::new(Role::Limit, Cause::Limit, text, link("hosts", host, case.window(), &[]));
    Clue { is_shared: gauge.is_of_host(), ..clue.about(name).with_chart(gauge.chart()) }
}

/// The client's reason is only readable before TLS 1.3.
fn certificate(case: &Case) -> Option<Clue> {
    let reason = case.details.errors.first()?.message.strip_prefix(ABORTED_HANDSHAKE)?;
    let text = match reason.strip_prefix(": ") {
        Some(reason) if reason.contains("certificate") || reason == "unknown CA" => {
            format!("clients reject its TLS certificate ({})", code(reason))
        }
        // Clients also leave a server that is too slow.
        None if !case.is_waiting() => {
            "clients abort the TLS handshake on seeing its certificate, which may be expired or untrusted"
                .into()
        }
        _ => return None,
    };
    Some(Clue::new(Role::Limit, Cause::Certificate, text, case.requests_link("")).about("its certificate"))
}

fn connections(case: &Case) -> Option<Clue> {
    let error = case.details.errors.iter().find(|it| is_out_of_connections(&it.message))?;
    let total: f64 = case.details.connections.iter().map(|(_, added)| added.max(0.0)).sum();
    let holder = case
        .details
        .connections
        .first()
        .filter(|(name, added)| !name.is_empty() && *added >= 3.0_f64.max(total / 2.0));
    let mut text = format!("it is at its limit of connections ({})", code(&error.message));
    text.extend(
        holder.map(|(name, added)| format!(" after {} opened {added:.0} and kept them", plain(name))),
    );
    let link = holder.map_or_else(
        || case.requests_link(""),
        |(name, _)| {
            let filter = format!("{} {}", term("client", name), term("server", case.service));
            link("requests", "", case.window(), &[("filter", &filter)])
        },
    );
    Some(
        Clue::new(Role::Limit, Cause::Limit, text, link)
            .about(format!("the connections of {}", plain(case.service))),
    )
}
