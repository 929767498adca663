//! Lists the patterns of log records, by service and level.

use std::{cmp::Reverse, collections::BTreeMap};

use metaflow_api::patterns::{LogPattern, LogPatterns};
use metaflow_query::{
    Request, Selection, patterns,
    selection::{Aggregate, field},
};

use super::{Error, Querier, QueryBackend};

/// Such a result has a few megabytes.
const SHAPES_MAX: usize = 20_000;
const PATTERNS_MAX: usize = 500;

/// `filter` is a SQL condition. The caller fills in `partial`.
pub async fn read(
    querier: &Querier<impl QueryBackend>,
    filter: String,
    now_seconds: u32,
) -> Result<LogPatterns, Error> {
    let selection = Selection::new("logs")
        .group_by([patterns::shape(), field("auto_service"), field("level_str")])
        .select([Aggregate::Count, Aggregate::Min("time".into())])
        .order_by_descending(Aggregate::Count)
        .limit(SHAPES_MAX as u64);
    let selection = querier.compile(move || selection.sql_filter(&filter, &Request::at(now_seconds))).await?;
    let shapes = querier.select_all(selection, now_seconds).await?;
    querier.compile(move || Ok(mine(&shapes))).await
}

fn mine(shapes: &[LogPattern]) -> LogPatterns {
    let (mut sources, mut result) = (BTreeMap::<_, Vec<_>>::new(), LogPatterns::default());
    for shape in shapes {
        sources.entry((&shape.service, &shape.level)).or_default().push((shape.pattern.as_str(), shape));
    }
    for (pattern, shapes) in sources.into_values().flat_map(patterns::mine) {
        let count = shapes.iter().map(|shape| shape.count).sum();
        let first_seen = shapes.iter().map(|shape| shape.first_seen).min().unwrap_or(0);
        result.patterns.push(LogPattern { pattern, count, first_seen, ..shapes[0].clone() });
    }
    if shapes.len() == SHAPES_MAX {
        result
            .notes
            .push("the lines are too varied, so the rarest are not counted; narrow the filter".to_owned());
    }
    if result.patterns.len() > PATTERNS_MAX {
        result.notes.push(format!(
            "these are the {PATTERNS_MAX} most frequent of {} patterns",
            result.patterns.len()
        ));
    }
    result.patterns.sort_by_key(|pattern| Reverse(pattern.count));
    result.patterns.truncate(PATTERNS_MAX);
    result
}
