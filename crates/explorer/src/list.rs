//! Pages of rows. A page begins at the sort keys of its first row, not at an offset, so that neither new rows
//! nor rows with one timestamp make it skip any.

pub mod details;

use futures::future::try_join;
use metaflow_api::{
    explore::{ListRequest, ListedRow, RowList, RowSelection, Signal},
    tail::TailRequest,
};
use metaflow_query::{Error, ROWS_DEFAULT, ROWS_MAX};
use serde_json::Value;

use crate::{
    Reader, Store,
    reader::text,
    selection::{Selected, clauses},
};

const LIMIT_DEFAULT: u64 = 200;

/// A list's statement, and how to read its rows.
#[derive(Debug, Clone)]
pub struct Listing {
    selected: Selected,
    fields: Vec<String>,
    /// The table's own, after the field that it is sorted by, if there is one.
    keys: Vec<String>,
    is_descending: bool,
    limit: u64,
}

pub async fn rows<S: Store>(reader: &Reader<S>, request: ListRequest) -> Result<RowList, S::Error> {
    let listing = Listing::new(&request, reader.now)?;
    if request.around.is_empty() {
        return listing.page(reader).await;
    }
    let time = listing.selected.table.keys[0];
    let keys = Vec::from_iter(listing.selected.table.keys.iter().map(ToString::to_string));
    let half = Listing { keys, limit: listing.limit / 2, ..listing };
    let newer = Listing { is_descending: false, ..half.clone() }.starting(&request.around, ">")?;
    let older = Listing { is_descending: true, ..half }.starting(&request.around, "<=")?;
    let (newer, older) = try_join(newer.page(reader), older.page(reader)).await?;
    Ok(RowList {
        sql: format!("SELECT * FROM (({})\nUNION ALL ({}))\nORDER BY {time} DESC", newer.sql, older.sql),
        rows: newer.rows.into_iter().rev().chain(older.rows).collect(),
        next: older.next,
        newer: newer.next,
    })
}

/// The statement that a tail runs on the rows that are new to it.
pub fn tail(request: &TailRequest, now: u32) -> Result<(Listing, String), Error> {
    let listing = Listing::new(&request.list, now)?;
    let rows = match request.cursor {
        Some(_) => clauses(listing.selected.table.signal.name(), listing.selected.conditions()),
        None => listing.selected.clauses(),
    };
    let sql = listing.statement(&listing.columns(), &rows, listing.limit);
    Ok((listing, sql))
}

/// A selection as one SQL condition.
pub fn condition(selection: &RowSelection, now: u32) -> Result<String, Error> {
    let selected = Selected::new(selection, now)?;
    Ok([vec![selected.period.condition()], selected.conditions()].concat().join(" AND "))
}

impl Listing {
    pub(crate) fn new(request: &ListRequest, now: u32) -> Result<Self, Error> {
        let selected = Selected::new(&request.selection, now)?;
        let order = if request.order.is_empty() { "-time" } else { &request.order };
        let first = match (order.strip_prefix('-').unwrap_or(order), selected.table.signal) {
            ("time", _) => None,
            (name @ "duration", Signal::Requests | Signal::Spans) | (name @ "size", Signal::Requests) => {
                Some(selected.table.scope.field(name))
            }
            (name, signal) => return Err(Error::new(format!("{signal} cannot be sorted by {name:?}"))),
        };
        let listing = Self {
            fields: selected.fields(&request.fields)?,
            keys: first.into_iter().chain(selected.table.keys.iter().map(ToString::to_string)).collect(),
            is_descending: order.starts_with('-'),
            limit: request.limit.unwrap_or(LIMIT_DEFAULT).min(ROWS_MAX),
            selected,
        };
        let sign = if listing.is_descending { "<=" } else { ">=" };
        if request.start.is_empty() { Ok(listing) } else { listing.starting(&request.start, sign) }
    }

    /// A row of the statement.
    pub fn row(&self, mut cells: Vec<Value>) -> ListedRow {
        let values = cells.split_off(self.keys.len() + 1);
        let own_keys = &cells[self.keys.len() - self.selected.table.keys.len()..self.keys.len()];
        let time = own_keys[0].as_u64().unwrap_or_default();
        ListedRow { id: position(own_keys), time, trace: text(&cells[self.keys.len()]), values }
    }

    /// The statement without the columns that only paging needs.
    pub(crate) fn readable(&self) -> String {
        let time = self.selected.table.keys[0].to_owned();
        self.statement(&[vec![time], self.fields.clone()].concat(), &self.selected.clauses(), self.limit)
    }

