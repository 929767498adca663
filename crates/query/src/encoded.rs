//! Results that have IDs in place of names, and how their reader completes them.
//!
//! Analyzing the subqueries for names takes ClickHouse as long as all the rest of a typical statement. So a
//! statement whose names are only displayed also has an [`Encoded`] form without them.
//!
//! Groups whose IDs have the same name must be merged, so the encoded form returns all groups.
//! [`Encoded::decode`] applies `HAVING` and `LIMIT`, and sorts by names. It merges sums, minima and maxima of
//! whole numbers, and leaves other aggregates to the full statement.

use std::{cmp::Ordering, collections::HashMap};

use crate::{
    names::{Names, unpack},
    render::Total,
};

/// A cheaper form of a [`crate::Statement`]. It may have further columns after the statement's own.
#[derive(Debug, Clone, PartialEq)]
pub struct Encoded {
    pub sql: String,
    /// The same for statements that differ only in their filters and time ranges.
    pub shape: u64,
    /// A result with this many rows is incomplete.
    pub rows_limit: u64,
    /// The number of columns that the full statement has.
    pub(crate) width: usize,
    pub(crate) columns: Vec<NameColumn>,
    /// `None` if rows are listed.
    pub(crate) groups: Option<Groups>,
}

/// A column of comma-separated items. Each is a number for [`unpack`], or final text such as an address.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct NameColumn {
    pub(crate) at: usize,
    /// `None` shows the name.
    pub(crate) attribute: Option<String>,
    /// Whether its IDs may be those of resources.
    pub(crate) has_keys: bool,
    /// Whether it is an aggregate, and so does not tell groups apart.
    pub(crate) is_aggregate: bool,
}

/// What remains to be done with groups. They have two more columns: a hash of the keys other than names, and
/// whether they satisfy `HAVING`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Groups {
    /// The columns of `ORDER BY` up to its last name, and whether each is descending. The rows are already
    /// sorted by the rest.
    pub(crate) order: Vec<(usize, bool)>,
    pub(crate) limit: u64,
    pub(crate) offset: u64,
    /// `None` if only the full statement can merge them.
    pub(crate) merging: Option<Merging>,
}

/// How groups with the same names become one.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Merging {
    /// The columns that have aggregates.
    pub(crate) totals: Vec<(usize, Total)>,
    /// All of `ORDER BY`, which has to be applied again.
    pub(crate) order: Vec<(usize, bool)>,
}

/// A value in the result of an [`Encoded`] statement.
#[derive(Debug)]
pub enum Cell<T> {
    Text(String),
    Unsigned(u64),
    /// Any value in the reader's own representation. It is only passed on.
    Other(T),
}

impl Encoded {
    /// Bounds a result in memory, and the names that are added to it.
    pub const BYTES_MAX: usize = 4 << 20;

    /// Whether decoding needs a column as [`Cell::Text`] or [`Cell::Unsigned`].
    pub fn reads(&self, column: usize) -> bool {
        let merging = || self.groups.iter().flat_map(|it| &it.merging);
        let orders = self.groups.iter().map(|it| &it.order).chain(merging().map(|it| &it.order));
        column >= self.width
            || self.columns.iter().any(|it| it.at == column)
            || orders.flatten().any(|(at, _)| *at == column)
            || merging().flat_map(|it| &it.totals).any(|(at, _)| *at == column)
    }

    /// The number of columns in the result.
    pub fn column_count(&self) -> usize {
        self.width + if self.groups.is_some() { 2 } else { 0 }
    }

    /// The names to look up for these rows. `None` if the full statement must run instead.
    pub fn names<T>(&self, rows: &[Vec<Cell<T>>]) -> Option<Names> {
        if rows.len() as u64 >= self.rows_limit || rows.iter().any(|row| row.len() != self.column_count()) {
            return None;
        }
        let mut names = Names::with_attributes(self.columns.iter().filter_map(|it| it.attribute.clone()));
        for column in &self.columns {
            for row in rows {
                let ids = row[column.at].text()?.split(',').filter_map(unpack);
                ids.for_each(|id| names.add(id, column.has_keys));
            }
        }
        Some(names)
    }

