//! The patterns of lines over time, in a form that the `|>` filter accepts.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use metaflow_promql::api::Reply;
use metaflow_query::language::{Error, unexpected_row};
use metaflow_query::patterns::{self, MORE, PLACEHOLDER};
use metaflow_query::selection::{Aggregate, Expr, Literal, field};
use serde::Serialize;

use super::{Request, log_query};
use crate::{
    Memory,
    pipeline::{Stage, pattern::is_capture_name},
    store::Reader,
};

/// As in Loki.
const PATTERNS_MAX: usize = 300;
const LEVEL: &str = "detected_level";

/// Unix seconds, and the number of lines in the step that starts then.
type Samples = Vec<(u64, u64)>;

#[derive(Serialize)]
struct Pattern<'a> {
    pattern: String,
    level: &'a str,
    samples: Samples,
}

impl Request<'_> {
    pub(super) fn patterns(&self) -> Result<Reply, Error> {
        let (shapes, mut counts) = (self.shapes()?, BTreeMap::<_, BTreeMap<u64, u64>>::new());
        for (level, shapes) in &shapes {
            self.backend.check_canceled()?;
            for (pattern, samples) in patterns::mine(shapes.iter().map(|(shape, it)| (shape.as_str(), it))) {
                let sums = counts.entry((as_filter(&pattern), level)).or_default();
                samples
                    .into_iter()
                    .flatten()
                    .for_each(|(time, count)| *sums.entry(*time).or_default() += count);
            }
        }
        let mut all = Vec::from_iter(counts.into_iter().map(|((pattern, level), sums)| Pattern {
            pattern,
            level,
            samples: Vec::from_iter(sums),
        }));
        all.sort_by_cached_key(|it| Reverse(it.samples.iter().map(|(_, count)| count).sum::<u64>()));
        let mut reply = Reply::new(&&all[..all.len().min(PATTERNS_MAX)])?;
        if all.len() > PATTERNS_MAX {
            reply
                .notes
                .warnings
                .insert(format!("these are the {PATTERNS_MAX} most frequent of {} patterns", all.len()));
        }
        Ok(reply)
    }

    /// The samples by level and shape.
    fn shapes(&self) -> Result<BTreeMap<String, BTreeMap<String, Samples>>, Error> {
        let query = log_query(self.parameters, self.parameters.required("query")?)?;
        let reader = Reader::new(self.backend, &query, self.range_ns()?)?;
        if !reader.stages.iter().all(|stage| matches!(stage, Stage::Filter(_))) {
            return Err(Error::Invalid(
                "patterns need a stream selector with simple filters only".to_owned(),
            ));
        }
        let step = Duration::from_millis(self.steps_ms()?[2].unsigned_abs()).as_secs().max(1);
        let keys = vec![patterns::shape(), Expr::call("intDiv", [field("time"), Literal::from(step).into()])];
        let (mut shapes, mut memory) = (BTreeMap::<_, BTreeMap<_, Samples>>::new(), Memory::default());
        let columns = reader.named_columns([LEVEL].into_iter())?;
        reader.groups(&columns, keys, vec![Aggregate::Count.into()], |entry, cells| {
            let (shape, number, count): (String, u64, u64) =
                serde_json::from_value(cells.into()).map_err(|_| unexpected_row())?;
            // Mining takes several times the size of a shape.
            let bytes = 8 * shape.len() + size_of::<(String, Samples)>();
            let samples = shapes.entry(entry.get(LEVEL).to_owned()).or_default().entry(shape).or_default();
            samples.push((number * step, count));
            memory.charge(if samples.len() == 1 { bytes } else { size_of::<(u64, u64)>() })
        })?;
        Ok(shapes)
    }
}

/// In a filter, a placeholder matches any text, but two cannot be neighbors, and `<name>` is not literal.
fn as_filter(pattern: &str) -> String {
    let whole =
        pattern.strip_suffix(MORE).map_or_else(|| pattern.to_owned(), |it| [it, PLACEHOLDER].concat());
    let mut parts = whole.split('<');
    let mut filter = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once('>').filter(|(name, _)| is_capture_name(name)) {
            Some((_, after)) => {
                let earlier = filter.trim_end_matches(' ').strip_suffix(PLACEHOLDER);
                filter.truncate(earlier.map_or(filter.len(), str::len));
                filter.extend([PLACEHOLDER, after]);
            }
            None => filter.extend(["<", part]),
        }
    }
    // A placeholder ends where the next text first occurs, which must not be within the last variable.
    match filter.trim_end_matches([' ', '.', ':', '-', '/']) {
        start if start.ends_with(PLACEHOLDER) => start.to_owned(),
        _ => filter,
    }
}
