//! The names and signatures of functions and aggregation operators.

use std::ops::RangeInclusive;

use jiff::civil::DateTime;

use super::{
    Aggregator,
    Kind::{self, Matrix, Scalar, Text, Vector},
};

#[derive(Debug, Clone, Copy)]
pub(crate) enum Function {
    /// A function of each value.
    Map(fn(f64) -> f64),
    /// A part of each value as a UTC date.
    Date(fn(DateTime) -> i16),
    Window(Window),
    Absent,
    AbsentOverTime,
    Clamp,
    ClampMax,
    ClampMin,
    HistogramFraction,
    HistogramQuantile,
    LabelJoin,
    LabelReplace,
    /// A function that ignores everything but native histograms.
    NativeHistogram(Statistic),
    Pi,
    Round,
    Scalar,
    Sort {
        is_descending: bool,
    },
    Time,
    Timestamp,
    Vector,
}

/// A function of one native histogram.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Statistic {
    Avg,
    Count,
    Stddev,
    Stdvar,
    Sum,
}

/// A function of the samples in a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Window {
    Reduce(Reducer),
    Changes,
    Delta,
    Deriv,
    First,
    Idelta,
    Increase,
    Irate,
    Last,
    PredictLinear,
    Rate,
    Resets,
}

/// A function of values, either across series or over time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reducer {
    Avg,
    Count,
    Max,
    Min,
    One,
    Quantile,
    Stddev,
    Stdvar,
    Sum,
}

pub(super) struct Signature {
    pub(super) parameters: &'static [Kind],
    /// The allowed numbers of arguments.
    pub(super) count: RangeInclusive<usize>,
    pub(super) result: Kind,
}

pub(super) fn find(name: &str) -> Option<Function> {
    let others = || {
        Some(match name {
            "absent" => Function::Absent,
            "absent_over_time" => Function::AbsentOverTime,
            "clamp" => Function::Clamp,
            "clamp_max" => Function::ClampMax,
            "clamp_min" => Function::ClampMin,
            "histogram_avg" => Function::NativeHistogram(Statistic::Avg),
            "histogram_count" => Function::NativeHistogram(Statistic::Count),
            "histogram_stddev" => Function::NativeHistogram(Statistic::Stddev),
            "histogram_stdvar" => Function::NativeHistogram(Statistic::Stdvar),
            "histogram_sum" => Function::NativeHistogram(Statistic::Sum),
            "histogram_fraction" => Function::HistogramFraction,
            "histogram_quantile" => Function::HistogramQuantile,
            "label_join" => Function::LabelJoin,
            "label_replace" => Function::LabelReplace,
            "pi" => Function::Pi,
            "round" => Function::Round,
            "scalar" => Function::Scalar,
            "sort" => Function::Sort { is_descending: false },
            "sort_desc" => Function::Sort { is_descending: true },
            "time" => Function::Time,
            "timestamp" => Function::Timestamp,
            "vector" => Function::Vector,
            _ => return None,
        })
    };
    (map(name).map(Function::Map))
        .or_else(|| date(name).map(Function::Date))
        .or_else(|| window(name).map(Function::Window))
        .or_else(others)
}

/// An aggregation operator and the type of its parameter. Unlike functions, operators ignore case.
pub(super) fn aggregator(name: &str) -> Option<(Aggregator, Option<Kind>)> {
    Some(match name.to_ascii_lowercase().as_str() {
        "bottomk" => (Aggregator::Top { is_descending: false }, Some(Scalar)),
        "count_values" => (Aggregator::CountValues, Some(Text)),
        "group" => (Aggregator::Reduce(Reducer::One), None),
        "quantile" => (Aggregator::Reduce(Reducer::Quantile), Some(Scalar)),
        "topk" => (Aggregator::Top { is_descending: true }, Some(Scalar)),
        name => (Aggregator::Reduce(reducer(name)?), None),
    })
}

