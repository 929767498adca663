//! Prometheus' native histograms, which include OTLP's exponential ones, and their format in `samples`.
//!
//! The text is `schema;count;sum;zero threshold;zero count;positive;negative;custom bounds;gauge`. Lists are
//! separated by spaces, and a bucket is `index:count`.

use std::fmt;

/// The schema of histograms with explicit bounds.
pub const CUSTOM_SCHEMA: i32 = -53;
const SCHEMA_MIN: i32 = -4;
/// The schema with the narrowest buckets, whose bounds are 0.3% apart.
pub const SCHEMA_MAX: i32 = 8;

/// An index, and the observations in that bucket alone.
pub type Bucket = (i32, f64);

#[derive(Debug, Clone, Default, PartialEq)]
pub struct NativeHistogram {
    /// From -4 to 8, or [`CUSTOM_SCHEMA`].
    pub schema: i32,
    pub count: f64,
    pub sum: f64,
    pub zero_threshold: f64,
    pub zero_count: f64,
    /// By ascending index, without empty buckets.
    pub positive: Vec<Bucket>,
    pub negative: Vec<Bucket>,
    /// Ascending upper bounds. The last bucket has none.
    pub custom_bounds: Vec<f64>,
    /// Whether counts can go down without a reset.
    pub is_gauge: bool,
}

impl NativeHistogram {
    /// The inverse of `to_string`.
    pub fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.split(';').collect();
        let [schema, count, sum, zero_threshold, zero_count, positive, negative, bounds, gauge] = fields[..]
        else {
            return None;
        };
        let bucket = |text: &str| {
            let (index, count) = text.split_once(':')?;
            Some((index.parse().ok()?, count.parse().ok()?))
        };
        let buckets = |list: &str| list.split_whitespace().map(bucket).collect::<Option<Vec<Bucket>>>();
        Some(Self {
            schema: schema
                .parse()
                .ok()
                .filter(|it| matches!(*it, SCHEMA_MIN..=SCHEMA_MAX | CUSTOM_SCHEMA))?,
            count: count.parse().ok()?,
            sum: sum.parse().ok()?,
            zero_threshold: zero_threshold.parse().ok()?,
            zero_count: zero_count.parse().ok()?,
            positive: buckets(positive)?,
            negative: buckets(negative)?,
            custom_bounds: bounds.split_whitespace().map(|it| it.parse().ok()).collect::<Option<_>>()?,
            is_gauge: !gauge.is_empty(),
        })
    }

    pub fn is_custom(&self) -> bool {
        self.schema == CUSTOM_SCHEMA
    }

    /// The lower and upper bound of a positive bucket.
    pub fn bounds(&self, index: i32) -> (f64, f64) {
        let upper = |index: i64| match usize::try_from(index) {
            _ if !self.is_custom() => (index as f64 * f64::from(-self.schema).exp2()).exp2(),
            Ok(at) => self.custom_bounds.get(at).copied().unwrap_or(f64::INFINITY),
            Err(_) => f64::NEG_INFINITY,
        };
        (upper(i64::from(index) - 1), upper(index.into()))
    }

    /// The number of buckets and bounds.
    pub fn size(&self) -> usize {
        self.positive.len() + self.negative.len() + self.custom_bounds.len()
    }

    /// Lowers the resolution until [`Self::size`] is at most `size_max`, and returns whether it could.
    pub fn shrink_to(&mut self, size_max: usize) -> bool {
        while self.size() > size_max && self.schema > SCHEMA_MIN {
            self.lower_schema(self.schema - 1);
        }
        self.size() <= size_max
    }

    /// Replaces the sum and every count.
    pub fn map(&mut self, apply: impl Fn(f64) -> f64) {
        for buckets in [&mut self.positive, &mut self.negative] {
            buckets.retain_mut(|(_, count)| {
                *count = apply(*count);
                *count != 0.0
            });
        }
        [self.count, self.sum, self.zero_count] = [self.count, self.sum, self.zero_count].map(apply);
    }

    /// Adds `factor` times `other`, at the resolution that both have. Returns `None` if only one has custom
    /// bounds.
    pub fn plus(&self, other: &Self, factor: f64) -> Option<Self> {
        if self.is_custom() != other.is_custom() {
            return None;
        }
        let (mut sum, mut other) = (self.clone(), other.clone());
        sum.align(&mut other);
        sum.count += factor * other.count;
        sum.sum += factor * other.sum;
        sum.zero_count += factor * other.zero_count;
        sum.is_gauge |= other.is_gauge;
        for (own, more) in [(&mut sum.positive, other.positive), (&mut sum.negative, other.negative)] {
            own.extend(more.into_iter().map(|(index, count)| (index, factor * count)));
            own.sort_by_key(|(index, _)| *index);
            renumber(own, |index| index);
        }
        Some(sum)
    }

    /// Gives both the same bucket bounds.
    fn align(&mut self, other: &mut Self) {
        if self.is_custom() {
            let is_shared =
                |bound: &f64| other.custom_bounds.binary_search_by(|it| it.total_cmp(bound)).is_ok();
            let shared: Vec<f64> = self.custom_bounds.iter().copied().filter(is_shared).collect();
            return [self, other].into_iter().for_each(|it| it.keep_bounds(&shared));
        }
        // Each round ends at the upper bound of another bucket, so there are no more rounds than buckets.
        while let Some(order) = self.zero_threshold.partial_cmp(&other.zero_threshold)
            && order.is_ne()
        {
            let threshold = self.zero_threshold.max(other.zero_threshold);
            if order.is_lt() { &mut *self } else { &mut *other }.widen_zero(threshold);
        }
        let schema = self.schema.min(other.schema);
        [self, other].into_iter().for_each(|it| it.lower_schema(schema));
    }

    fn keep_bounds(&mut self, bounds: &[f64]) {
        let mut buckets = std::mem::take(&mut self.positive);
        renumber(&mut buckets, |index| bounds.partition_point(|it| *it < self.bounds(index).1) as i32);
        (self.positive, self.custom_bounds) = (buckets, bounds.to_vec());
    }

    /// Moves the buckets that start below `threshold` into the zero bucket, which then ends where they did.
    fn widen_zero(&mut self, mut threshold: f64) {
        let first = threshold;
        let within = |buckets: &[Bucket]| buckets.partition_point(|(index, _)| self.bounds(*index).0 < first);
        let (positive, negative) = (within(&self.positive), within(&self.negative));
        let moved: Vec<Bucket> =
            self.positive.drain(..positive).chain(self.negative.drain(..negative)).collect();
        for (index, count) in moved {
            self.zero_count += count;
            threshold = threshold.max(self.bounds(index).1);
        }
        self.zero_threshold = threshold;
    }

    /// Each step down merges pairs of buckets.
    fn lower_schema(&mut self, schema: i32) {
        let steps = std::mem::replace(&mut self.schema, schema) - schema;
        for buckets in [&mut self.positive, &mut self.negative] {
            renumber(buckets, |index| (((i64::from(index) - 1) >> steps) + 1) as i32);
        }
    }
}

