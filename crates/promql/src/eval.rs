//! The evaluator. Each expression is evaluated once for all steps, so labels are handled once per series.
//!
//! Series stream from a selector through functions of one series into an aggregation, so only operations that
//! relate series to each other, such as vector matching, hold their whole input. The metric name is dropped
//! at the end rather than by the function that invalidates it, as with Prometheus'
//! `promql-delayed-name-removal`.

mod aggregate;
mod binary;
mod call;
pub(crate) mod distribution;
mod histogram;
pub(crate) mod math;
mod native;
mod reduce;
mod relabel;
mod select;
mod vector;
mod window;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use metaflow_query::language::{Each, Error, Labels, NAME};

use crate::{
    Needed, Query, Series, Source, Steps,
    syntax::{Expr, Kind, Node},
};
use vector::{Track, Values};

/// Units of work, roughly samples, between checks for cancellation. They take well under a millisecond.
const WORK_PER_CHECK: usize = 16_384;
/// Maximum number of warnings and of infos. There can be one per series.
const NOTES_MAX: usize = 10;

/// The outcome of a successful query.
#[derive(Debug)]
pub struct Evaluation {
    pub value: Value,
    pub notes: Notes,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    Scalar(f64),
    Text(String),
    Vector(Vec<(Labels, f64)>),
    /// An instant vector with native histograms, as series of one sample.
    MixedVector(Vec<Series>),
    /// Sorted by labels.
    Matrix(Vec<Series>),
}

/// Caveats about a result.
#[derive(Debug, Default)]
pub struct Notes {
    pub warnings: BTreeSet<String>,
    pub infos: BTreeSet<String>,
}

/// The state of one evaluation.
struct Context<'a> {
    query: &'a Query,
    source: &'a dyn Source,
    /// See [`crate::Fetch::origin_ms`].
    origin_ms: i64,
    bytes_max: usize,
    /// The memory of the intermediate results that are alive.
    bytes: Cell<usize>,
    work: Cell<usize>,
    notes: RefCell<Notes>,
}

impl Query {
    /// Evaluates the query, with at most about `bytes_max` of intermediate results.
    pub fn evaluate(&self, source: &dyn Source, bytes_max: usize) -> Result<Evaluation, Error> {
        let ctx = Context {
            query: self,
            source,
            origin_ms: select::origin_ms(&self.root, self.steps.start_ms),
            bytes_max,
            bytes: Cell::new(0),
            work: Cell::new(0),
            notes: RefCell::default(),
        };
        let mut value = ctx.root(&self.root, self.steps)?;
        if let Value::Matrix(matrix) = &mut value {
            matrix.sort_by(|left, right| left.labels.cmp(&right.labels));
        }
        Ok(Evaluation { value, notes: ctx.notes.into_inner() })
    }
}

