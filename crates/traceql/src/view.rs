//! The sets of rows that a query covers, each of which has its own statements.
//!
//! The two sides of the request log are apart because a service's rows are found by the sort key on one, and
//! by an index on the other. ClickHouse uses neither for a disjunction of both.

use metaflow_query::selection::{Expr, Literal, Predicate, Selection, field, span_row_id};
use metaflow_schema::enums::ObservationPoint;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    /// What applications reported.
    Spans,
    /// The requests that agents observed at their client.
    Clients,
    /// Those that they observed anywhere else.
    Servers,
}

/// A condition, as it is written for each of [`View::ALL`].
pub(crate) type Test = [Predicate; View::ALL.len()];

impl View {
    pub(crate) const ALL: [Self; 3] = [Self::Spans, Self::Clients, Self::Servers];

    pub(crate) fn table(self) -> &'static str {
        if self == Self::Spans { "spans" } else { "l7_flow_log" }
    }

    /// Its rows. Of the observations on one side of a request that is only the best, and never the row that
    /// was derived from a span.
    pub(crate) fn searched(self) -> Selection {
        // A row's own side is never an unnamed peer.
        let all = Selection::new(self.table()).stored_tags();
        let is_client = field("observation_point").is_in(ObservationPoint::CLIENT_SIDE.map(|it| it as u8));
        let side = match self {
            Self::Spans => return all,
            Self::Clients => is_client,
            Self::Servers => is_client.negated(),
        };
        all.filter(side).filter(field("duplicate").equals(0))
    }

    /// The ID by which trace assembly knows a row.
    pub(crate) fn row_id(self) -> Expr {
        if self == Self::Spans { span_row_id() } else { field("_id") }
    }
}

pub(crate) fn text(text: &str) -> Expr {
    Literal::from(text).into()
}
