//! Parses metric queries as a dialect of PromQL, which supplies the operators and vector aggregations.
//!
//! Each range aggregation becomes a PromQL function of a [`Leaf`], a series of samples taken from log lines.

use std::collections::BTreeSet;

use metaflow_promql::{Query, Steps};
use metaflow_query::language::{Error, NAME};

use super::{LogQuery, Parser};
use crate::{pipeline::Stage, units::Unit};

/// The functions of vectors, which PromQL parses.
const VECTOR_FUNCTIONS: &str = "sum avg min max count stddev stdvar sort sort_desc vector label_replace";

/// Each range aggregation, the PromQL function that computes it, and what it takes from a line.
const RANGE_FUNCTIONS: [(&str, &str, Input); 15] = [
    ("count_over_time", SUM, Input::Lines),
    ("rate", SUM, Input::LinesOrValues),
    ("bytes_over_time", SUM, Input::Bytes),
    ("bytes_rate", SUM, Input::Bytes),
    ("absent_over_time", ABSENT, Input::LinesOrValues),
    ("sum_over_time", SUM, Input::Values),
    ("avg_over_time", "avg_over_time", Input::Values),
    ("min_over_time", "min_over_time", Input::Values),
    ("max_over_time", "max_over_time", Input::Values),
    ("first_over_time", "first_over_time", Input::Values),
    ("last_over_time", "last_over_time", Input::Values),
    ("stddev_over_time", "stddev_over_time", Input::Values),
    ("stdvar_over_time", "stdvar_over_time", Input::Values),
    ("quantile_over_time", "quantile_over_time", Input::Values),
    ("rate_counter", "rate", Input::Values),
];
const APPROXIMATE: &str = "approx_";
const SUM: &str = "sum_over_time";
const ABSENT: &str = "absent_over_time";

/// Each range aggregation reads the table on its own.
const LEAVES_MAX: usize = 32;
/// A hundred years, which keeps times in nanoseconds within range.
const DURATION_MS_MAX: f64 = 3_153_600_000_000.0;

/// A PromQL query whose selectors are named `log_` and the index of a leaf.
pub(crate) struct MetricQuery {
    pub(crate) query: Query,
    pub(crate) leaves: Vec<Leaf>,
}

/// The input of a range aggregation.
pub(crate) struct Leaf {
    pub(crate) query: LogQuery,
    /// Whether a line counts as its length. Otherwise it counts as its unwrapped value, or as 1.
    pub(crate) counts_bytes: bool,
    /// Whether samples in the same range may be replaced by their sum.
    pub(crate) is_additive: bool,
    pub(crate) grouping: Grouping,
}

