//! Binary operators and vector matching.

use std::collections::{BTreeMap, btree_map::Entry};

use metaflow_query::language::{Each, Error, Labels, NAME};

use super::{
    Context, native,
    vector::{self, Point, Track},
};
use crate::{
    Needed, Steps,
    syntax::{Binary, Grouping, Kind, Operator, Side},
};

/// The series of both operands that have the same matching labels.
struct MatchGroup {
    key: Labels,
    left: Vec<Track>,
    right: Vec<Track>,
}

pub(super) fn evaluate(
    ctx: &Context<'_>,
    binary: &Binary,
    steps: Steps,
    needed: Needed,
    each: Each<'_, Track>,
) -> Result<(), Error> {
    let (vector, scalar) = match (binary.left.kind, binary.right.kind) {
        (_, Kind::Scalar) => (&binary.left, &binary.right),
        (Kind::Scalar, _) => (&binary.right, &binary.left),
        _ => return ctx.emit(each, || of_vectors(ctx, binary, steps)),
    };
    let numbers = ctx.scalar(scalar, steps)?;
    ctx.stream(vector, steps, needed, &mut |track| {
        ctx.emit(each, || with_scalar(ctx, binary, track, &numbers))
    })
}

fn of_vectors(ctx: &Context<'_>, binary: &Binary, steps: Steps) -> Result<Vec<Track>, Error> {
    let Binary { left, right, operator, modifiers: _ } = binary;
    let (left, right) = (ctx.vector(left, steps)?, ctx.vector(right, steps)?);
    let tracks = match operator {
        Operator::And => filter(ctx, binary, left, &right, true, steps)?,
        Operator::Unless => filter(ctx, binary, left, &right, false, steps)?,
        Operator::Or => {
            let others = filter(ctx, binary, right, &left, false, steps)?;
            left.into_iter().chain(others).collect()
        }
        Operator::Arithmetic(..) | Operator::Comparison(..) => join(ctx, binary, left, right, steps)?,
    };
    vector::merge(ctx, tracks)
}

/// Applies the operator to two numbers. A comparison that filters returns `kept` if it holds.
fn apply(binary: &Binary, left: f64, right: f64, kept: f64) -> Option<f64> {
    match binary.operator {
        Operator::Arithmetic(apply, _) => Some(apply(left, right)),
        Operator::Comparison(holds, _) if binary.modifiers.returns_bool => Some(holds(left, right).into()),
        Operator::Comparison(holds, _) => holds(left, right).then_some(kept),
        Operator::And | Operator::Or | Operator::Unless => None,
    }
}

/// Like [`apply`], for values of any type.
fn apply_to_points(
    ctx: &Context<'_>,
    binary: &Binary,
    left: &Point,
    right: &Point,
    kept: &Point,
) -> Option<Point> {
    match (binary.operator, left, right, kept) {
        (_, Point::Float(left), Point::Float(right), Point::Float(kept)) => {
            apply(binary, *left, *right, *kept).map(Point::Float)
        }
        (Operator::Comparison(_, operator), ..) if !binary.modifiers.returns_bool => {
            matches!(native::combine(ctx, operator, left, right), Some(Point::Float(1.0)))
                .then(|| kept.clone())
        }
        (Operator::Arithmetic(_, operator) | Operator::Comparison(_, operator), ..) => {
            native::combine(ctx, operator, left, right)
        }
        (Operator::And | Operator::Or | Operator::Unless, ..) => None,
    }
}

fn changes_values(binary: &Binary) -> bool {
    binary.modifiers.returns_bool || matches!(binary.operator, Operator::Arithmetic(..))
}

fn key(binary: &Binary, track: &Track) -> Labels {
    match &binary.modifiers.matching {
        Some(grouping) => grouping.key(&track.labels),
        None => track.labels.filtered(|name| name != NAME),
    }
}

fn with_scalar(
    ctx: &Context<'_>,
    binary: &Binary,
    mut track: Track,
    numbers: &[f64],
) -> Result<Vec<Track>, Error> {
    let is_right = binary.right.kind == Kind::Scalar;
    ctx.work(numbers.len())?;
    track.drops_name |= changes_values(binary);
    let histograms = track.values.take_histograms();
    track.values.update(|step, value| {
        let (left, right) = if is_right { (value, numbers[step]) } else { (numbers[step], value) };
        apply(binary, left, right, value)
    });
    for (step, histogram) in histograms {
        let (value, number) = (&Point::Histogram(histogram), &Point::Float(numbers[step]));
        let (left, right) = if is_right { (value, number) } else { (number, value) };
        track.values.put(ctx, step, apply_to_points(ctx, binary, left, right, value))?;
    }
    Ok(vec![track])
}

/// Keeps the values of `tracks` for which the existence of a match in `others` equals `if_matched`.
fn filter(
    ctx: &Context<'_>,
    binary: &Binary,
    mut tracks: Vec<Track>,
    others: &[Track],
    if_matched: bool,
    steps: Steps,
) -> Result<Vec<Track>, Error> {
    let others: BTreeMap<_, _> =
        vector::group(ctx, others, |track| key(binary, track))?.into_iter().collect();
    for (key, members) in vector::group(ctx, &mut tracks, |track| key(binary, track))? {
        let matches = vector::counts(ctx, others.get(&key).into_iter().flatten().copied(), steps)?;
        for track in members {
            ctx.work(steps.count())?;
            let removed = (0..steps.count()).filter(|step| (matches[*step] > 0) != if_matched);
            removed.for_each(|step| track.values.set(step, None));
        }
    }
    Ok(tracks)
}