    async fn page<S: Store>(&self, reader: &Reader<S>) -> Result<RowList, S::Error> {
        // One more row tells where the next page starts. But longer lists than the first of these are not
        // searched from their end and lack the other side, and none is longer than the second.
        let read = self.limit + u64::from(![ROWS_DEFAULT, ROWS_MAX].contains(&self.limit));
        let sql = self.statement(&self.columns(), &self.selected.clauses(), read);
        let rows: Vec<Vec<Value>> = reader.rows(&sql).await?;
        let next = rows.get(read as usize - 1).map(|cells| position(&cells[..self.keys.len()]));
        let rows = rows.into_iter().take(self.limit as usize).map(|cells| self.row(cells)).collect();
        Ok(RowList { rows, next, newer: None, sql: self.readable() })
    }

    fn columns(&self) -> Vec<String> {
        [self.keys.clone(), vec![self.selected.table.trace.to_owned()], self.fields.clone()].concat()
    }

    fn statement(&self, columns: &[String], rows: &str, limit: u64) -> String {
        let direction = if self.is_descending { " DESC" } else { "" };
        let order = Vec::from_iter(self.keys.iter().map(|key| format!("{key}{direction}")));
        format!("SELECT {}\n{rows}\nORDER BY {}\nLIMIT {limit}", columns.join(", "), order.join(", "))
    }

    /// Keeps the rows whose keys compare like this with a position.
    fn starting(mut self, position: &str, sign: &str) -> Result<Self, Error> {
        let values = parse_position(position, self.keys.len())?;
        let mut comparisons = self.keys.iter().zip(&values).rev();
        let last = comparisons.next().map(|(key, value)| format!("{key} {sign} {value}")).unwrap_or_default();
        let strict = &sign[..1];
        let follows = comparisons.fold(last, |later, (key, value)| {
            format!("({key} {strict} {value} OR {key} = {value} AND {later})")
        });
        // It is implied, but tells the planner where to look for the latest rows.
        let is_latest = sign == "<=" && self.keys[0].ends_with("time");
        self.selected.more.extend(is_latest.then(|| format!("{} <= {}", self.keys[0], values[0])));
        self.selected.more.push(follows);
        Ok(self)
    }
}

fn position(keys: &[Value]) -> String {
    Vec::from_iter(keys.iter().map(text)).join("-")
}

pub(crate) fn parse_position(position: &str, keys: usize) -> Result<Vec<u64>, Error> {
    let values: Option<Vec<u64>> = position.split('-').map(|value| value.parse().ok()).collect();
    values
        .filter(|values| values.len() == keys)
        .ok_or_else(|| Error::new("the position is not one of this list"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reader::tests::{NOW, reader, request, run};

    /// Lists ten lines of a log that has this many.
    fn load(length: u64, order: &str, start: &str) -> RowList {
        let store = reader(|_| (0..length).map(|at| json!([at, 2, 3, u64::MAX, "", "text"])).collect());
        let list =
            json!({ "signal": "logs", "fields": ["body"], "limit": 10, "order": order, "start": start });
        run(rows(&store, request(list)))
    }

    #[test]
    fn only_a_list_with_further_rows_has_a_next_page() {
        let full = load(11, "", "");
        assert_eq!((full.rows.len(), full.next.as_deref()), (10, Some("10-2-3-18446744073709551615")));
        assert_eq!(load(10, "", "").next, None);
    }

    #[test]
    fn a_later_page_bounds_its_time_so_that_only_the_rows_just_before_it_are_read() {
        let has_bound = |order| load(1, order, "1700000000000001-2-3-4").sql.contains("end_time <= 17");
        assert_eq!(["-time", "time"].map(has_bound), [true, false]);
    }

    #[test]
    fn positions_and_orders_cannot_add_sql() {
        for (name, value) in [("start", "1-2-3-4 OR 1"), ("start", "1-2-3"), ("order", "duration")] {
            let list = request(json!({ "signal": "logs", "fields": [], name: value }));
            assert!(Listing::new(&list, NOW).is_err(), "{value}");
        }
    }

    #[test]
    fn only_the_first_poll_of_a_tail_has_a_range() {
        let has_range = |cursor: Option<&str>| {
            let poll = request(json!({ "signal": "logs", "fields": [], "cursor": cursor }));
            tail(&poll, NOW).unwrap().1.contains("WHERE")
        };
        assert_eq!([None, Some("1")].map(has_range), [true, false]);
    }
}
