//! The endpoints with which clients explore what there is: labels, series, volumes and fields.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_promql::{Evaluation, Notes, Series, api::Reply};
use metaflow_query::language::TAG_PREFIX;
use metaflow_query::language::{Error, Labels, Matcher, SearchGuard, tags, unexpected_row};
use metaflow_query::selection::{Aggregate, Expr, field};
use serde::Serialize;
use serde_json::Value;

use super::{LINES_MAX, LOKI_VERSION, Request, Response, count, log_query, plain, read_lines};
use crate::{
    Memory,
    metric::bucket_number,
    pipeline::{
        Stage,
        entry::{ERROR, ERROR_DETAILS, Entry, Origin},
        parsers::Parser,
    },
    store::{Columns, Reader, total_bytes},
    syntax::LogQuery,
    units::Unit,
};

/// Fields are detected in this many of the latest lines.
const SAMPLE_LINES: usize = 1_000;
/// The default number of volumes, and of fields or their values.
const VOLUMES_DEFAULT: usize = 100;
const FIELDS_DEFAULT: usize = 1_000;
const WIDENED: &str = "the range was widened to whole hours; use the series endpoint for the exact range";

#[derive(Default, Serialize)]
struct Stats {
    streams: usize,
    /// There are none, but Grafana expects the field.
    chunks: u64,
    bytes: u64,
    entries: u64,
}

#[derive(Serialize)]
struct DetectedLabel<'a> {
    label: &'a str,
    cardinality: usize,
}

#[derive(Serialize)]
struct DetectedField {
    label: String,
    r#type: &'static str,
    cardinality: usize,
    /// `None` for structured metadata.
    parsers: Option<BTreeSet<&'static str>>,
}

#[derive(Serialize)]
struct Features {
    limits: Limits,
    pattern_ingester_enabled: bool,
    version: &'static str,
}

#[derive(Serialize)]
struct Limits {
    discover_log_levels: bool,
    discover_service_name: [&'static str; 1],
    max_entries_limit_per_query: usize,
    volume_enabled: bool,
}

#[derive(Default)]
struct Field {
    values: BTreeSet<String>,
    parsers: BTreeSet<&'static str>,
}

impl Request<'_> {
    pub(super) fn label_names(&self) -> Result<Reply, Error> {
        let (query, mut names) = (self.selector(self.parameters.get("query"))?, Strings::default());
        let (columns, keys) = (Columns::of_streams(&query, &[], false)?, Aggregate::Keys("label".into()));
        let notes = self.stream_groups(&query, &columns, vec![keys.into()], |_, cells| {
            let (keys,): (Vec<String>,) =
                serde_json::from_value(cells.into()).map_err(|_| unexpected_row())?;
            keys.iter().try_for_each(|name| names.insert(name))
        })?;
        if !names.all.is_empty() {
            // Query editors offer only the labels that are listed.
            tags::labels().try_for_each(|name| names.insert(&format!("{TAG_PREFIX}{name}")))?;
        }
        names.reply(notes)
    }

    pub(super) fn label_values(&self, name: &str) -> Result<Reply, Error> {
        let (query, mut values) = (self.selector(self.parameters.get("query"))?, Strings::default());
        let columns = Columns::of_streams(&query, &[name], false)?;
        let notes =
            self.stream_groups(&query, &columns, vec![], |entry, _| values.insert(entry.get(name)))?;
        values.reply(notes)
    }

    pub(super) fn series(&self) -> Result<Reply, Error> {
        Reply::new(
            &self.streams(self.parameters.all("match[]").chain(self.parameters.all("match")).collect())?,
        )
    }

    pub(super) fn detected_labels(&self) -> Result<Response, Error> {
        let streams = self.streams(self.parameters.get("query").into_iter().collect())?;
        let mut values = BTreeMap::<_, BTreeSet<_>>::new();
        for (name, value) in streams.iter().flat_map(Labels::iter) {
            values.entry(name).or_default().insert(value);
        }
        let labels =
            values.into_iter().map(|(label, values)| DetectedLabel { label, cardinality: values.len() });
        Ok(plain(&BTreeMap::from([("detectedLabels", labels.collect::<Vec<_>>())])))
    }

    pub(super) fn stats(&self) -> Result<Response, Error> {
        let query = self.selector(Some(self.parameters.required("query")?))?;
        let (mut stats, mut streams) = (Stats::default(), BTreeSet::new());
        let (columns, totals) =
            (Columns::of_streams(&query, &[], false)?, [Aggregate::Count.into(), total_bytes()]);
        let reader = Reader::new(self.backend, &query, self.range_ns()?)?;
        reader.groups(&columns, vec![field("stream_id")], totals.into(), |_, cells| {
            let [id, lines, bytes]: [u64; 3] =
                serde_json::from_value(cells.into()).map_err(|_| unexpected_row())?;
            streams.insert(id);
            (stats.entries, stats.bytes) = (stats.entries + lines, stats.bytes + bytes);
            Ok(())
        })?;
        Ok(plain(&Stats { streams: streams.len(), ..stats }))
    }

