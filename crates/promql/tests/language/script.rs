//! Runs scripts in the language of Prometheus' `promqltest`.
//!
//! A case is skipped if it needs an experimental feature or counter reset hints. Errors, warnings and
//! infos are compared by presence, not by their wording.

use std::collections::BTreeMap;

use metaflow_promql::{Evaluation, Query, STALE_BITS, Series, Steps, Value};
use metaflow_query::language::{Labels, NAME};

use crate::{
    histograms,
    memory::{Memory, Point},
};

/// Syntax that is experimental or only for native histograms.
const UNSUPPORTED: [&str; 13] = [
    "double_exponential_smoothing(",
    "histogram_quantiles(",
    "limit_ratio",
    "limitk",
    "mad_over_time(",
    "sort_by_label",
    "start_timestamp(",
    "ts_of_",
    "info(",
    " anchored",
    " smoothed",
    " </ ",
    " >/ ",
];
/// Experimental as functions, but stable in durations or after `@`.
const UNSUPPORTED_FUNCTIONS: [&str; 6] = ["start", "end", "step", "range", "min_of", "max_of"];

/// Parts of the failures that docs/promql.md lists as differences for native histograms.
const HISTOGRAM_DIFFERENCES: [&str; 6] = [
    "count_values",
    // Bucket counts near the largest float.
    "_incremental",
    // Warnings about counter reset hints.
    "(metric)): expected warn",
    "_over_time(mixed[",
    "(reset)): expected warn",
    "(reset{timing=",
];

#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) passed: usize,
    pub(crate) skipped: usize,
    pub(crate) failures: Vec<String>,
}

/// Series with their samples by time, in the order of the result.
type Table = Vec<(Labels, BTreeMap<i64, Point>)>;

/// An `eval` command.
struct Case<'a> {
    query: &'a str,
    start_ms: i64,
    /// The end and step of a range query.
    range: Option<(i64, i64)>,
    /// The `expect` lines, without that word.
    expectations: Vec<&'a str>,
    results: Vec<&'a str>,
}

pub(crate) fn run(script: &str) -> Outcome {
    let (mut memory, mut outcome) = (Memory::default(), Outcome::default());
    let is_command = |line: &str| {
        matches!(line.split(' ').next(), Some("clear" | "load" | "load_with_nhcb" | "eval" | "eval_fail"))
    };
    let lines = script.lines().map(str::trim).enumerate();
    let mut lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).peekable();
    while let Some((index, command)) = lines.next() {
        let body = std::iter::from_fn(|| lines.next_if(|(_, line)| !is_command(line)));
        let body: Vec<&str> = body.map(|(_, line)| line).collect();
        if command == "clear" {
            memory = Memory::default();
        } else if command.starts_with("load") {
            load(&mut memory, command, &body);
        } else {
            let case = Case::parse(command, &body);
            match case.check(&memory) {
                None => outcome.skipped += 1,
                Some(Ok(())) => outcome.passed += 1,
                Some(Err(problem)) if differs(&memory, &format!("{command}: {problem}")) => {
                    outcome.skipped += 1
                }
                Some(Err(problem)) => outcome.failures.push(format!("{}: {command}: {problem}", index + 1)),
            }
        }
    }
    outcome
}

fn differs(memory: &Memory, failure: &str) -> bool {
    memory.has_read_histogram.get() && HISTOGRAM_DIFFERENCES.iter().any(|part| failure.contains(part))
}

fn load(memory: &mut Memory, command: &str, lines: &[&str]) {
    let (verb, interval) = word(command);
    for line in lines {
        let (labels, samples) = series(line, 0, milliseconds(interval));
        if let Some(name) = labels.get(NAME).strip_suffix("_bucket").filter(|_| verb == "load_with_nhcb") {
            memory.unsupported.insert(labels.iter().chain([(NAME, name), ("le", "")]).collect());
        }
        if line.contains("counter_reset_hint:reset") || line.contains("counter_reset_hint:not_reset") {
            memory.unsupported.insert(labels.clone());
        }
        memory.series.entry(labels).or_default().extend(samples);
    }
}

