//! What a filter makes the store read, and how much of a range a page reads unasked if that is raw rows.

use std::ops::Range;

use metaflow_schema::{
    catalog::{self, LogicalTable, Lookup, TagValue},
    rollup::Level,
};

use super::{Comparison, Filter, Operator, Scope};

/// Reading the raw rows of this many requests takes ClickHouse some seconds.
pub const SCANNED_MAX: u64 = 4_000_000;
/// Both sides store a row.
const ROWS_MAX: u64 = 2 * SCANNED_MAX;
const SAMPLE_SECONDS: u32 = 300;
const PART_SECONDS: [u32; 5] = [7 * 86_400, 86_400, 6 * 3_600, 3_600, 900];
const SLOW_MICROS: i64 = 100_000;
/// A service's name and the attributes that identify it.
const SERVICE_TAGS: [&str; 4] = ["auto_service", "auto_environment", "auto_namespace", "app_service"];

/// A page that has to read all raw rows in its range.
#[derive(Debug, Clone)]
pub struct Scan {
    table: &'static str,
    /// The request log is sorted in periods of five minutes, and shorter ranges of calls would be read by the
    /// second.
    part_seconds_min: u32,
    servers: Filter,
    range: Range<u32>,
}

impl Scan {
    /// `None` if a rollup or an index serves the filter, or the range is short. `pairs` is the tag by which
    /// the page groups clients and servers, if it does. The range must not end in the future.
    pub fn new(filter: &Filter, range: Range<u32>, pairs: Option<&str>) -> Option<Self> {
        let is_indexed = || filter.terms.iter().any(|term| !term.is_negated && term.any.iter().all(is_rare));
        let reads_calls = || match pairs {
            Some(tag) => filter.is_finer_than_edges() || !is_edge_tag(tag),
            None => filter.has_client_tag() && filter.is_finer_than_edges(),
        };
        let (table, part_seconds_min) = match filter.scope {
            Scope::Logs | Scope::Spans => return None,
            _ if filter.needs_request_log() => (!is_indexed()).then_some(("l7_flow_log", 300))?,
            _ => reads_calls().then_some(("`application_map.1m`", 900))?,
        };
        let scan = Self { table, part_seconds_min, servers: filter.service_terms(), range };
        // A range that ends now has up to a minute more than its length.
        (scan.range.len() as u32 > 2 * part_seconds_min + 60).then_some(scan)
    }

    /// Statements that count the rows in a sample: at the end of the range and, if that has none, in its
    /// middle.
    pub fn samples(&self) -> [String; 2] {
        [self.range.end, self.range.start.midpoint(self.range.end)].map(|end| {
            // Naming the observation point selects the rows of all sides.
            let start = end.saturating_sub(SAMPLE_SECONDS);
            let own = format!("time >= {start} AND time < {end} AND observation_point >= 0");
            let conditions = [vec![own], self.servers.conditions()].concat();
            format!("SELECT count() FROM {} WHERE {}", self.table, conditions.join(" AND "))
        })
    }

    /// The length of the range's end that has few enough rows, or `None` if all of it has.
    pub fn part_seconds(&self, sampled_rows: u64) -> Option<u32> {
        let affordable = (u64::from(SAMPLE_SECONDS) * ROWS_MAX).checked_div(sampled_rows)?;
        let part = PART_SECONDS.into_iter().find(|part| u64::from(*part) <= affordable);
        (self.range.len() as u64 > affordable).then(|| part.unwrap_or(self.part_seconds_min))
    }
}

impl Filter {
    /// Whether it tells instances or endpoints apart, so that no rollup of calls serves it.
    pub fn is_finer_than_edges(&self) -> bool {
        self.comparisons().any(|comparison| !is_edge_tag(&comparison.tag))
    }

    /// Whether it makes `requests` list the clients' observations. A tag without a side does so, too.
    pub fn lists_client_side(&self) -> bool {
        self.comparisons().any(|comparison| {
            let has_sides = !matches!(calls().tag(&comparison.tag), Lookup::One(tag) if tag.side.is_empty());
            has_sides && comparison.side() != "_1" && comparison.is_tag_of(calls().name)
        })
    }