impl Context<'_> {
    fn root(&self, root: &Expr, steps: Steps) -> Result<Value, Error> {
        let mut tracks = match &root.node {
            Node::Text(text) => return Ok(Value::Text(text.clone())),
            Node::Range(range) => return select::matrix(self, range, steps).map(Value::Matrix),
            _ => self.vector(root, steps)?,
        };
        tracks = self.drop_names(tracks)?;
        if !steps.is_instant() {
            return self.to_matrix(tracks, steps).map(Value::Matrix);
        }
        if tracks.iter().any(|track| track.values.histogram(0).is_some()) {
            return self.to_matrix(tracks, steps).map(Value::MixedVector);
        }
        let mut samples = tracks.into_iter().filter_map(|track| Some((track.labels, track.values.get(0)?)));
        Ok(match root.kind {
            Kind::Scalar => Value::Scalar(samples.next().map_or(f64::NAN, |(_, value)| value)),
            _ => Value::Vector(samples.collect()),
        })
    }

    /// Evaluates an instant vector, or a scalar as one series without labels, and passes on the series that
    /// have a value. `each` must reserve the memory of what it keeps.
    fn stream(&self, expr: &Expr, steps: Steps, needed: Needed, each: Each<'_, Track>) -> Result<(), Error> {
        match &expr.node {
            Node::Number(number) => self.emit(each, || self.generate(steps, |_| Some(*number))),
            Node::Selector(matchers, shift) => {
                select::instant(self, matchers, *shift, steps, needed, native::point, each)
            }
            Node::Negate(inner) => {
                self.stream(inner, steps, needed, &mut |track| self.emit(each, || self.negate(track)))
            }
            Node::Binary(binary) => binary::evaluate(self, binary, steps, needed, each),
            Node::Aggregation(all) => self.emit(each, || aggregate::evaluate(self, all, steps)),
            Node::Call(function, arguments) => {
                call::evaluate(self, *function, arguments, steps, needed, each)
            }
            Node::Text(_) | Node::Range(_) => Err(Error::Execution("expected an instant vector".to_owned())),
        }
    }

    /// Like [`Self::stream`], but returns all series.
    fn vector(&self, expr: &Expr, steps: Steps) -> Result<Vec<Track>, Error> {
        self.collect(|each| self.stream(expr, steps, Needed::All, each))
    }

    fn collect(
        &self,
        stream: impl FnOnce(Each<'_, Track>) -> Result<(), Error>,
    ) -> Result<Vec<Track>, Error> {
        self.scoped(|| {
            let mut tracks = vec![];
            stream(&mut |track| self.reserve(track.bytes()).map(|()| tracks.push(track)))?;
            Ok(tracks)
        })
    }

    /// Passes on the series that `build` returns.
    fn emit(
        &self,
        each: Each<'_, Track>,
        build: impl FnOnce() -> Result<Vec<Track>, Error>,
    ) -> Result<(), Error> {
        for track in self.scoped(build)? {
            self.release(track.bytes());
            each(track)?;
        }
        Ok(())
    }

    /// Keeps the series that have a value, and releases all other memory that `build` reserved.
    fn scoped(&self, build: impl FnOnce() -> Result<Vec<Track>, Error>) -> Result<Vec<Track>, Error> {
        let before = self.bytes.get();
        let mut tracks = build()?;
        tracks.retain(|track| track.values.iter().next().is_some());
        self.bytes.set(before);
        self.reserve(tracks.iter().map(Track::bytes).sum())?;
        Ok(tracks)
    }

    /// Evaluates a scalar, which has a value at every step.
    fn scalar(&self, expr: &Expr, steps: Steps) -> Result<Vec<f64>, Error> {
        Ok(self.vector(expr, steps)?.pop().map(|track| track.values.into_dense()).unwrap_or_default())
    }

    /// A vector of one series without labels.
    fn generate(&self, steps: Steps, value: impl Fn(usize) -> Option<f64>) -> Result<Vec<Track>, Error> {
        let mut track = self.track(Labels::default(), false, steps)?;
        (0..steps.count()).for_each(|step| track.values.set(step, value(step)));
        Ok(vec![track])
    }

    /// Replaces each value, given its step, and marks the metric names to be dropped.
    fn map(
        &self,
        mut tracks: Vec<Track>,
        apply: impl Fn(usize, f64) -> Option<f64>,
    ) -> Result<Vec<Track>, Error> {
        for track in &mut tracks {
            self.work(track.values.len())?;
            track.values.update(&apply);
            track.drops_name = true;
        }
        Ok(tracks)
    }

    fn negate(&self, mut track: Track) -> Result<Vec<Track>, Error> {
        let histograms = track.values.take_histograms();
        let mut tracks = self.map(vec![track], |_, value| Some(-value))?;
        for (step, histogram) in histograms {
            tracks[0].values.put(self, step, Some(native::scaled(&histogram, true, |count| -count)))?;
        }
        Ok(tracks)
    }

    fn drop_names(&self, mut tracks: Vec<Track>) -> Result<Vec<Track>, Error> {
        for track in tracks.iter_mut().filter(|track| track.drops_name) {
            track.labels.set(NAME, "");
            track.drops_name = false;
        }
        vector::merge(self, tracks)
    }

    fn to_matrix(&self, tracks: Vec<Track>, steps: Steps) -> Result<Vec<Series>, Error> {
        let convert = |track: Track| {
            self.release(track.bytes());
            let series = track.into_series(steps);
            self.reserve(series.bytes()).map(|()| series)
        };
        tracks.into_iter().map(convert).collect()
    }

    /// Allocates a series without values.
    fn track(&self, labels: Labels, drops_name: bool, steps: Steps) -> Result<Track, Error> {
        self.reserve(Track::bytes_for(&labels, steps.count()))?;
        self.work(steps.count() + labels.bytes())?;
        Ok(Track { labels, drops_name, values: Values::absent(steps.count()) })
    }

    fn reserve(&self, bytes: usize) -> Result<(), Error> {
        self.bytes.set(self.bytes.get().saturating_add(bytes));
        if self.bytes.get() > self.bytes_max {
            return Err(Error::TooLarge(format!("the query needs more than {} MiB", self.bytes_max >> 20)));
        }
        Ok(())
    }

    fn release(&self, bytes: usize) {
        self.bytes.set(self.bytes.get().saturating_sub(bytes));
    }

    /// Accounts for work, and fails if the query has been canceled.
    fn work(&self, units: usize) -> Result<(), Error> {
        let work = self.work.get().saturating_add(units).saturating_add(1);
        self.work.set(if work < WORK_PER_CHECK { work } else { 0 });
        if work < WORK_PER_CHECK { Ok(()) } else { self.source.check_canceled() }
    }

    fn warn(&self, message: &str) {
        let warnings = &mut self.notes.borrow_mut().warnings;
        warnings.extend((warnings.len() < NOTES_MAX).then(|| format!("PromQL warning: {message}")));
    }

    fn inform(&self, message: &str) {
        let infos = &mut self.notes.borrow_mut().infos;
        infos.extend((infos.len() < NOTES_MAX).then(|| format!("PromQL info: {message}")));
    }

    fn check_quantiles(&self, levels: &[f64]) {
        if let Some(level) = levels.iter().find(|level| !(0.0..=1.0).contains(*level)) {
            self.warn(&format!("the quantile {level} is not between 0 and 1"));
        }
    }
}
