//! Aggregations that yield one series per group, such as `sum by`. Memory follows the number of groups rather
//! than the number of series, except for `quantile`.

use std::collections::{BTreeMap, HashMap};

use metaflow_query::language::{Error, Labels};

use super::{
    Context,
    math::{self, Running},
    native::Total,
    vector::Track,
};
use crate::{Steps, syntax::function::Reducer};

/// A group with fewer series than this takes less memory if it keeps them than if it has running totals.
const PENDING_MAX: usize = size_of::<Running>() / size_of::<f64>();

/// The groups of one aggregation.
pub(super) struct Groups {
    reducer: Reducer,
    steps: Steps,
    groups: HashMap<Labels, Group>,
}

#[derive(Default)]
struct Group {
    /// The rank of its first series in the input, which orders the result.
    position: usize,
    drops_name: bool,
    /// The series that are not yet part of the totals.
    pending: Vec<Track>,
    /// Empty, or one per step. A histogram counts as NaN.
    floats: Vec<Running>,
    /// By step.
    histograms: BTreeMap<usize, Total>,
}

impl Groups {
    pub(super) fn new(reducer: Reducer, steps: Steps) -> Self {
        Self { reducer, steps, groups: HashMap::new() }
    }

    pub(super) fn add(&mut self, ctx: &Context<'_>, key: Labels, track: Track) -> Result<(), Error> {
        let (position, key_bytes) = (self.groups.len(), key.bytes());
        let group = self.groups.entry(key).or_insert_with(|| Group { position, ..Group::default() });
        ctx.work(key_bytes)?;
        ctx.reserve(track.bytes() + usize::from(group.position == position) * group_bytes(key_bytes))?;
        group.drops_name |= track.drops_name;
        // Most groups never need room for a second series.
        group.pending.reserve_exact(group.pending.is_empty().into());
        group.pending.push(track);
        let is_large = !group.floats.is_empty() || group.pending.len() >= PENDING_MAX;
        if is_large && self.reducer != Reducer::Quantile {
            group.fold(ctx, self.reducer, self.steps)?;
        }
        Ok(())
    }

    /// `levels` has a value per step for a quantile.
    pub(super) fn finish(self, ctx: &Context<'_>, levels: &[f64]) -> Result<Vec<Track>, Error> {
        let Self { reducer, steps, groups } = self;
        let mut groups = Vec::from_iter(groups);
        groups.sort_unstable_by_key(|(_, group)| group.position);
        let finish = |(labels, group): (Labels, Group)| {
            ctx.release(group_bytes(labels.bytes()));
            let mut result = ctx.track(labels, group.drops_name, steps)?;
            match reducer {
                Reducer::Quantile => group.write_quantiles(ctx, levels, &mut result)?,
                _ => group.write_totals(ctx, reducer, steps, &mut result)?,
            }
            Ok(result)
        };
        groups.into_iter().map(finish).collect()
    }
}

impl Group {
    /// Adds the pending series to the totals.
    fn fold(&mut self, ctx: &Context<'_>, reducer: Reducer, steps: Steps) -> Result<(), Error> {
        if self.floats.is_empty() {
            ctx.reserve(steps.count() * size_of::<Running>())?;
            self.floats = vec![Running::default(); steps.count()];
        }
        let adds_histograms = matches!(reducer, Reducer::Sum | Reducer::Avg);
        for track in self.pending.drain(..) {
            ctx.work(steps.count())?;
            for (step, value) in track.values.iter() {
                self.floats[step].add(reducer, value);
                if let Some(histogram) = track.values.histogram(step).filter(|_| adds_histograms) {
                    let total = self.histograms.entry(step).or_default();
                    ctx.release(total.bytes());
                    total.add(ctx, reducer, histogram)?;
                    ctx.reserve(total.bytes())?;
                }
            }
            ctx.release(track.bytes());
        }
        Ok(())
    }

    fn write_totals(
        mut self,
        ctx: &Context<'_>,
        reducer: Reducer,
        steps: Steps,
        result: &mut Track,
    ) -> Result<(), Error> {
        self.fold(ctx, reducer, steps)?;
        for (step, running) in self.floats.iter().enumerate() {
            result.values.set(step, (running.count > 0).then(|| running.result(reducer)));
        }
        for (step, total) in self.histograms {
            ctx.release(total.bytes());
            result.values.put(ctx, step, total.result(ctx, reducer, self.floats[step].count))?;
        }
        ctx.release(size_of_val(&*self.floats));
        Ok(())
    }

    fn write_quantiles(self, ctx: &Context<'_>, levels: &[f64], result: &mut Track) -> Result<(), Error> {
        let mut values = vec![];
        for (step, level) in levels.iter().enumerate() {
            ctx.work(self.pending.len())?;
            values.clear();
            values.extend(self.pending.iter().filter_map(|track| track.values.get(step)));
            let quantile = (!values.is_empty()).then(|| math::reduce(Reducer::Quantile, &values, *level));
            result.values.set(step, quantile);
        }
        ctx.release(self.pending.iter().map(Track::bytes).sum());
        Ok(())
    }
}

/// The memory of a group without its series and totals.
fn group_bytes(key_bytes: usize) -> usize {
    size_of::<(Labels, Group)>() + key_bytes
}
