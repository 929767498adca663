//! Prometheus remote write. Version 2.0 differs from 1.0 in field numbers, and in a table of strings that
//! labels and metadata refer to. Start timestamps are not read.

use std::borrow::Cow;

use crate::decode::builder::{Builder, Pairs};
use crate::decode::field::Field;
use crate::decode::protobuf::Packing;
use crate::decode::{Fault, Result};
use crate::{Bucket, Exemplar, Histogram, MetricType, Reason, Sample};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    One,
    Two,
}

/// The schema of histograms with explicit bounds.
const CUSTOM_SCHEMA: i64 = -53;

impl Version {
    pub(crate) fn of(content_type: &str) -> Option<Self> {
        let mut parameters = content_type.split(';').filter_map(|parameter| parameter.split_once('='));
        let message = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("proto"));
        match message.map(|(_, value)| value.trim().trim_matches('"')) {
            None | Some("prometheus.WriteRequest") => Some(Self::One),
            Some("io.prometheus.write.v2.Request") => Some(Self::Two),
            Some(_) => None,
        }
    }
}

pub(crate) fn decode(builder: &mut Builder<'_>, body: Field<'_>, version: Version) -> Result<()> {
    let [series_one, metadata, symbols, series_two] =
        body.fields([(1, "timeseries"), (3, "metadata"), (4, "symbols"), (5, "timeseries")])?;
    // Read as the other version, a request would look empty.
    let foreign = if version == Version::One { series_two } else { series_one.or(metadata) };
    if foreign.is_present() {
        return Err(body.malformed("the remote write version differs from that of the content type"));
    }
    let mut reader = Reader { version, symbols: Vec::new() };
    symbols.each(|symbol| {
        let text = symbol.text()?;
        builder.charge(text.len())?;
        builder.push(&mut reader.symbols, text)
    })?;
    series_one.or(series_two).each(|series| reader.series(builder, series))?;
    metadata.each(|entry| {
        let [kind, name, help, unit] =
            entry.fields([(1, "type"), (2, "metric_family_name"), (4, "help"), (5, "unit")])?;
        builder.add_metadata(&name.text()?, metric_type(kind.int()?), &help.text()?, &unit.text()?)
    })
}

struct Reader<'a> {
    version: Version,
    symbols: Vec<Cow<'a, str>>,
}

impl Reader<'_> {
    fn series(&self, builder: &mut Builder<'_>, series: Field<'_>) -> Result<()> {
        let (exemplars, histograms) = if self.version == Version::One { (3, 4) } else { (4, 3) };
        let [labels, samples, exemplars, histograms, metadata] = series.fields([
            (1, "labels"),
            (2, "samples"),
            (exemplars, "exemplars"),
            (histograms, "histograms"),
            (5, "metadata"),
        ])?;
        builder.item(samples.count()? + exemplars.count()? + histograms.count()?, |builder| {
            let pairs = self.labels(builder, labels)?;
            let pairs = pairs.iter().map(|(name, value)| (&**name, &**value));
            let name = pairs.clone().find(|(name, _)| *name == "__name__").map_or("", |(_, value)| value);
            let mut series =
                builder.new_series(name, pairs.clone().filter(|(name, _)| *name != "__name__"))?;
            if pairs.filter(|(_, value)| !value.is_empty()).count() > series.labels.len() + 1 {
                return Err(Fault::invalid("labels", format!("a name occurs twice on {name}")));
            }
            if self.version == Version::Two && metadata.is_present() {
                let [kind, help, unit] = metadata.fields([(1, "type"), (3, "help_ref"), (4, "unit_ref")])?;
                builder.add_metadata(
                    name,
                    metric_type(kind.int()?),
                    self.symbol(help)?,
                    self.symbol(unit)?,
                )?;
            }
            samples.each(|sample| {
                let [value, time] = sample.fields([(1, "value"), (2, "timestamp")])?;
                builder.push(&mut series.samples, Sample { time_ms: time.int()?, value: value.float()? })
            })?;
            exemplars.each(|exemplar| {
                builder.item(1, |builder| {
                    let [labels, value, time] =
                        exemplar.fields([(1, "labels"), (2, "value"), (3, "timestamp")])?;
                    let pairs = self.labels(builder, labels)?;
                    let labels = builder.attributes(pairs)?;
                    let exemplar = Exemplar { time_ms: time.int()?, value: value.float()?, labels };
                    builder.push(&mut series.exemplars, exemplar)
                })
            })?;
            histograms.each(|field| {
                builder.item(1, |builder| {
                    let histogram = histogram(builder, field)?;
                    builder.push(&mut series.histograms, histogram)
                })
            })?;
            if series.samples.is_empty() && series.histograms.is_empty() && series.exemplars.is_empty() {
                return Ok(());
            }
            builder.add_series(series)
        })
    }

    fn labels<'p>(&'p self, builder: &mut Builder<'_>, labels: Field<'p>) -> Result<Pairs<'p>> {
        if self.version == Version::One {
            return builder.pairs(labels, "name");
        }
        let (mut pairs, mut name) = (Vec::new(), None);
        labels.each_number(Packing::Varint, |reference| {
            let symbol = self.symbol(reference)?;
            match name.take() {
                Some(name) => builder.pair(&mut pairs, name, symbol)?,
                None => name = Some(symbol),
            }
            Ok(())
        })?;
        if name.is_some() { Err(Fault::invalid("labels_refs", "the length is odd")) } else { Ok(pairs) }
    }

    fn symbol(&self, reference: Field<'_>) -> Result<&str> {
        let index = reference.int()?;
        let symbol = usize::try_from(index).ok().and_then(|index| self.symbols.get(index));
        symbol
            .map(|symbol| &**symbol)
            .ok_or_else(|| Fault::invalid(reference.name(), format!("no symbol {index}")))
    }
}

