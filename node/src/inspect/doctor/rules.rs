//! The rules of the doctor: they turn measurements into results and advice, without any IO.

use std::{net::SocketAddr, time::Duration};

use metaflow_schema::{Table, ddl::DEDUPLICATION_WINDOW, tables::Partition};

use super::{Check, Health};
use crate::fleet::CLONES_ADVICE;

const MIB: u64 = 1 << 20;
/// The usual default buffer of a socket on Linux. With a smaller one, bursts of gossip are lost.
const UDP_BUFFER_MIN: u64 = 128 << 10;
/// Size of the IPv4 and UDP headers. IPv6 needs 20 bytes more.
const UDP_OVERHEAD: u64 = 28;
/// Gossip takes a moment to arrive, which looks like a clock that is behind.
const SKEW_WARN_MS: u64 = 1_500;
/// If clocks differ by more, the rows of different nodes' agents no longer fit together by time.
const SKEW_FAIL_MS: u64 = 10_000;
const FSYNC_WARN: Duration = Duration::from_millis(50);
const FSYNC_FAIL: Duration = Duration::from_secs(1);
/// Leaves enough time to replace a certificate.
const CERTIFICATE_DAYS_WARN: u64 = 30;
/// Number of files that a node has open besides its connections: database, engine, logs.
const FILES_BESIDE: u64 = 512;

/// A node that does not answer. `reason` says why.
pub(super) fn silence(name: &str, is_live: bool, reason: &str) -> Check {
    let advice = if is_live {
        "it was alive a moment ago: if it is not reported dead within seconds, check that other nodes reach \
         it (metaflow ctl member reachability), and look at its log"
            .to_owned()
    } else {
        format!(
            "start it on its machine, where its log says how it ended; if it is gone for good: metaflow ctl \
             member remove {name}"
        )
    };
    Check::fail("node", reason, advice)
}

pub(super) fn udp_buffer(bytes: u64) -> Check {
    let found = format!("sockets receive into {} KiB", bytes >> 10);
    if bytes < UDP_BUFFER_MIN {
        let advice = "run sysctl -w net.core.rmem_default=212992: gossip arrives in bursts, and datagrams \
                      are lost when the buffer is full";
        return Check::warn("udp buffer", found, advice);
    }
    Check::ok("udp buffer", found)
}

/// `dropped` is the number of datagrams that the kernel dropped because the socket's buffer was full. None if
/// the socket was not found.
pub(super) fn gossip_socket(address: SocketAddr, dropped: Option<u64>) -> Check {
    match dropped {
        None => Check::fail(
            "gossip socket",
            format!("nothing is bound to UDP port {}", address.port()),
            "gossip has ended: look for errors of gossip in the log, and restart the node",
        ),
        Some(0) => Check::ok("gossip socket", format!("{address}, no datagram was lost")),
        Some(dropped) => Check::warn(
            "gossip socket",
            format!("{address}, {dropped} datagrams were lost because its buffer was full"),
            "the node does not get enough CPU, or net.core.rmem_default is too small; others may take it for \
             dead",
        ),
    }
}

pub(super) fn mtu(name: &str, mtu: u64, largest: u64) -> Check {
    let found = format!("{name}: packets have up to {mtu} bytes; the largest gossip packet had {largest}");
    if largest + UDP_OVERHEAD > mtu {
        let advice = "large packets are sent in fragments: check that no firewall drops fragments, or use a \
                      larger MTU between nodes";
        return Check::warn("mtu", found, advice);
    }
    Check::ok("mtu", found)
}

pub(super) fn clock(name: &str, skew_ms: Option<i64>) -> Check {
    let Some(skew) = skew_ms else {
        return Check::ok("clock", format!("{name}: its clock is not known yet"));
    };
    let words = if skew < 0 { "behind" } else { "ahead" };
    let found = format!("{name}: {:.1} s {words}", skew.unsigned_abs() as f64 / 1000.0);
    let advice = "synchronise both clocks by NTP (check with chronyc tracking): rows get the time of the \
                  host that saw them";
    match skew.unsigned_abs() {
        SKEW_FAIL_MS.. => Check::fail("clock", found, advice),
        SKEW_WARN_MS.. => Check::warn("clock", found, advice),
        _ => Check::ok("clock", found),
    }
}

