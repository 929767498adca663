//! Turns the rows that a request selects into `FROM` and `WHERE`.

pub(crate) mod period;
pub(crate) mod table;

use metaflow_api::explore::{ChartArea, RowSelection, Signal};
use metaflow_query::{
    Error,
    filter::{Filter, quoted, syntax::is_tag},
    patterns::{MORE, PLACEHOLDER},
};

use period::Period;
use table::Table;

/// The limit on a regular expression, less a margin.
const REGEX_BYTES_MAX: usize = 1_000;

#[derive(Debug, Clone)]
pub(crate) struct Selected {
    pub(crate) table: &'static Table,
    pub(crate) period: Period,
    pub(crate) filter: Filter,
    /// The conditions besides the period and the filter.
    pub(crate) more: Vec<String>,
}

impl Selected {
    pub(crate) fn new(selection: &RowSelection, now: u32) -> Result<Self, Error> {
        let RowSelection { signal, page, pattern, condition, area } = selection;
        let table = Table::of(*signal);
        let filter = Filter::from_parameters(&page.filter, page.lenient, table.scope)?;
        let mut more = area.map(|area| area_conditions(table, area)).unwrap_or_default();
        more.extend(
            (!pattern.is_empty()).then(|| format!("body REGEXP {}", quoted(&pattern_regex(pattern)))),
        );
        // On its own line, because it may end with a comment.
        more.extend((!condition.is_empty()).then(|| format!("({condition}\n)")));
        Ok(Self { table, period: Period::new(page, now)?, filter, more })
    }

    pub(crate) fn and(&self, conditions: impl IntoIterator<Item = String>) -> Self {
        let mut narrowed = self.clone();
        narrowed.more.extend(conditions);
        narrowed
    }

    /// All but the period's.
    pub(crate) fn conditions(&self) -> Vec<String> {
        [self.filter.conditions(), self.more.clone()].concat()
    }

    /// The clauses `FROM` and `WHERE`.
    pub(crate) fn clauses(&self) -> String {
        clauses(self.table.signal.name(), [vec![self.period.condition()], self.conditions()].concat())
    }

    /// The SQL for each of these fields.
    pub(crate) fn fields(&self, names: &[String]) -> Result<Vec<String>, Error> {
        names.iter().map(|name| checked_field(name).map(|name| self.table.scope.field(name))).collect()
    }
}

pub(crate) fn checked_field(name: &str) -> Result<&str, Error> {
    if is_tag(name) { Ok(name) } else { Err(Error::new(format!("{name:?} is not the name of a field"))) }
}

pub(crate) fn clauses(table: &str, conditions: Vec<String>) -> String {
    if conditions.is_empty() {
        return format!("FROM {table}");
    }
    format!("FROM {table} WHERE {}", conditions.join(" AND "))
}

/// Metrics over time, with the macros of `docs/dashboards.md`.
pub(crate) fn panel_sql(metrics: &str, table: &str, conditions: Vec<String>) -> String {
    let rows = clauses(table, [vec!["$__timeFilter".to_owned()], conditions].concat());
    format!("SELECT $__timeGroup AS t, {metrics}\n{rows} GROUP BY t ORDER BY t")
}

pub(crate) fn area_conditions(table: &Table, area: ChartArea) -> Vec<String> {
    let ChartArea { from, to, least, most, only_errors } = area;
    let duration = if table.signal == Signal::Logs { "0".to_owned() } else { table.scope.field("duration") };
    let conditions = [
        // Like the chart's buckets, these go by the end time.
        from.map(|from| format!("time >= {from}")),
        to.map(|to| format!("time < {to}")),
        least.map(|least| format!("{duration} >= {least}")),
        most.map(|most| format!("{duration} < {most}")),
        only_errors.then(|| table.is_error()),
    ];
    conditions.into_iter().flatten().collect()
}

pub(crate) fn escaped_regex(text: &str) -> String {
    let escape =
        |letter: char| r"\.+*?()|[]{}^$".contains(letter).then_some('\\').into_iter().chain([letter]);
    text.chars().flat_map(escape).collect()
}

/// Matches the lines of a pattern. One that ends with [`MORE`] describes only their start.
pub(crate) fn pattern_regex(pattern: &str) -> String {
    let start = pattern.strip_suffix(MORE);
    // Numbers may be padded.
    let part = |(at, text)| format!("{}{}", if at == 0 { "^" } else { r" *\S+" }, escaped_regex(text));
    let parts = start.unwrap_or(pattern).split(PLACEHOLDER).enumerate().map(part);
    let mut regex = String::new();
    for part in parts.chain(start.is_none().then(|| "$".to_owned())) {
        if !regex.is_empty() && regex.len() + part.len() > REGEX_BYTES_MAX {
            break;
        }
        regex.push_str(&part);
    }
    regex
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_lines_unless_it_is_cut() {
        assert_eq!(pattern_regex("took <_> (ok)"), r"^took  *\S+ \(ok\)$");
        assert_eq!(pattern_regex("took <_> (ok)…"), r"^took  *\S+ \(ok\)");
        assert_eq!(pattern_regex(&format!("a<_>{}", "b".repeat(2_000))), "^a");
    }

    #[test]
    fn a_field_cannot_add_sql() {
        let names = ["pod", "a.b` FROM x", "count()", "k8s.label.a/b-c", ""];
        assert_eq!(names.map(|name| checked_field(name).is_ok()), [true, false, false, true, false]);
    }
}