    /// The bytes by `targetLabels` or by the selector's labels, in total or for each step. As in a listing,
    /// the range excludes its end. A step is reported at its end, and the last one may be shorter. Lines
    /// that lack one of the `targetLabels` are left out.
    pub(super) fn volume(&self, is_range: bool) -> Result<Reply, Error> {
        if self.parameters.get("aggregateBy").is_some_and(|mode| mode != "series") {
            return Err(Error::Invalid("only aggregateBy=series is supported".to_owned()));
        }
        let query = log_query(self.parameters, self.parameters.required("query")?)?;
        let targets = self.parameters.get("targetLabels").filter(|labels| !labels.is_empty());
        let names: BTreeSet<&str> = match targets {
            Some(labels) => labels.split(',').collect(),
            None => query.matchers.iter().map(Matcher::name).collect(),
        };
        let limit = count(self.parameters, "limit", VOLUMES_DEFAULT)?;
        let [start_ms, end_ms, step_ms] = self.steps_ms()?;
        // This limits their number.
        let step_ms = is_range.then(|| self.steps().map(|_| step_ms)).transpose()?;
        let reader = Reader::new(self.backend, &query, self.range_ns()?)?;
        if !reader.stages.iter().all(|stage| matches!(stage, Stage::Filter(_))) {
            let text = "a volume takes a selector and simple filters; for more, use bytes_over_time";
            return Err(Error::Invalid(text.to_owned()));
        }
        let step = step_ms.map(|width_ms| bucket_number(i128::from(start_ms) * 1_000 - 1, width_ms));
        let (mut volumes, mut memory) = (Volumes::new(), Memory::default());
        let columns = reader.named_columns(names.iter().copied())?;
        reader.groups(&columns, Vec::from_iter(step), vec![total_bytes()], |entry, cells| {
            if targets.is_some() && names.iter().any(|name| entry.get(name).is_empty()) {
                return Ok(());
            }
            let number = |cell: Option<&Value>| cell.and_then(Value::as_f64).ok_or_else(unexpected_row);
            let time_ms = match step_ms {
                Some(width_ms) => end_ms
                    .min(start_ms.saturating_add(width_ms.saturating_mul(number(cells.first())? as i64))),
                None => end_ms,
            };
            let labels = entry.labels(|name, _| names.contains(name));
            memory.charge(2 * size_of::<Labels>() + labels.bytes())?;
            *volumes.entry(time_ms).or_default().entry(labels).or_default() += number(cells.last())?;
            Ok(())
        })?;
        Reply::of_query(
            Evaluation { value: largest(volumes, limit, is_range), notes: Notes::default() },
            end_ms,
        )
    }

    pub(super) fn detected_fields(&self) -> Result<Response, Error> {
        let fields = self.fields()?.into_iter().take(count(self.parameters, "limit", FIELDS_DEFAULT)?);
        let fields = fields.map(|(label, Field { values, parsers })| DetectedField {
            label,
            r#type: common_type(&values),
            cardinality: values.len(),
            parsers: Some(parsers).filter(|parsers| !parsers.is_empty()),
        });
        Ok(plain(&BTreeMap::from([("fields", fields.collect::<Vec<_>>())])))
    }

    pub(super) fn detected_values(&self, name: &str) -> Result<Response, Error> {
        let values = self.fields()?.remove(name).unwrap_or_default().values;
        let values: Vec<_> =
            values.into_iter().take(count(self.parameters, "limit", FIELDS_DEFAULT)?).collect();
        Ok(plain(&BTreeMap::from([("values", values)])))
    }

    /// The structured metadata of the latest lines, and the labels that `json` or else `logfmt` finds.
    fn fields(&self) -> Result<BTreeMap<String, Field>, Error> {
        let query = log_query(self.parameters, self.parameters.required("query")?)?;
        let reader = Reader::new(self.backend, &query, self.range_ns()?)?;
        let (mut fields, mut memory) = (BTreeMap::<String, Field>::new(), Memory::default());
        for mut entry in read_lines(&reader, true, count(self.parameters, "line_limit", SAMPLE_LINES)?)? {
            self.backend.check_canceled()?;
            let (name, parser) = match entry.line.trim_start().starts_with('{') {
                true => ("json", Parser::Json(vec![])),
                false => ("logfmt", Parser::Logfmt { keys: vec![], is_strict: false, keeps_empty: false }),
            };
            SearchGuard::run(|| self.backend.check_canceled(), |guard| parser.apply(&mut entry, guard))?;
            memory.charge(entry.bytes())?;
            for (label, value, origin) in entry.iter() {
                if matches!(origin, Origin::Metadata | Origin::Parsed)
                    && !value.is_empty()
                    && ![ERROR, ERROR_DETAILS].contains(&label)
                {
                    let field = fields.entry(label.to_owned()).or_default();
                    field.values.insert(value.to_owned());
                    field.parsers.extend((origin == Origin::Parsed).then_some(name));
                }
            }
        }
        Ok(fields)
    }