fn join(
    ctx: &Context<'_>,
    binary: &Binary,
    left: Vec<Track>,
    right: Vec<Track>,
    steps: Steps,
) -> Result<Vec<Track>, Error> {
    let is_swapped = matches!(binary.modifiers.many, Some((Side::Right, _)));
    // From here on, the left side is the one that may have many series per match.
    let (left, right) = if is_swapped { (right, left) } else { (left, right) };
    let left_counts = vector::counts(ctx, &left, steps)?;
    let sided = left.into_iter().enumerate().map(|(at, track)| (Some(at), track));
    let sided = sided.chain(right.into_iter().map(|track| (None, track)));
    let mut results = vec![];
    for (key, members) in vector::group(ctx, sided, |(_, track)| key(binary, track))? {
        let (mut group, mut positions) = (MatchGroup { key, left: vec![], right: vec![] }, vec![]);
        for (position, track) in members {
            positions.extend(position);
            if position.is_some() { &mut group.left } else { &mut group.right }.push(track);
        }
        let partners = group.partners(ctx, binary, &left_counts, steps)?;
        for (position, track) in positions.into_iter().zip(&group.left) {
            let paired = pair(ctx, binary, track, &group.right, &partners, steps)?;
            results.extend(paired.map(|result| (position, result)));
        }
        ctx.release(group.left.iter().chain(&group.right).map(Track::bytes).sum());
    }
    // `sort(a) * b` stays sorted.
    results.sort_by_key(|(position, _)| *position);
    Ok(results.into_iter().map(|(_, track)| track).collect())
}

impl MatchGroup {
    /// For each step, the index of the right series that has a value. Fails if a match is ambiguous.
    fn partners(
        &self,
        ctx: &Context<'_>,
        binary: &Binary,
        all_left_counts: &[u32],
        steps: Steps,
    ) -> Result<Vec<Option<usize>>, Error> {
        let Self { key, left, right } = self;
        let mut partners = vec![None; steps.count()];
        for (at, track) in right.iter().enumerate() {
            ctx.work(steps.count())?;
            for (step, _) in track.values.iter().filter(|(step, _)| all_left_counts[*step] > 0) {
                if let Some(other) = partners[step].replace(at) {
                    return Err(Error::Execution(format!(
                        "many-to-many matching is not allowed: {} and {} both match {key}",
                        right[other].labels, track.labels
                    )));
                }
            }
        }
        if binary.modifiers.many.is_none() && left.len() > 1 {
            let counts = vector::counts(ctx, left, steps)?;
            if counts.iter().zip(&partners).any(|(count, partner)| *count > 1 && partner.is_some()) {
                return Err(Error::Execution(format!(
                    "several series on the left side match {key}; many-to-one matching needs group_left"
                )));
            }
        }
        Ok(partners)
    }
}

/// Combines one series with its partner at each step. Each partner yields a series, as it may add labels.
fn pair(
    ctx: &Context<'_>,
    binary: &Binary,
    track: &Track,
    others: &[Track],
    partners: &[Option<usize>],
    steps: Steps,
) -> Result<impl Iterator<Item = Track> + use<>, Error> {
    ctx.work(steps.count())?;
    let is_swapped = matches!(binary.modifiers.many, Some((Side::Right, _)));
    let mut results = BTreeMap::new();
    for (step, partner) in partners.iter().enumerate() {
        let (Some(at), Some(value)) = (*partner, track.values.point(step)) else { continue };
        let other = others[at].values.point(step).unwrap_or(Point::Float(f64::NAN));
        let (left, right) = if is_swapped { (other, value) } else { (value, other) };
        let result = match results.entry(at) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let labels = result_labels(binary, &track.labels, &others[at].labels);
                entry.insert(ctx.track(labels, track.drops_name || binary.modifiers.returns_bool, steps)?)
            }
        };
        result.values.put(ctx, step, apply_to_points(ctx, binary, &left, &right, &left))?;
    }
    Ok(results.into_values())
}

fn result_labels(binary: &Binary, many: &Labels, one: &Labels) -> Labels {
    let is_arithmetic = matches!(binary.operator, Operator::Arithmetic(..));
    let is_kept = |name: &str| match (&binary.modifiers.many, &binary.modifiers.matching) {
        _ if is_arithmetic && name == NAME => false,
        (Some((_, copied)), _) => !copied.contains(name),
        (None, Some(Grouping::Only(names))) => names.contains(name),
        (None, Some(Grouping::Except(names))) => !names.contains(name),
        (None, None) => true,
    };
    let is_copied = |name: &str| binary.modifiers.many.as_ref().is_some_and(|(_, it)| it.contains(name));
    let kept = many.iter().filter(|(name, _)| is_kept(name));
    Labels::verbatim(kept.chain(one.iter().filter(|(name, _)| is_copied(name))))
}
