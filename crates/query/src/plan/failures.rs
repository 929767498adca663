//! The metrics of `application` that include failed connections. Only the rollup job knows which service
//! those were meant for, so a query that rollups cannot serve is refused.

use metaflow_schema::{
    catalog::LogicalTable,
    metrics::{Metric, NO_FAILED_CONNECTION},
};

use super::metric::row_value;
use crate::{
    error::{Error, Position},
    render::{Registry, Sql, select::Plan},
};

/// Whether a metric is one of these.
pub(super) fn includes(family: &'static LogicalTable, metric: &'static Metric) -> bool {
    are_in(&row_value(metric, family))
}

pub(super) fn are_aggregated(registry: &Registry) -> bool {
    registry.arguments().any(are_in)
}

pub(super) fn are_used(plan: &Plan) -> bool {
    let outputs = plan.outputs.iter().map(|output| &output.sql);
    are_aggregated(&plan.registry) || plan.registry.keys.iter().chain(outputs).chain(&plan.filter).any(are_in)
}

pub(super) fn check(plan: &Plan, at: Position) -> Result<(), Error> {
    if are_used(plan) && (plan.registry.parts.is_empty() || plan.table.interval == Some(1)) {
        return Err(Error::at(at, "failed connections are only added up by service and minute")
            .hint("for clients, instances or seconds, use failed_connection in network_map"));
    }
    Ok(())
}

fn are_in(sql: &Sql) -> bool {
    sql.contains(|part| *part == Sql::Computed(NO_FAILED_CONNECTION))
}
