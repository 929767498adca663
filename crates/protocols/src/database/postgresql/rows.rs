//! Counts the rows that statements return and affect, for use as response attributes.

use metaflow_schema::attributes;

use crate::database::sql::{AFFECTED_ROWS, RETURNED_ROWS};

/// What the server has sent of a statement's result so far.
#[derive(Debug, Default)]
pub(super) struct Statement {
    rows: u64,
    /// Whether the statement returns rows, even if none was captured.
    is_described: bool,
    copies_in: bool,
    copies_out: bool,
}

/// Row counts for all statements of a request; `None` if no statement reported one.
#[derive(Debug, Default)]
pub(super) struct Rows {
    returned: Option<u64>,
    affected: Option<u64>,
}

impl Statement {
    /// Records a message by its type byte.
    pub(super) fn message(&mut self, kind: u8) {
        match kind {
            b'D' => self.rows += 1,
            b'T' => self.is_described = true,
            b'G' => self.copies_in = true,
            b'H' => self.copies_out = true,
            _ => {}
        }
    }
}

impl Rows {
    /// Adds a statement that ended with this command tag, such as `SELECT 5` or `INSERT 0 1`. The tag is
    /// `suspended` if the client fetches rows in batches and this was one of them.
    pub(super) fn add(&mut self, statement: &Statement, tag: &str) {
        let Statement { rows, is_described, copies_in, copies_out } = *statement;
        let (verb, rest) = tag.split_once(' ').unwrap_or((tag, ""));
        let number = rest.rsplit(' ').next().and_then(|number| number.parse::<u64>().ok());
        let has_rows = is_described || rows > 0;
        let (returned, affected) = match verb {
            "suspended" => (Some(rows), None),
            // `CREATE TABLE AS` and `SELECT INTO` have the same tag, but return nothing.
            "SELECT" if !has_rows && number > Some(0) => (None, number),
            "SELECT" | "FETCH" => (number, None),
            // With `RETURNING`, every affected row is returned.
            "INSERT" | "UPDATE" | "DELETE" | "MERGE" => (number.filter(|_| has_rows), number),
            "COPY" => (number.filter(|_| copies_out), number.filter(|_| copies_in)),
            _ => (None, None),
        };
        for (sum, more) in [(&mut self.returned, returned), (&mut self.affected, affected)] {
            if let Some(more) = more {
                *sum = Some(sum.unwrap_or(0).saturating_add(more));
            }
        }
    }

    pub(super) fn attributes(&self) -> String {
        let mut attributes = String::new();
        for (key, rows) in [(RETURNED_ROWS, self.returned), (AFFECTED_ROWS, self.affected)] {
            if let Some(rows) = rows {
                attributes::add(&mut attributes, key, &rows.to_string());
            }
        }
        attributes
    }
}