    /// The terms by which ClickHouse skips other services. All rows that pass them must be read.
    pub fn service_terms(&self) -> Self {
        let sides: &[&str] = match self.scope {
            Scope::Logs | Scope::Spans => &[""],
            // Only the request log has an index of clients.
            _ if self.needs_request_log() => &["", "_1"],
            _ => &["_1"],
        };
        self.only(|comparison| {
            SERVICE_TAGS.contains(&comparison.base()) && sides.contains(&comparison.side())
        })
    }
}

/// Whether the rollups by edge have a tag.
fn is_edge_tag(name: &str) -> bool {
    let (Lookup::One(tag) | Lookup::Either(_, tag)) = calls().tag(name) else {
        return SERVICE_TAGS.contains(&name.trim_end_matches("_0").trim_end_matches("_1"));
    };
    let (TagValue::Number { column }
    | TagValue::Enum { column, .. }
    | TagValue::EnumName { column, .. }
    | TagValue::Name { column, .. }
    | TagValue::TypedName { id: column, .. }) = &tag.value
    else {
        return false;
    };
    calls().tables[0].columns().iter().any(|stored| stored.name == *column && Level::Edge.has_key(stored))
}

fn calls() -> &'static LogicalTable {
    catalog::family("application_map").expect("the catalog has the table of calls")
}

/// Whether a comparison selects an ID, or failed or slow requests. Indexes then skip most others.
fn is_rare(comparison: &Comparison) -> bool {
    use Operator::{Class, Equal, Greater, GreaterEqual};
    comparison.values.iter().all(|value| {
        let is_at_least = |least: i64| value.parse().is_ok_and(|number: i64| number >= least);
        match (comparison.base(), comparison.operator) {
            ("trace_id" | "x_request_id", Equal) => true,
            ("response_status_str", Equal) => value != "normal",
            ("response_code", Class | Equal | Greater | GreaterEqual) => is_at_least(400),
            ("response_duration", Greater | GreaterEqual) => is_at_least(SLOW_MICROS),
            _ => false,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filter::Scope::{Logs, Requests, Services};

    const DAY: u32 = 86_400;

    #[test]
    fn a_scan_of_many_rows_is_limited_to_the_end_of_its_range() {
        for (scope, text, pairs, seconds, rows_per_second, expected) in [
            (Services, "zone=a", Some("auto_service"), DAY, 4_000, Some(900)),
            (Services, "", Some("host"), DAY, 1_000, Some(3_600)),
            (Services, "host_0=a", None, DAY, 4_000, Some(900)),
            (Requests, "orders", None, DAY, 20_000, Some(300)),
            (Requests, "orders", None, DAY, 5_000, Some(900)),
            (Requests, "orders", None, 900, 20_000, Some(300)),
            (Services, "status=ok code!=404 duration>1ms trace~a", None, DAY, 20_000, Some(300)),
            (Requests, "client=cron orders", None, DAY, 20_000, Some(300)),
            // Few rows.
            (Requests, "orders", None, 900, 5_000, None),
            (Services, "", Some("host"), DAY, 50, None),
            (Services, "", Some("host"), DAY, 0, None),
            (Requests, "server=cart orders", None, DAY, 20_000, None),
            // Rollups or an index.
            (Services, "code=5xx", None, DAY, 1_000_000, None),
            (Services, "namespace=shop protocol=http cluster=a", Some("auto_service"), DAY, 1_000_000, None),
            (Services, "zone=a orders", None, DAY, 1_000_000, None),
            (Requests, "trace=abc", None, DAY, 1_000_000, None),
            (Requests, "x_request_id=abc", None, DAY, 1_000_000, None),
            (Logs, "orders", None, DAY, 1_000_000, None),
        ] {
            let scan = Scan::new(&Filter::parse(text, scope).unwrap(), DAY..DAY + seconds, pairs);
            let part = scan.and_then(|scan| {
                // A thousandth of the rows belongs to any one service.
                let services = if scan.samples()[0].contains("auto_service") { 1_000 } else { 1 };
                scan.part_seconds(300 * rows_per_second / services)
            });
            assert_eq!(part, expected, "{text} at {rows_per_second}");
        }
    }

    #[test]
    fn only_tags_that_clients_have_select_their_side() {
        for (text, expected) in [
            ("namespace=a", true),
            ("client=a", true),
            ("k8s.label.app=a", true),
            ("shop", true),
            ("server=a endpoint=/ protocol=http port=80 code=500 attribute.a=b x_request_id=a", false),
        ] {
            assert_eq!(Filter::parse(text, Requests).unwrap().lists_client_side(), expected, "{text}");
        }
    }
}