impl<'a> Case<'a> {
    fn parse(command: &'a str, body: &[&'a str]) -> Self {
        let mut query = command;
        let mut next = || {
            let first;
            (first, query) = word(query);
            first
        };
        let (verb, kind) = (next(), next());
        let mut time = || milliseconds([next(), next()][1]);
        let (start_ms, range) = (time(), (kind == "range").then(|| (time(), time())));
        let expected = body.iter().filter_map(|line| line.strip_prefix("expect "));
        let expectations = expected.chain((verb == "eval_fail").then_some("fail")).collect();
        let results = body.iter().copied().filter(|line| !line.starts_with("expect ")).collect();
        Self { query, start_ms, range, expectations, results }
    }

    /// The rest of the `expect` line that starts with `what`.
    fn expects(&self, what: &str) -> Option<&'a str> {
        self.expectations.iter().find_map(|line| line.strip_prefix(what))
    }

    fn evaluate(&self, memory: &Memory, steps: Steps) -> Result<Evaluation, String> {
        let query = Query::parse(self.query, steps);
        query.and_then(|query| query.evaluate(memory, 64 << 20)).map_err(|error| error.to_string())
    }

    /// `None` if the case is skipped.
    fn check(&self, memory: &Memory) -> Option<Result<(), String>> {
        let steps = self.range.map_or_else(
            || Steps::instant(self.start_ms),
            |(end_ms, step_ms)| Steps::range(self.start_ms, end_ms, step_ms).unwrap(),
        );
        memory.has_read_unsupported.set(false);
        memory.has_read_histogram.set(false);
        let result = self.evaluate(memory, steps);
        let is_unsupported = result.as_ref().is_err_and(|error| {
            UNSUPPORTED.iter().any(|syntax| self.query.contains(syntax))
                || UNSUPPORTED_FUNCTIONS
                    .iter()
                    .any(|name| error.contains(&format!("unknown function {name};")))
        });
        (!is_unsupported && !memory.has_read_unsupported.get()).then(|| {
            match (result, self.expects("fail")) {
                (Err(_), Some(_)) => Ok(()),
                (Err(error), None) => Err(error),
                (Ok(_), Some(_)) => Err("expected a failure".to_owned()),
                (Ok(evaluation), None) => self.compare(memory, evaluation),
            }
        })
    }

    fn compare(&self, memory: &Memory, Evaluation { value, notes }: Evaluation) -> Result<(), String> {
        for (kind, notes) in [("warn", notes.warnings), ("info", notes.infos)] {
            let violated = if notes.is_empty() { kind.to_owned() } else { format!("no_{kind}") };
            if self.expects(&violated).is_some() {
                return Err(format!("expected {violated}, got {notes:?}"));
            }
        }
        if let Some(quoted) = self.expects("string ") {
            let expected = Value::Text(quoted[1..quoted.len() - 1].to_owned());
            return if value == expected { Ok(()) } else { Err(format!("got {value:?}")) };
        }
        let (start_ms, step_ms) =
            match self.expects("range vector ").map(|it| it.split(' ').collect::<Vec<_>>()) {
                Some(words) => (milliseconds(words[1]), milliseconds(words[5])),
                None => (self.start_ms, self.range.map_or(1, |(_, step_ms)| step_ms)),
            };
        let expected = self.results.iter().map(|line| series(line, start_ms, step_ms));
        let expected: Table =
            expected.map(|(labels, samples)| (labels, samples.into_iter().collect())).collect();
        let is_one_step = matches!(value, Value::Scalar(_) | Value::Vector(_) | Value::MixedVector(_));
        same(table(value, start_ms), expected.clone(), self.expects("ordered").is_some())?;
        // The middle step of a range query must agree, unless the query refers to its own range.
        if is_one_step && !["start()", "end()", "step()", "range()"].iter().any(|it| self.query.contains(it))
        {
            let steps = Steps::range(start_ms - 60_000, start_ms + 60_000, 60_000).unwrap();
            let mut middle = table(self.evaluate(memory, steps)?.value, start_ms);
            middle.iter_mut().for_each(|(_, samples)| samples.retain(|time_ms, _| *time_ms == start_ms));
            same(middle, expected, false).map_err(|problem| format!("as a range query: {problem}"))?;
        }
        Ok(())
    }
}

fn table(value: Value, time_ms: i64) -> Table {
    match value {
        Value::Text(text) => panic!("unexpected string {text}"),
        Value::Scalar(value) => vec![(Labels::default(), [(time_ms, Point::Float(value))].into())],
        Value::Vector(all) => {
            all.into_iter().map(|(labels, it)| (labels, [(time_ms, Point::Float(it))].into())).collect()
        }
        Value::MixedVector(all) | Value::Matrix(all) => {
            let point = |series: &Series, at| match series.histogram(at) {
                Some(histogram) => Point::Histogram((**histogram).clone()),
                None => Point::Float(series.values[at]),
            };
            let points =
                |it: &Series| it.times_ms.iter().enumerate().map(|(at, ms)| (*ms, point(it, at))).collect();
            all.iter().map(|it| (it.labels.clone(), points(it))).collect()
        }
    }
}

