//! OTLP metrics as Prometheus series. A histogram's minimum and maximum and a cumulative point's start time
//! have no place there, and are not read.

use super::naming;
use super::values::{self, SPAN_ID_BYTES, TRACE_ID_BYTES};
use crate::decode::builder::Builder;
use crate::decode::field::Field;
use crate::decode::names::{self, Spelling};
use crate::decode::protobuf::Packing;
use crate::decode::{Fault, Result};
use crate::{
    Bucket, Exemplar, Histogram, Labels, MetricType, Original, Reason, STALE_NAN_BITS, Sample, Series,
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Gauge,
    Sum,
    Histogram,
    Exponential,
    Summary,
}

impl Kind {
    /// The numbers of these fields in a data point.
    fn attributes_and_flags(self) -> (u64, u64) {
        match self {
            Self::Gauge | Self::Sum | Self::Summary => (7, 8),
            Self::Histogram => (9, 10),
            Self::Exponential => (1, 10),
        }
    }
}

/// What the series of one data point share.
struct Point<'a> {
    message: Field<'a>,
    name: &'a str,
    labels: Labels,
    label_types: Labels,
    time_ms: i64,
    is_delta: bool,
    interval_ns: [i64; 2],
    original: Original,
    /// Flagged as having no recorded value, which ends its series.
    is_stale: bool,
}

/// Decodes the scopes of one resource.
pub(super) fn decode(builder: &mut Builder<'_>, resource: &Labels, scopes: Field<'_>) -> Result<()> {
    let identity = naming::identity(resource);
    let spelling = Spelling::default().with_all(naming::identifying(resource));
    scopes.each(|entry| {
        let [scope, metrics] = entry.fields([(1, "scope"), (2, "metrics")])?;
        let [name, version, attributes] = scope.fields([(1, "name"), (2, "version"), (3, "attributes")])?;
        let mut pairs = values::pairs(builder, attributes)?;
        pairs.extend([("name".into(), name.text()?), ("version".into(), version.text()?)]);
        let spelling = spelling.with_all(&pairs);
        for (name, _) in &mut pairs {
            *name = format!("otel_scope_{}", names::escape(name)).into();
        }
        pairs.extend(identity.iter().map(|(name, value)| (name.into(), value.into())));
        let shared = builder.attributes(pairs)?;
        metrics.each(|message| metric(builder, message, &shared, spelling))
    })?;
    target_info(builder, resource, &identity)
}

/// Adds the series that has all attributes of the resource.
fn target_info(builder: &mut Builder<'_>, resource: &Labels, identity: &Labels) -> Result<()> {
    let times = builder.series().iter().flat_map(|series| {
        series.samples.iter().map(|sample| sample.time_ms).chain(series.histograms.iter().map(|h| h.time_ms))
    });
    let Some(time_ms) = times.max().filter(|_| !resource.is_empty()) else { return Ok(()) };
    // A Java command line can exceed the limit.
    let limit = builder.limits.label_bytes_max;
    let all = names::escape_all(
        resource.iter().map(|(name, value)| (name, &value[..value.floor_char_boundary(limit)])),
    );
    builder.item(1, |builder| {
        builder.add_sample(
            "target_info",
            all.iter().chain(identity.iter()),
            Sample { time_ms, value: 1.0 },
        )?;
        Ok(())
    })
}