/// Free space in the file system of the data folder. `wanted` is the largest size of the write-ahead log.
pub(super) fn space(free: u64, total: u64, wanted: u64) -> Check {
    let found = format!("{} MiB of {} MiB are free", free / MIB, total / MIB);
    if free < 256 * MIB || free < total / 100 {
        let advice = "free some space now: a full disk stops the log and the engine, and agents must keep \
                      their rows until their own disks are full";
        return Check::fail("disk space", found, advice);
    }
    if free < wanted || free < total / 10 {
        let advice = format!(
            "the write-ahead log alone may take {} MiB: free some space, or lower wal.size_max",
            wanted / MIB
        );
        return Check::warn("disk space", found, advice);
    }
    Check::ok("disk space", found)
}

pub(super) fn fsync(median: Duration) -> Check {
    let found = format!("a synced write of 4 KiB takes {:.1} ms", median.as_secs_f64() * 1000.0);
    let advice = "every acknowledgement waits for a sync: put data_dir on a faster disk, or find out what \
                  else uses this one";
    match median {
        median if median >= FSYNC_FAIL => Check::fail("disk sync", found, advice),
        median if median >= FSYNC_WARN => Check::warn("disk sync", found, advice),
        _ => Check::ok("disk sync", found),
    }
}

pub(super) fn files(limit: u64, open: u64, connections: u64) -> Check {
    let wanted = connections + FILES_BESIDE;
    let found = format!("{open} of {limit} allowed files are open");
    let advice = format!(
        "raise LimitNOFILE (ulimit -n) to {wanted} or more: the configuration allows {connections} \
         connections"
    );
    match () {
        () if open * 10 >= limit * 9 => Check::fail("file limit", found, advice),
        () if limit < wanted => Check::warn("file limit", found, advice),
        () => Check::ok("file limit", found),
    }
}

/// `clones` has a sentence for each machine id that several hosts have.
pub(super) fn machine_ids(clones: &[String]) -> Check {
    match clones {
        [] => Check::ok("machine ids", "every connected host has its own"),
        clones => Check::warn("machine ids", clones.join("; "), CLONES_ADVICE),
    }
}

/// The agent that asks a source.
pub(super) struct Asking<'a> {
    pub(super) host: &'a str,
    /// Since when; none if it has not told anything yet.
    pub(super) minutes: Option<u32>,
    /// Why the source fails; empty if it does not.
    pub(super) error: &'a str,
}

/// `asking` is none if no agent can ask the source.
pub(super) fn source(name: &str, resources: u64, asking: Option<Asking<'_>>) -> Check {
    let Some(Asking { host, minutes, error }) = asking else {
        let advice =
            "start an agent that can ask it, or give one the right to: what is new there has no name";
        return Check::warn(
            "source",
            format!("{name}: {resources} resources are known, and nobody asks it"),
            advice,
        );
    };
    let Some(minutes) = minutes else {
        let advice =
            format!("if this stays so for more than a minute, look at the log of the agent on {host}");
        let why = if error.is_empty() { String::new() } else { format!(": {error}") };
        return Check::warn("source", format!("{name}: {host} has told nothing yet{why}"), advice);
    };
    let found = format!("{name}: {resources} resources, told by {host} for {minutes} minutes");
    if error.is_empty() {
        return Check::ok("source", found);
    }
    let advice = format!("look at the log of the agent on {host}, and at its rights at the source");
    Check::warn("source", format!("{found}, and fails now: {error}"), advice)
}

/// `fault` is that of the first host.
pub(super) fn agent_faults(hosts: &str, fault: &str) -> Check {
    let advice = "run `metaflow ctl agent list --status faulty` and read those agents' logs; a failure is \
                  reported for an hour, or until you restart the agent";
    Check::warn("agents", format!("{hosts}: {fault}"), advice)
}

/// No agent could ever ask the source.
pub(super) fn missing_source(kind: &str, hosts: &str, error: &str) -> Check {
    let advice = "see [sources] in agent.toml there, and docs/sources.md for the rights that are needed";
    Check::warn("source", format!("no names from {kind} on {hosts}: {error}"), advice)
}

/// `end` and `now` are in seconds since 1970.
pub(super) fn certificate(what: &str, end: u64, now: u64) -> Check {
    let days = end.saturating_sub(now) / (24 * 3600);
    let advice =
        "replace the file by a new certificate (metaflow ctl cert bootstrap makes one); no restart is needed";
    match () {
        () if end <= now => {
            Check::fail("certificate", format!("{what} has expired: nobody can connect"), advice)
        }
        () if days < CERTIFICATE_DAYS_WARN => {
            Check::warn("certificate", format!("{what} expires in {days} days"), advice)
        }
        () => Check::ok("certificate", format!("{what} is valid for {days} days")),
    }
}