impl Function {
    pub(super) fn signature(self) -> Signature {
        let parameters: &[Kind] = match self {
            Self::Pi | Self::Time => &[],
            Self::Window(Window::Reduce(Reducer::Quantile)) => &[Scalar, Matrix],
            Self::Window(Window::PredictLinear) => &[Matrix, Scalar],
            Self::Window(_) | Self::AbsentOverTime => &[Matrix],
            Self::Clamp => &[Vector, Scalar, Scalar],
            Self::ClampMax | Self::ClampMin | Self::Round => &[Vector, Scalar],
            Self::HistogramFraction => &[Scalar, Scalar, Vector],
            Self::HistogramQuantile => &[Scalar, Vector],
            Self::LabelJoin | Self::LabelReplace => &[Vector, Text, Text, Text, Text],
            Self::Vector => &[Scalar],
            Self::Map(_) | Self::Date(_) | Self::Absent | Self::NativeHistogram(_) => &[Vector],
            Self::Scalar | Self::Sort { .. } | Self::Timestamp => &[Vector],
        };
        let count = match self {
            Self::Date(_) => 0..=1,
            Self::Round => 1..=2,
            Self::LabelJoin => 3..=usize::MAX,
            _ => parameters.len()..=parameters.len(),
        };
        let result = if matches!(self, Self::Pi | Self::Scalar | Self::Time) { Scalar } else { Vector };
        Signature { parameters, count, result }
    }
}

fn map(name: &str) -> Option<fn(f64) -> f64> {
    Some(match name {
        "abs" => f64::abs,
        "acos" => f64::acos,
        "acosh" => f64::acosh,
        "asin" => f64::asin,
        "asinh" => f64::asinh,
        "atan" => f64::atan,
        "atanh" => f64::atanh,
        "ceil" => f64::ceil,
        "cos" => f64::cos,
        "cosh" => f64::cosh,
        "deg" => f64::to_degrees,
        "exp" => f64::exp,
        "floor" => f64::floor,
        "ln" => f64::ln,
        "log10" => f64::log10,
        "log2" => f64::log2,
        "rad" => f64::to_radians,
        "sgn" => |value| if value == 0.0 { value } else { value.signum() },
        "sin" => f64::sin,
        "sinh" => f64::sinh,
        "sqrt" => f64::sqrt,
        "tan" => f64::tan,
        "tanh" => f64::tanh,
        _ => return None,
    })
}

fn date(name: &str) -> Option<fn(DateTime) -> i16> {
    Some(match name {
        "day_of_month" => |time| time.day().into(),
        "day_of_week" => |time| time.weekday().to_sunday_zero_offset().into(),
        "day_of_year" => DateTime::day_of_year,
        "days_in_month" => |time| time.days_in_month().into(),
        "hour" => |time| time.hour().into(),
        "minute" => |time| time.minute().into(),
        "month" => |time| time.month().into(),
        "year" => DateTime::year,
        _ => return None,
    })
}

fn window(name: &str) -> Option<Window> {
    Some(match name {
        "changes" => Window::Changes,
        "delta" => Window::Delta,
        "deriv" => Window::Deriv,
        "first_over_time" => Window::First,
        "idelta" => Window::Idelta,
        "increase" => Window::Increase,
        "irate" => Window::Irate,
        "last_over_time" => Window::Last,
        "predict_linear" => Window::PredictLinear,
        "present_over_time" => Window::Reduce(Reducer::One),
        "quantile_over_time" => Window::Reduce(Reducer::Quantile),
        "rate" => Window::Rate,
        "resets" => Window::Resets,
        _ => Window::Reduce(reducer(name.strip_suffix("_over_time")?)?),
    })
}

fn reducer(name: &str) -> Option<Reducer> {
    Some(match name {
        "avg" => Reducer::Avg,
        "count" => Reducer::Count,
        "max" => Reducer::Max,
        "min" => Reducer::Min,
        "stddev" => Reducer::Stddev,
        "stdvar" => Reducer::Stdvar,
        "sum" => Reducer::Sum,
        _ => return None,
    })
}