fn same(mut actual: Table, mut expected: Table, is_ordered: bool) -> Result<(), String> {
    for table in [&mut actual, &mut expected] {
        table.retain(|(_, samples)| !samples.is_empty());
        if !is_ordered {
            table.sort_by(|left, right| left.0.cmp(&right.0));
        }
    }
    let is_close = |(left, right): (&f64, &f64)| {
        let tolerance = 1e-6 * (left.abs() + right.abs()).clamp(f64::MIN_POSITIVE, f64::MAX);
        left == right || (left.is_nan() && right.is_nan()) || (left - right).abs() < tolerance
    };
    let is_close = |(left, right): (&Point, &Point)| {
        let [left, right] = [left, right].map(histograms::numbers);
        left.len() == right.len() && left.iter().zip(&right).all(is_close)
    };
    let is_same = actual.len() == expected.len()
        && actual.iter().zip(&expected).all(|((labels, samples), (wanted_labels, wanted))| {
            labels == wanted_labels
                && samples.keys().eq(wanted.keys())
                && samples.values().zip(wanted.values()).all(is_close)
        });
    let show =
        |table: &Table| table.iter().map(|(labels, it)| format!("{labels} {it:?}")).collect::<Vec<_>>();
    if is_same { Ok(()) } else { Err(format!("got {}", show(&actual).join(", "))) }
}

/// Parses a line such as `m{a="b"} 1+2x3 _ stale`.
fn series(line: &str, start_ms: i64, step_ms: i64) -> (Labels, Vec<(i64, Point)>) {
    let (labels, mut rest) = labels(line);
    let mut slots: Vec<Option<Point>> = vec![];
    while !rest.is_empty() && !rest.starts_with('#') {
        let mut terms = vec![];
        while let Some(inner) = rest.strip_prefix(['+', '-']).unwrap_or(rest).strip_prefix("{{") {
            let (text, after) = inner.split_once("}}").unwrap();
            terms.push((histograms::parse(text), if rest.starts_with('-') { -1.0 } else { 1.0 }));
            rest = after;
        }
        let token;
        (token, rest) = word(rest);
        let (head, repeats) = token.split_once('x').map_or((token, None), |(it, n)| (it, n.parse().ok()));
        match head {
            _ if !terms.is_empty() => {
                let all = std::iter::successors(Some(terms[0].0.clone()), |it| match terms.get(1) {
                    Some((step, sign)) => it.plus(step, *sign),
                    None => Some(it.clone()),
                });
                slots.extend(all.take(1 + repeats.unwrap_or(0)).map(|it| Some(Point::Histogram(it))));
            }
            "_" => slots.extend(vec![None; repeats.unwrap_or(1)]),
            "stale" => slots.push(Some(Point::Float(f64::from_bits(STALE_BITS)))),
            _ => {
                let mut signs = head.match_indices(['+', '-']).map(|(at, _)| at);
                let sign = signs.find(|at| *at > 0 && !head[..*at].ends_with(['e', 'E']));
                let first: f64 = head[..sign.unwrap_or(head.len())].parse().expect(line);
                let step: f64 = sign.map_or(0.0, |at| head[at..].parse().expect(line));
                let values = std::iter::successors(Some(first), |value| Some(value + step));
                slots.extend(values.take(1 + repeats.unwrap_or(0)).map(|value| Some(Point::Float(value))));
            }
        }
    }
    (labels, (0..).zip(slots).filter_map(|(at, slot)| Some((start_ms + at * step_ms, slot?))).collect())
}

/// Parses the labels at the start of a line, if any, and returns the rest.
fn labels(line: &str) -> (Labels, &str) {
    let (name, rest) = line.split_at(line.find(['{', ' ', '\t']).unwrap_or(line.len()));
    if name.parse::<f64>().is_ok() || !line.starts_with(|first: char| first.is_alphabetic() || first == '{') {
        return (Labels::default(), line);
    }
    let mut pairs = vec![(NAME, name)];
    let Some(mut rest) = rest.strip_prefix('{') else { return (pairs.into_iter().collect(), rest.trim()) };
    loop {
        rest = rest.trim_start_matches([' ', ',']);
        if let Some(rest) = rest.strip_prefix('}') {
            return (pairs.into_iter().collect(), rest.trim());
        }
        let (name, quoted) = rest.split_once('=').expect(line);
        let value;
        (value, rest) = quoted.trim_start()[1..].split_once('"').expect(line);
        pairs.push((name.trim().trim_matches('"'), value));
    }
}

/// Splits off the first word.
fn word(text: &str) -> (&str, &str) {
    text.split_once(char::is_whitespace).map_or((text, ""), |(word, rest)| (word, rest.trim_start()))
}

/// Parses a time or duration, which are PromQL literals.
fn milliseconds(text: &str) -> i64 {
    match Query::parse(text, Steps::instant(0)).unwrap().evaluate(&Memory::default(), 1 << 20).unwrap().value
    {
        Value::Scalar(seconds) => (seconds * 1e3).round() as i64,
        other => panic!("{other:?} is not a duration"),
    }
}