    /// The streams that match any of the selectors, or all if there is none.
    fn streams(&self, selectors: Vec<&str>) -> Result<BTreeSet<Labels>, Error> {
        let (mut streams, mut memory) = (BTreeSet::new(), Memory::default());
        let everything = selectors.is_empty().then_some(None);
        for text in selectors.into_iter().map(Some).chain(everything) {
            let query = self.selector(text)?;
            let reader = Reader::new(self.backend, &query, self.range_ns()?)?;
            reader.groups(&Columns::of_streams(&query, &[], true)?, vec![], vec![], |entry, _| {
                let labels = entry.labels(|_, _| true);
                let bytes = size_of::<Labels>() + labels.bytes();
                memory.charge(usize::from(streams.insert(labels)) * bytes)
            })?;
        }
        Ok(streams)
    }

    /// The selector of a log query, without its pipeline. `None` selects everything.
    fn selector(&self, text: Option<&str>) -> Result<LogQuery, Error> {
        Ok(LogQuery { stages: vec![], ..log_query(self.parameters, text.unwrap_or("{}"))? })
    }

    /// Passes on what the streams in the hours of the time range have in these columns.
    fn stream_groups(
        &self,
        query: &LogQuery,
        columns: &Columns,
        aggregates: Vec<Expr>,
        each: impl FnMut(Entry, Vec<Value>) -> Result<(), Error>,
    ) -> Result<Notes, Error> {
        let (exact, mut notes) = (Reader::new(self.backend, query, self.range_ns()?)?, Notes::default());
        let range_ns = exact.range_ns.clone();
        let reader = exact.by_whole_hours(columns);
        if reader.range_ns != range_ns {
            notes.warnings.insert(WIDENED.to_owned());
        }
        reader.groups(columns, vec![], aggregates, each).map(|()| notes)
    }
}

/// Bytes by time and labels.
type Volumes = BTreeMap<i64, BTreeMap<Labels, f64>>;

/// The `limit` largest volumes of each time.
fn largest(volumes: Volumes, limit: usize, is_range: bool) -> metaflow_promql::Value {
    let (mut all, mut latest) = (BTreeMap::<Labels, Series>::new(), vec![]);
    for (time_ms, of_time) in volumes {
        latest = Vec::from_iter(of_time);
        latest.sort_by(|a, b| b.1.total_cmp(&a.1));
        latest.truncate(limit);
        for (labels, bytes) in &latest {
            let series = all.entry(labels.clone()).or_default();
            series.times_ms.push(time_ms);
            series.values.push(*bytes);
        }
    }
    if !is_range {
        return metaflow_promql::Value::Vector(latest);
    }
    metaflow_promql::Value::Matrix(
        all.into_iter().map(|(labels, series)| Series { labels, ..series }).collect(),
    )
}

/// A bounded set of strings that are not empty.
#[derive(Default)]
struct Strings {
    all: BTreeSet<String>,
    memory: Memory,
}

impl Strings {
    fn insert(&mut self, text: &str) -> Result<(), Error> {
        let is_new = !text.is_empty() && self.all.insert(text.to_owned());
        self.memory.charge(usize::from(is_new) * (2 * size_of::<String>() + text.len()))
    }

    fn reply(&self, notes: Notes) -> Result<Reply, Error> {
        let mut reply = Reply::new(&self.all)?;
        reply.notes = notes;
        Ok(reply)
    }
}

/// The features that Grafana's Logs Drilldown may use.
pub(super) fn features() -> Response {
    let limits = Limits {
        discover_log_levels: true,
        discover_service_name: ["service_name"],
        max_entries_limit_per_query: LINES_MAX,
        volume_enabled: true,
    };
    plain(&Features { limits, pattern_ingester_enabled: true, version: LOKI_VERSION })
}

fn common_type(values: &BTreeSet<String>) -> &'static str {
    let all = |test: fn(&str) -> bool| values.iter().all(|value| test(value));
    let types = [
        ("int", all(|value| value.parse::<i64>().is_ok())),
        ("float", all(|value| Unit::Number.parse(value).is_some())),
        ("boolean", all(|value| value.parse::<bool>().is_ok())),
        ("duration", all(|value| Unit::Seconds.parse(value).is_some())),
        ("bytes", all(|value| Unit::Bytes.parse(value).is_some())),
    ];
    types.into_iter().find(|(_, applies)| *applies).map_or("string", |(name, _)| name)
}