fn metric(builder: &mut Builder<'_>, metric: Field<'_>, shared: &Labels, spelling: Spelling) -> Result<()> {
    let [name, help, unit, data @ ..] = metric.fields([
        (1, "name"),
        (2, "description"),
        (3, "unit"),
        (5, "gauge"),
        (7, "sum"),
        (9, "histogram"),
        (10, "exponentialHistogram"),
        (11, "summary"),
    ])?;
    let kinds = [Kind::Gauge, Kind::Sum, Kind::Histogram, Kind::Exponential, Kind::Summary];
    let Some((data, kind)) = data.into_iter().zip(kinds).find(|(data, _)| data.is_present()) else {
        let problem = format!("{} has no data of a known type", name.text()?);
        return builder.item(1, |_| Err(Fault::item(Reason::Unsupported, "metrics", problem)));
    };
    let [points, temporality, is_monotonic] =
        data.fields([(1, "dataPoints"), (2, "aggregationTemporality"), (3, "isMonotonic")])?;
    let temporality = temporality.variant(&["UNSPECIFIED", "DELTA", "CUMULATIVE"])?;
    let is_delta = temporality == 1;
    let (name, unit) = (name.text()?, unit.text()?);
    if name.len().max(unit.len()) > builder.limits.label_bytes_max {
        return builder.item(points.count()?, |_| Err(Fault::item(Reason::LabelTooLong, "name", &name)));
    }
    let (metric_type, suffix) = type_and_suffix(kind, &unit, is_monotonic)?;
    let spelling = spelling.with([&name, &unit]);
    let name = naming::metric(&name, &unit, suffix);
    builder.add_metadata(&name, metric_type, &help.text()?, &unit)?;
    let (attributes, flags) = kind.attributes_and_flags();
    points.each(|message| {
        builder.item(1, |builder| {
            if name.is_empty() {
                return Err(Fault::invalid("name", "the metric has no name"));
            }
            let [attributes, start, time, flags] = message.fields([
                (attributes, "attributes"),
                (2, "startTimeUnixNano"),
                (3, "timeUnixNano"),
                (flags, "flags"),
            ])?;
            let (own, types) = values::typed_pairs(builder, attributes, None)?;
            let label_types = types.iter().map(|(name, kind)| (names::escape(name), kind)).collect();
            // An empty value is as good as none if both points go into one sum.
            let spelling = spelling.with_all(own.iter().filter(|(_, value)| !is_delta || !value.is_empty()));
            let own = names::escape_all(own.iter().map(|(name, value)| (&**name, &**value)));
            let own = names::export_conflicts(own, shared);
            let labels = builder.labels(&name, shared.iter().chain(own.iter()))?;
            let time_ns = if time.int()? == 0 { builder.now_ns } else { time.int()? };
            let (time_ms, original) = (time_ns / 1_000_000, spelling.at(time_ns));
            let interval_ns = if temporality == 0 { [0; 2] } else { [start.int()?, time.int()?] };
            let is_stale = flags.int()? & 1 != 0;
            let name = name.as_str();
            let point = Point {
                message,
                name,
                labels,
                label_types,
                time_ms,
                is_delta,
                interval_ns,
                original,
                is_stale,
            };
            match kind {
                Kind::Gauge | Kind::Sum => point.number(builder),
                Kind::Histogram => point.histogram(builder),
                Kind::Exponential => point.exponential(builder),
                Kind::Summary => point.summary(builder),
            }
        })
    })
}

fn type_and_suffix(kind: Kind, unit: &str, is_monotonic: Field<'_>) -> Result<(MetricType, &'static str)> {
    Ok(match kind {
        Kind::Gauge if unit == "1" => (MetricType::Gauge, "ratio"),
        Kind::Sum if is_monotonic.bool()? => (MetricType::Counter, "total"),
        Kind::Gauge | Kind::Sum => (MetricType::Gauge, ""),
        Kind::Histogram | Kind::Exponential => (MetricType::Histogram, ""),
        Kind::Summary => (MetricType::Summary, ""),
    })
}