/// `engine` is the store's description of the table. None if the table does not exist.
pub(super) fn table(table: &Table, engine: Option<&str>) -> Check {
    let name = format!("{}.{}", table.database, table.name);
    let Some(engine) = engine else {
        let advice = "restart the node, so that it creates its tables, and look at its log";
        return Check::fail("table", format!("{name} is not in the store"), advice);
    };
    let window = setting(engine, "deduplication_window");
    // Replicated tables have a deduplication window by default; others do not.
    let window = window.or_else(|| engine.starts_with("Replicated").then_some(1_000));
    if window.unwrap_or(0) == 0 {
        let advice = format!(
            "ALTER TABLE {name} MODIFY SETTING non_replicated_deduplication_window = {DEDUPLICATION_WINDOW}"
        );
        let found = format!(
            "{name} does not remember inserts: if one is repeated after a failure, its rows are stored twice"
        );
        return Check::fail("table", found, advice);
    }
    if table.partition == Partition::None {
        return Check::ok("table", format!("{name}: deduplication window {}", window.unwrap_or(0)));
    }
    match (table.ttl_days, engine.contains("TTL ")) {
        (Some(days), false) => Check::warn(
            "table",
            format!("{name} never deletes old rows"),
            format!("ALTER TABLE {name} MODIFY TTL toDateTime(time) + INTERVAL {days} DAY"),
        ),
        (days, _) => {
            let is_own = days.is_some_and(|days| engine.contains(&format!("toIntervalDay({days})")));
            let life = if is_own || days.is_none() {
                ""
            } else {
                ", rows are kept for another time than by default"
            };
            Check::ok("table", format!("{name}: deduplication window {}{life}", window.unwrap_or(0)))
        }
    }
}

/// Combines the checks of all tables into one if all are fine. Otherwise returns only the others.
pub(super) fn tables(tables: Vec<Check>) -> Vec<Check> {
    let count = tables.len();
    let wrong: Vec<Check> = tables.into_iter().filter(|check| check.health != Health::Ok).collect();
    if wrong.is_empty() {
        return vec![Check::ok(
            "table",
            format!("all {count} tables remember their inserts and delete old rows"),
        )];
    }
    wrong
}