impl fmt::Display for NativeHistogram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            schema,
            count,
            sum,
            zero_threshold,
            zero_count,
            positive,
            negative,
            custom_bounds,
            is_gauge,
        } = self;
        // `Debug` writes very large and very small numbers with an exponent.
        write!(f, "{schema};{count:?};{sum:?};{zero_threshold:?};{zero_count:?};")?;
        let space = |at| if at == 0 { "" } else { " " };
        for buckets in [positive, negative] {
            for (at, (index, count)) in buckets.iter().enumerate() {
                write!(f, "{}{index}:{count:?}", space(at))?;
            }
            f.write_str(";")?;
        }
        for (at, bound) in custom_bounds.iter().enumerate() {
            write!(f, "{}{bound:?}", space(at))?;
        }
        f.write_str(if *is_gauge { ";gauge" } else { ";" })
    }
}

/// Changes the indexes without changing their order, merges equal ones, and removes empty buckets.
fn renumber(buckets: &mut Vec<Bucket>, new_index: impl Fn(i32) -> i32) {
    buckets.iter_mut().for_each(|(index, _)| *index = new_index(*index));
    buckets.dedup_by(|later, kept| {
        kept.1 += if later.0 == kept.0 { later.1 } else { 0.0 };
        later.0 == kept.0
    });
    buckets.retain(|(_, count)| *count != 0.0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_have_the_resolution_of_both_histograms() {
        for (left, right, expected) in [
            ("0;3;5;0;0;1:1 2:2;;;", "1;3;4;0;0;2:1 3:1;0:1;;", "0;6.0;9.0;0.0;0.0;1:2.0 2:3.0;0:1.0;;"),
            // The wider zero bucket ends inside a bucket of the other histogram.
            ("0;2;1;1.5;1;3:1;;;", "0;2;1;0;0;1:1 2:1;;;", "0;4.0;2.0;2.0;2.0;2:1.0 3:1.0;;;"),
            ("-53;2;1;0;0;0:1 2:1;;1 2;", "-53;1;1;0;0;1:1;;2 5;", "-53;3.0;2.0;0.0;0.0;0:1.0 1:2.0;;2.0;"),
            ("-53;1;1;0;0;0:1;;1;", "0;1;1;0;0;0:1;;;", ""),
        ] {
            let [left, right] = [left, right].map(|text| NativeHistogram::parse(text).unwrap());
            for sum in [left.plus(&right, 1.0), right.plus(&left, 1.0)] {
                assert_eq!(sum.as_ref().map(ToString::to_string).unwrap_or_default(), expected);
                assert_eq!(sum, NativeHistogram::parse(expected));
            }
        }
    }
}