fn metric_type(number: i64) -> MetricType {
    match number {
        1 => MetricType::Counter,
        2 => MetricType::Gauge,
        3 => MetricType::Histogram,
        4 => MetricType::GaugeHistogram,
        5 => MetricType::Summary,
        6 => MetricType::Info,
        7 => MetricType::StateSet,
        _ => MetricType::Unknown,
    }
}

fn histogram(builder: &mut Builder<'_>, message: Field<'_>) -> Result<Histogram> {
    let [count_int, count_float, sum, schema, zero_threshold, zero_int, zero_float, hint, time, custom] =
        message.fields([
            (1, "count_int"),
            (2, "count_float"),
            (3, "sum"),
            (4, "schema"),
            (5, "zero_threshold"),
            (6, "zero_count_int"),
            (7, "zero_count_float"),
            (14, "reset_hint"),
            (15, "timestamp"),
            (16, "custom_values"),
        ])?;
    let schema = schema.sint()?;
    if !matches!(schema, -4..=8 | CUSTOM_SCHEMA) {
        return Err(Fault::item(Reason::Unsupported, "histograms.schema", schema.to_string()));
    }
    let negative =
        message.fields([(8, "negative_spans"), (9, "negative_deltas"), (10, "negative_counts")])?;
    let positive =
        message.fields([(11, "positive_spans"), (12, "positive_deltas"), (13, "positive_counts")])?;
    let histogram = Histogram {
        time_ms: time.int()?,
        count: count_int.unsigned()? + count_float.float()?,
        sum: sum.float()?,
        schema: schema as i32,
        zero_threshold: zero_threshold.float()?,
        zero_count: zero_int.unsigned()? + zero_float.float()?,
        positive: buckets(builder, positive)?,
        negative: buckets(builder, negative)?,
        custom_bounds: builder.numbers(custom, Packing::Fixed64, Field::float)?,
        is_gauge: hint.int()? == 3,
    };
    let has_bound =
        |bucket: &Bucket| usize::try_from(bucket.index).is_ok_and(|i| i <= histogram.custom_bounds.len());
    if schema == CUSTOM_SCHEMA && !(histogram.negative.is_empty() && histogram.positive.iter().all(has_bound))
    {
        return Err(Fault::invalid("histograms.custom_values", "a bucket has no bound"));
    }
    Ok(histogram)
}

/// Expands runs of consecutive buckets, whose counts are either absolute or relative to the previous bucket.
fn buckets(builder: &mut Builder<'_>, [spans, deltas, counts]: [Field<'_>; 3]) -> Result<Vec<Bucket>> {
    let mut counts = builder.numbers(counts, Packing::Fixed64, Field::float)?;
    let mut running = 0_i64;
    deltas.each_number(Packing::Varint, |delta| {
        let sum = running.checked_add(delta.sint()?).filter(|sum| *sum >= 0);
        running = sum.ok_or_else(|| Fault::invalid(deltas.name(), "a count is negative"))?;
        builder.push(&mut counts, running as f64)
    })?;
    let mismatch = || Fault::invalid(spans.name(), "the spans do not match the bucket counts");
    let (mut counts, mut buckets, mut next) = (counts.into_iter(), Vec::new(), None);
    spans.each(|span| {
        let [offset, length] = span.fields([(1, "offset"), (2, "length")])?;
        let (offset, length) = (offset.sint()?, length.int()?);
        if length < 0 || offset < 0 && next.is_some() {
            return Err(mismatch());
        }
        let start = offset.saturating_add(next.unwrap_or(0));
        let end = *next.insert(start.saturating_add(length));
        for index in start..end {
            let index = i32::try_from(index).map_err(|_| mismatch())?;
            let count = counts.next().ok_or_else(mismatch)?;
            if count != 0.0 {
                builder.push(&mut buckets, Bucket { index, count })?;
            }
        }
        Ok(())
    })?;
    if counts.next().is_some() { Err(mismatch()) } else { Ok(buckets) }
}