    /// The rows that the full statement would return, given the result of [`Self::names`] after its lookups.
    /// `None` if that statement must run instead.
    pub fn decode<T>(&self, mut rows: Vec<Vec<Cell<T>>>, names: &Names) -> Option<Vec<Vec<Cell<T>>>> {
        let mut bytes_left = Self::BYTES_MAX;
        for NameColumn { at, attribute, .. } in &self.columns {
            for row in &mut rows {
                let mut items = vec![];
                for item in row[*at].text()?.split(',') {
                    let item = unpack(item).map_or(item, |id| names.get(id, attribute.as_deref()));
                    bytes_left = bytes_left.checked_sub(item.len())?;
                    items.push(item);
                }
                row[*at] = Cell::Text(items.join(","));
            }
        }
        let Some(Groups { order, limit, offset, merging }) = &self.groups else { return Some(rows) };
        let (firsts, mut order) = (self.first_namesakes(&rows), order);
        if firsts.iter().enumerate().any(|(at, first)| at != *first) {
            let merging = merging.as_ref().filter(|_| !self.has_invalid_names(&rows))?;
            (rows, order) = (merging.merge(rows, &firsts)?, &merging.order);
        }
        rows.retain(|row| matches!(row[self.width + 1], Cell::Unsigned(1)));
        if !rows.iter().all(|row| order.iter().all(|(at, _)| row[*at].has_exact_key())) {
            return None;
        }
        rows.sort_by(|one, other| {
            let compare = |&(at, is_descending): &(usize, bool)| {
                let ordering = one[at].key().cmp(&other[at].key());
                if is_descending { ordering.reverse() } else { ordering }
            };
            order.iter().map(compare).find(|it| it.is_ne()).unwrap_or(Ordering::Equal)
        });
        rows.iter_mut().for_each(|row| row.truncate(self.width));
        Some(rows.into_iter().skip(*offset as usize).take(*limit as usize).collect())
    }

    /// For each group, the index of the first one with the same names and other keys.
    fn first_namesakes<T>(&self, groups: &[Vec<Cell<T>>]) -> Vec<usize> {
        let keys = self.columns.iter().filter(|it| !it.is_aggregate).map(|it| it.at).chain([self.width]);
        let mut firsts = HashMap::with_capacity(groups.len());
        let keys = groups.iter().map(|group| Vec::from_iter(keys.clone().map(|at| group[at].key())));
        keys.enumerate().map(|(at, key)| *firsts.entry(key).or_insert(at)).collect()
    }

    fn has_invalid_names<T>(&self, groups: &[Vec<Cell<T>>]) -> bool {
        groups.iter().any(|group| self.columns.iter().any(|it| !group[it.at].has_exact_key()))
    }
}

impl Merging {
    /// `firsts` is from [`Encoded::first_namesakes`]. `None` if a value is null, or not a whole number.
    fn merge<T>(&self, mut groups: Vec<Vec<Cell<T>>>, firsts: &[usize]) -> Option<Vec<Vec<Cell<T>>>> {
        for (at, &first) in firsts.iter().enumerate().filter(|(at, first)| at != *first) {
            for &(column, total) in &self.totals {
                let [one, other] = [first, at].map(|it| groups[it][column].unsigned());
                // A binary result has 0 for null, which would hide the other minimum.
                let merged = total.merge(one?, other?).filter(|it| total != Total::Min || *it != 0)?;
                groups[first][column] = Cell::Unsigned(merged);
            }
        }
        Some(groups.into_iter().enumerate().filter(|(at, _)| *at == firsts[*at]).map(|(_, it)| it).collect())
    }
}

impl<T> Cell<T> {
    fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    fn unsigned(&self) -> Option<u64> {
        if let Self::Unsigned(number) = self { Some(*number) } else { None }
    }

    /// Invalid UTF-8 has been replaced, and ClickHouse would compare the original bytes.
    fn has_exact_key(&self) -> bool {
        self.key().is_some_and(|(_, text)| !text.contains(char::REPLACEMENT_CHARACTER))
    }

    /// Orders the values of one column as ClickHouse does.
    fn key(&self) -> Option<(u64, &str)> {
        match self {
            Self::Text(text) => Some((0, text)),
            Self::Unsigned(number) => Some((*number, "")),
            Self::Other(_) => None,
        }
    }
}