/// The labels that identify a series.
pub(crate) enum Grouping {
    Only(BTreeSet<String>),
    Except(BTreeSet<String>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Input {
    Lines,
    Bytes,
    Values,
    LinesOrValues,
}

impl MetricQuery {
    pub(crate) fn parse(text: &str, steps: Steps) -> Result<Self, Error> {
        let (mut leaves, mut parts) = (vec![], 0);
        let query = Query::parse_logql(text, steps, &mut |scanner| {
            let mut parser = Parser { scanner: *scanner, parts };
            if let Some(number) = parser.number()? {
                *scanner = parser.scanner;
                return Ok(Some(format!("{number:e}")));
            }
            if parser.is_at_ranking(steps)? {
                // An exact result is a valid approximation, so PromQL gets to see `topk`.
                scanner.take_while(|letter| APPROXIMATE.contains(letter.to_ascii_lowercase()));
                return Ok(None);
            }
            let Some((leaf, meaning)) = parser.operand(leaves.len())? else { return Ok(None) };
            if leaves.len() == LEAVES_MAX {
                return Err(scanner.error(format!("more than {LEAVES_MAX} range aggregations")));
            }
            leaves.push(leaf);
            (*scanner, parts) = (parser.scanner, parser.parts);
            Ok(Some(meaning))
        })?;
        Ok(Self { query, leaves })
    }
}

impl Parser<'_> {
    /// Consumes a number with its sign, which nothing else can have.
    fn number(&mut self) -> Result<Option<f64>, Error> {
        if !self.is_at_number() {
            return Ok(None);
        }
        let at = self.scanner;
        Unit::Number.parse(&self.numeral()).map(Some).ok_or_else(|| at.expected("a decimal number"))
    }

    /// Whether `topk` or one of its kin is next. Checks what PromQL would let pass.
    fn is_at_ranking(mut self, steps: Steps) -> Result<bool, Error> {
        let at = self.scanner;
        let Some(name) = self.eat_any(["topk", "bottomk", "approx_topk"]) else { return Ok(false) };
        let before = self.grouping()?;
        self.scanner.expect("(")?;
        let count = self.scanner;
        if !self.numeral().parse::<u64>().is_ok_and(|count| count > 0) || !self.scanner.eat(",") {
            return Err(count.expected("a positive integer"));
        }
        if name.starts_with(APPROXIMATE) {
            self.skip_arguments()?;
            if !steps.is_instant() || before.or(self.grouping()?).is_some() {
                return Err(at.error("approx_topk is for instant queries without grouping; use topk"));
            }
        }
        Ok(true)
    }

    /// Consumes the rest of an argument list.
    fn skip_arguments(&mut self) -> Result<(), Error> {
        let mut depth = 1;
        while depth > 0 && self.scanner.peek().is_some() {
            match self.eat_any(["(", ")"]) {
                Some(bracket) => depth += if bracket == "(" { 1 } else { -1 },
                None if self.scanner.string()?.is_some() => {}
                None => _ = self.scanner.take_while(|letter| !"()\"'`#".contains(letter)),
            }
        }
        Ok(())
    }

    /// Consumes a range aggregation. `None` leaves the operand to PromQL.
    fn operand(&mut self, index: usize) -> Result<Option<(Leaf, String)>, Error> {
        if let Some(found) = self.range_aggregation(index)? {
            return Ok(Some(found));
        }
        if self.scanner.eat("sum") {
            return self.sum(index);
        }
        let is_known = VECTOR_FUNCTIONS.split(' ').any(|name| {
            let mut call = *self;
            call.scanner.eat(name) && call.eat_any(["(", "by", "without"]).is_some()
        });
        match self.scanner.peek() {
            Some('{') => {
                Err(self.scanner.error("log lines need a function here, as in rate({app=\"a\"}[5m])"))
            }
            _ if is_known || { self.scanner }.identifier().is_none() => Ok(None),
            _ => Err(self.scanner.expected(
                "a stream selector such as {service_name=\"cart\"}, or a function such as rate, \
                 count_over_time or sum",
            )),
        }
    }

    /// Consumes the rest of a `sum` if its grouping can be applied to each line, which avoids building a
    /// series for each combination of the other labels.
    fn sum(&mut self, index: usize) -> Result<Option<(Leaf, String)>, Error> {
        let before = self.grouping()?;
        self.scanner.expect("(")?;
        let is_absent = { self.scanner }.eat(ABSENT);
        let Some((mut leaf, meaning)) = self.range_aggregation(index)? else { return Ok(None) };
        if is_absent || !leaf.is_additive || !self.scanner.eat(")") {
            return Ok(None);
        }
        let outer = if before.is_some() { before } else { self.grouping()? };
        leaf.grouping = match (leaf.grouping, outer.unwrap_or(Grouping::Only(BTreeSet::new()))) {
            (Grouping::Except(inner), Grouping::Only(outer)) => Grouping::Only(&outer - &inner),
            (Grouping::Except(inner), Grouping::Except(outer)) => Grouping::Except(&outer | &inner),
            (Grouping::Only(_), _) => return Ok(None),
        };
        Ok(Some((leaf, meaning)))
    }

    fn range_aggregation(&mut self, index: usize) -> Result<Option<(Leaf, String)>, Error> {
        let at = self.scanner;
        let Some((name, function, input)) = RANGE_FUNCTIONS.into_iter().find(|it| self.scanner.eat(it.0))
        else {
            return Ok(None);
        };
        self.scanner.expect("(")?;
        let level = if name == "quantile_over_time" { format!("{}, ", self.level()?) } else { String::new() };
        let (query, range_ms, offset_ms) =
            self.log_range(matches!(input, Input::Values | Input::LinesOrValues))?;
        self.scanner.expect(")")?;
        let unwrapped = query.stages.iter().find_map(|stage| match stage {
            Stage::Unwrap(label, _) => Some(label.clone()),
            _ => None,
        });
        if input == Input::Values && unwrapped.is_none() {
            return Err(at.error(format!("{name} needs values; add | unwrap and a label before the range")));
        }
        let (mut grouping, mut labels) = (self.grouping()?, vec![]);
        if grouping.is_some() && [SUM, ABSENT, "rate"].contains(&function) {
            return Err(at.error(format!("{name} cannot be grouped; write sum by (...) ({name}(...))")));
        }
        if function == ABSENT {
            grouping = Some(Grouping::Only(BTreeSet::new()));
            let quote = |text: &str| serde_json::Value::from(text).to_string();
            let matchers = query.matchers.iter().filter(|matcher| matcher.name() != NAME);
            labels.extend(matchers.filter_map(|it| Some([it.name(), it.value()?].map(quote).join("="))));
        }
        let grouping = match grouping {
            Some(Grouping::Except(names)) => Grouping::Except(names.into_iter().chain(unwrapped).collect()),
            Some(only) => only,
            None => Grouping::Except(unwrapped.into_iter().collect()),
        };
        let labels = labels.join(",");
        let range = format!("log_{index}{{{labels}}}[{range_ms}ms] offset {offset_ms}ms");
        let meaning = match name {
            "rate" | "bytes_rate" => format!("{function}({range}) / {range_ms}ms"),
            // A single value has a rate of 0, rather than none.
            "rate_counter" => format!("rate({range}) or 0 * count_over_time({range})"),
            _ => format!("{function}({level}{range})"),
        };
        let (counts_bytes, is_additive) = (input == Input::Bytes, [SUM, ABSENT].contains(&function));
        Ok(Some((Leaf { query, counts_bytes, is_additive, grouping }, meaning)))
    }

    /// Consumes a log query with its range and offset, which may precede or follow the pipeline.
    fn log_range(&mut self, can_unwrap: bool) -> Result<(LogQuery, i64, i64), Error> {
        let mut query = self.log_query(can_unwrap)?;
        if !self.scanner.eat("[") {
            return Err(self.scanner.expected("a stage, or a range such as [5m]"));
        }
        let range_ms = self.duration_ms(1.0)?;
        self.scanner.expect("]")?;
        let offset_ms = if self.scanner.eat("offset") { self.duration_ms(-DURATION_MS_MAX)? } else { 0 };
        self.pipeline(&mut query.stages, can_unwrap)?;
        Ok((query, range_ms, offset_ms))
    }

    fn duration_ms(&mut self, min: f64) -> Result<i64, Error> {
        let at = self.scanner;
        let text = self.scanner.take_while(|letter| letter.is_alphanumeric() || "-.".contains(letter));
        let duration = Unit::Seconds.parse_literal(text).map(|seconds| (seconds * 1e3).round());
        let duration = duration.filter(|ms| (min..=DURATION_MS_MAX).contains(ms));
        duration.map(|ms| ms as i64).ok_or_else(|| at.expected("a duration such as 5m"))
    }

    fn level(&mut self) -> Result<f64, Error> {
        let at = self.scanner;
        let level = self.scanner.take_while(|letter| letter.is_ascii_digit() || letter == '.').parse();
        let level = level.map_err(|_| at.expected("a quantile such as 0.99"))?;
        self.scanner.expect(",").map(|()| level)
    }

    fn grouping(&mut self) -> Result<Option<Grouping>, Error> {
        let Some(keyword) = self.eat_any(["by", "without"]) else { return Ok(None) };
        let mut names = BTreeSet::new();
        self.scanner.expect("(")?;
        while !self.scanner.eat(")") {
            names.insert(self.scanner.label()?);
            if !self.scanner.eat(",") && self.scanner.peek() != Some(')') {
                return Err(self.scanner.expected(r#""," or ")""#));
            }
        }
        Ok(Some(if keyword == "by" { Grouping::Only(names) } else { Grouping::Except(names) }))
    }
}