/// Reads a number from the table's settings. `name` is the end of the setting's name.
fn setting(engine: &str, name: &str) -> Option<u64> {
    let (_, rest) = engine.split_once(&format!("{name} = "))?;
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use metaflow_schema::tables::{DICTIONARY, L7_FLOW_LOG};

    use super::*;

    #[track_caller]
    fn check(made: &Check, health: Health, part: &str) {
        assert_eq!(made.health, health, "{made:?}");
        assert!(made.found.contains(part) || made.advice.contains(part), "{made:?}");
        assert_eq!(made.advice.is_empty(), health == Health::Ok, "what is wrong comes with advice: {made:?}");
    }

    #[test]
    fn nodes_that_say_nothing_are_judged() {
        check(&silence("n3", false, "it is dead"), Health::Fail, "it is dead");
        check(&silence("n3", false, "it is dead"), Health::Fail, "member remove n3");
        check(&silence("n3", true, "refused"), Health::Fail, "reachability");
    }

    #[test]
    fn the_network_is_judged() {
        check(&udp_buffer(212_992), Health::Ok, "208 KiB");
        check(&udp_buffer(4096), Health::Warn, "rmem_default");
        let address = SocketAddr::from(([127, 0, 0, 1], 20037));
        check(&gossip_socket(address, Some(0)), Health::Ok, "20037");
        check(&gossip_socket(address, Some(3)), Health::Warn, "3 datagrams");
        check(&gossip_socket(address, None), Health::Fail, "restart");
        check(&mtu("n2", 1500, 1472), Health::Ok, "1500");
        check(&mtu("n2", 1500, 1473), Health::Warn, "fragments");
        check(&clock("n2", None), Health::Ok, "n2");
        check(&clock("n2", Some(-900)), Health::Ok, "0.9 s behind");
        check(&clock("n2", Some(-2000)), Health::Warn, "NTP");
        check(&clock("n2", Some(11_000)), Health::Fail, "11.0 s ahead");
    }

    #[test]
    fn the_machine_is_judged() {
        let gib = 1024 * MIB;
        check(&space(50 * gib, 100 * gib, 10 * gib), Health::Ok, "free");
        check(&space(9 * gib, 100 * gib, 0), Health::Warn, "free some space");
        check(&space(50 * gib, 100 * gib, 60 * gib), Health::Warn, "wal.size_max");
        check(&space(100 * MIB, 100 * gib, 0), Health::Fail, "full disk");
        check(&fsync(Duration::from_millis(3)), Health::Ok, "3.0 ms");
        check(&fsync(Duration::from_millis(80)), Health::Warn, "faster disk");
        check(&fsync(Duration::from_secs(2)), Health::Fail, "faster disk");
        check(&files(65_536, 100, 4096), Health::Ok, "65536");
        check(&files(1024, 100, 4096), Health::Warn, "LimitNOFILE");
        check(&files(1024, 1000, 100), Health::Fail, "LimitNOFILE");
    }

    #[test]
    fn clones_are_named() {
        check(&machine_ids(&[]), Health::Ok, "its own");
        let found = ["web-1 and web-2 have the same machine id 7".to_owned()];
        check(&machine_ids(&found), Health::Warn, "web-1 and web-2");
        check(&machine_ids(&found), Health::Warn, "systemd-machine-id-setup");
    }

    #[test]
    fn sources_of_names_are_judged() {
        let by = |minutes, error| Some(Asking { host: "n1", minutes, error });
        check(
            &source("kubernetes/7", 12, by(Some(3), "")),
            Health::Ok,
            "12 resources, told by n1 for 3 minutes",
        );
        check(&source("kubernetes/7", 12, by(Some(3), "forbidden")), Health::Warn, "fails now: forbidden");
        check(&source("kubernetes/7", 0, by(None, "refused")), Health::Warn, "nothing yet: refused");
        check(&source("kubernetes/7", 12, None), Health::Warn, "nobody asks it");
        check(
            &missing_source("consul 10.0.0.7:8500", "n1", "it is away"),
            Health::Warn,
            "no names from consul 10.0.0.7:8500 on n1: it is",
        );
    }

    #[test]
    fn certificates_are_judged() {
        let day = 24 * 3600;
        check(&certificate("it", 100 * day, day), Health::Ok, "99 days");
        check(&certificate("it", 10 * day, day), Health::Warn, "9 days");
        check(&certificate("it", day, 2 * day), Health::Fail, "expired");
    }

    #[test]
    fn tables_are_judged() {
        let engine = "MergeTree PARTITION BY x TTL toDateTime(time) + toIntervalDay(3) SETTINGS \
            non_replicated_deduplication_window = 10000, index_granularity = 8192";
        check(&table(&L7_FLOW_LOG, Some(engine)), Health::Ok, "window 10000");
        check(&table(&L7_FLOW_LOG, None), Health::Fail, "not in the store");
        let without = engine.replace("non_replicated_deduplication_window = 10000, ", "");
        check(&table(&L7_FLOW_LOG, Some(&without)), Health::Fail, "stored twice");
        check(&table(&L7_FLOW_LOG, Some(&engine.replace("10000", "0"))), Health::Fail, "MODIFY SETTING");
        let eternal = engine.replace("TTL toDateTime(time) + toIntervalDay(3) ", "");
        check(&table(&L7_FLOW_LOG, Some(&eternal)), Health::Warn, "never deletes");
        let replicated = without.replace("MergeTree", "ReplicatedMergeTree");
        check(&table(&L7_FLOW_LOG, Some(&replicated)), Health::Ok, "window 1000");
        let other = engine.replace("Day(3)", "Day(77)");
        check(&table(&L7_FLOW_LOG, Some(&other)), Health::Ok, "another time than by default");
        check(&table(&DICTIONARY, Some(&eternal)), Health::Ok, "window 10000");
        let all = vec![table(&L7_FLOW_LOG, Some(engine)), table(&L7_FLOW_LOG, Some(engine))];
        check(&tables(all)[0], Health::Ok, "all 2");
        let some = vec![table(&L7_FLOW_LOG, Some(engine)), table(&L7_FLOW_LOG, None)];
        assert_eq!(tables(some), [table(&L7_FLOW_LOG, None)]);
    }
}