impl Point<'_> {
    fn number(&self, builder: &mut Builder<'_>) -> Result<()> {
        let [double, list, int] = self.message.fields([(4, "asDouble"), (5, "exemplars"), (6, "asInt")])?;
        let value = match number(double, int)? {
            Some(value) => value,
            // JavaScript writes NaN and the infinities as `null`.
            None if self.is_stale || self.has_null("asDouble")? => f64::NAN,
            None => {
                return Err(Fault::invalid("dataPoints", format!("a point of {} has no value", self.name)));
            }
        };
        let exemplars = self.exemplars(builder, list)?;
        self.add(builder, "", None, value, exemplars)
    }

    fn histogram(&self, builder: &mut Builder<'_>) -> Result<()> {
        let [count, sum, counts, bounds, list] = self.message.fields([
            (4, "count"),
            (5, "sum"),
            (6, "bucketCounts"),
            (7, "explicitBounds"),
            (8, "exemplars"),
        ])?;
        let counts = builder.numbers(counts, Packing::Fixed64, Field::unsigned)?;
        let bounds = builder.numbers(bounds, Packing::Fixed64, Field::float)?;
        let has_counts = counts.len() == bounds.len() + 1;
        if !(has_counts || counts.is_empty() || self.is_stale) || !bounds.is_sorted_by(|a, b| a < b) {
            return Err(Fault::invalid(
                "explicitBounds",
                format!("unsorted or not one per bucket in {}", self.name),
            ));
        }
        let mut exemplars = self.exemplars(builder, list)?;
        exemplars.sort_by(|a, b| b.value.total_cmp(&a.value));
        if has_counts || self.is_stale && !bounds.is_empty() {
            let mut cumulative = 0.0;
            for (index, bound) in bounds.iter().enumerate().filter(|(_, bound)| **bound < f64::INFINITY) {
                cumulative += counts.get(index).unwrap_or(&0.0);
                let within =
                    std::iter::from_fn(|| exemplars.pop_if(|exemplar| exemplar.value <= *bound)).collect();
                self.add(builder, "_bucket", Some(("le", &names::bound(*bound))), cumulative, within)?;
            }
            let total = counts.iter().sum::<f64>().max(count.unsigned()?);
            self.add(builder, "_bucket", Some(("le", "+Inf")), total, std::mem::take(&mut exemplars))?;
        }
        self.add(builder, "_count", None, count.unsigned()?, exemplars)?;
        if sum.is_present() || self.is_stale {
            self.add(builder, "_sum", None, sum.float()?, Vec::new())?;
        }
        Ok(())
    }

    fn exponential(&self, builder: &mut Builder<'_>) -> Result<()> {
        let [count, sum, scale, zero_count, positive, negative, list, zero_threshold] =
            self.message.fields([
                (4, "count"),
                (5, "sum"),
                (6, "scale"),
                (7, "zeroCount"),
                (8, "positive"),
                (9, "negative"),
                (11, "exemplars"),
                (14, "zeroThreshold"),
            ])?;
        let scale = scale.sint()?;
        if scale < -4 {
            return Err(Fault::item(Reason::Unsupported, "scale", format!("{scale} in {}", self.name)));
        }
        // Prometheus has no finer schema than 8. Each step down merges pairs of buckets.
        let schema = scale.min(8);
        let histogram = Histogram {
            time_ms: self.time_ms,
            count: count.unsigned()?,
            sum: self.or_stale(if sum.is_present() { sum.float()? } else { f64::NAN }),
            schema: schema as i32,
            zero_threshold: zero_threshold.float()?,
            zero_count: zero_count.unsigned()?,
            positive: buckets(builder, positive, scale - schema)?,
            negative: buckets(builder, negative, scale - schema)?,
            custom_bounds: Vec::new(),
            is_gauge: false,
        };
        let mut series = builder.new_series(self.name, self.labels.iter())?;
        self.complete(&mut series, self.exemplars(builder, list)?);
        builder.charge(self.label_types.bytes())?;
        builder.push(&mut series.histograms, histogram)?;
        builder.add_series(series)
    }

    fn summary(&self, builder: &mut Builder<'_>) -> Result<()> {
        let [count, sum, quantiles] =
            self.message.fields([(4, "count"), (5, "sum"), (6, "quantileValues")])?;
        quantiles.each(|entry| {
            let [quantile, value] = entry.fields([(1, "quantile"), (2, "value")])?;
            let quantile = names::bound(quantile.float()?);
            self.add(builder, "", Some(("quantile", &quantile)), value.float()?, Vec::new())
        })?;
        self.add(builder, "_count", None, count.unsigned()?, Vec::new())?;
        self.add(builder, "_sum", None, sum.float()?, Vec::new())
    }

    fn add(
        &self,
        builder: &mut Builder<'_>,
        suffix: &str,
        label: Option<(&str, &str)>,
        value: f64,
        exemplars: Vec<Exemplar>,
    ) -> Result<()> {
        let sample = Sample { time_ms: self.time_ms, value: self.or_stale(value) };
        let series =
            builder.add_sample(&[self.name, suffix].concat(), self.labels.iter().chain(label), sample)?;
        self.complete(series, exemplars);
        builder.charge(self.label_types.bytes())
    }

    fn complete(&self, series: &mut Series, exemplars: Vec<Exemplar>) {
        (series.interval_ns, series.original) = (self.interval_ns, Some(self.original));
        (series.is_delta, series.exemplars) = (self.is_delta, exemplars);
        series.label_types = self.label_types.clone();
    }

    fn or_stale(&self, value: f64) -> f64 {
        if self.is_stale { f64::from_bits(STALE_NAN_BITS) } else { value }
    }

    fn has_null(&self, key: &str) -> Result<bool> {
        let mut is_found = false;
        if self.message.source().is_some() {
            self.message.entries(|name, _| {
                is_found |= name == key;
                Ok(())
            })?;
        }
        Ok(is_found)
    }

    fn exemplars(&self, builder: &mut Builder<'_>, list: Field<'_>) -> Result<Vec<Exemplar>> {
        let mut exemplars = Vec::new();
        list.each(|exemplar| {
            let [time, double, span_id, trace_id, int, attributes] = exemplar.fields([
                (2, "timeUnixNano"),
                (3, "asDouble"),
                (4, "spanId"),
                (5, "traceId"),
                (6, "asInt"),
                (7, "filteredAttributes"),
            ])?;
            let mut pairs = values::pairs(builder, attributes)?;
            for (name, field, length) in
                [("trace_id", trace_id, TRACE_ID_BYTES), ("span_id", span_id, SPAN_ID_BYTES)]
            {
                let id = values::id(field, length).ok().filter(|id| !id.is_empty());
                pairs.extend(id.map(|id| (name.into(), id.into())));
            }
            let exemplar = Exemplar {
                time_ms: if time.int()? == 0 { self.time_ms } else { time.int()? / 1_000_000 },
                value: number(double, int)?.unwrap_or(f64::NAN),
                labels: builder.attributes(pairs)?,
            };
            builder.push(&mut exemplars, exemplar)
        })?;
        Ok(exemplars)
    }
}

fn number(double: Field<'_>, int: Field<'_>) -> Result<Option<f64>> {
    if int.is_present() {
        Ok(Some(int.int()? as f64))
    } else {
        double.is_present().then(|| double.float()).transpose()
    }
}

fn buckets(builder: &mut Builder<'_>, message: Field<'_>, merge_steps: i64) -> Result<Vec<Bucket>> {
    let [offset, counts] = message.fields([(1, "offset"), (2, "bucketCounts")])?;
    let (mut position, mut buckets) = (offset.sint()?, Vec::<Bucket>::new());
    counts.each_number(Packing::Varint, |count| {
        // OTLP numbers a bucket by its lower bound, and Prometheus by its upper bound.
        let index = i32::try_from((position >> merge_steps.min(63)).saturating_add(1))
            .map_err(|_| Fault::invalid("offset", "out of range"))?;
        position = position.saturating_add(1);
        let count = count.unsigned()?;
        match buckets.last_mut() {
            Some(last) if last.index == index => last.count += count,
            _ if count > 0.0 => builder.push(&mut buckets, Bucket { index, count })?,
            _ => {}
        }
        Ok(())
    })?;
    Ok(buckets)
}
