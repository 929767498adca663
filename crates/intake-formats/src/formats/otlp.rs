//! OTLP, as protobuf or JSON. This file walks resources and scopes and decodes logs.

mod metrics;
mod naming;
mod spans;
mod values;

use crate::decode::builder::Builder;
use crate::decode::field::Field;
use crate::decode::{Result, names};
use crate::{LogRecord, ResourceDetails, Signal};
use values::{SPAN_ID_BYTES, TRACE_ID_BYTES, id, typed_pairs};

/// The keys of a request's three levels.
const LEVELS: [(Signal, [&str; 3]); 3] = [
    (Signal::Metrics, ["resourceMetrics", "scopeMetrics", "metrics"]),
    (Signal::Logs, ["resourceLogs", "scopeLogs", "logRecords"]),
    (Signal::Traces, ["resourceSpans", "scopeSpans", "spans"]),
];

pub(crate) fn decode(builder: &mut Builder<'_>, body: Field<'_>, signal: Signal) -> Result<()> {
    let (_, [resources, scopes, items]) =
        LEVELS.into_iter().find(|level| level.0 == signal).expect("all are listed");
    let resources = body.field(1, resources)?;
    // A request for another signal would look empty.
    if !resources.is_present() && body.keys(LEVELS.map(|level| level.1[0]))?.iter().any(Field::is_present) {
        return Err(resources.malformed("missing; the request has another signal than its path"));
    }
    resources.each(|entry| {
        if signal == Signal::Traces {
            return spans::decode(builder, entry);
        }
        let [resource, scopes] = entry.fields([(1, "resource"), (2, scopes)])?;
        let (resource, types) = typed_pairs(builder, resource.field(1, "attributes")?, None)?;
        let resource = builder.attributes(resource)?;
        builder.start_group(resource.clone())?;
        builder.describe_resource(ResourceDetails { types, ..ResourceDetails::default() });
        if signal == Signal::Metrics {
            return metrics::decode(builder, &resource, scopes);
        }
        scopes.each(|entry| {
            let [scope, items] = entry.fields([(1, "scope"), (2, items)])?;
            let scope = scope.field(1, "name")?.text()?;
            items.each(|item| builder.item(1, |builder| log(builder, item, &scope)))
        })
    })
}

fn log(builder: &mut Builder<'_>, record: Field<'_>, scope: &str) -> Result<()> {
    let [time, number, level, body, attributes, trace_id, span_id, observed_time, event] =
        record.fields([
            (1, "timeUnixNano"),
            (2, "severityNumber"),
            (3, "severityText"),
            (5, "body"),
            (6, "attributes"),
            (9, "traceId"),
            (10, "spanId"),
            (11, "observedTimeUnixNano"),
            (12, "eventName"),
        ])?;
    let (body, body_type) = values::body(builder, body)?;
    let (mut pairs, attribute_types) = typed_pairs(builder, attributes, body_type)?;
    let (level, event) = (level.text()?, event.text()?);
    let severity_number = severity_number(number)?;
    for (name, value) in [("otel.scope.name", scope), ("event.name", &event)] {
        if !value.is_empty() {
            pairs.push((name.into(), value.into()));
        }
    }
    let log = LogRecord {
        time_ns: if time.int()? == 0 { observed_time } else { time }.int()?,
        severity: if severity_number == 0 { names::severity(&level) } else { severity_number },
        severity_number,
        severity_text: level.into_owned(),
        body,
        attributes: builder.attributes(pairs)?,
        attribute_types,
        // The specification says to treat a record with invalid IDs as not part of a trace.
        trace_id: id(trace_id, TRACE_ID_BYTES).unwrap_or_default(),
        span_id: id(span_id, SPAN_ID_BYTES).unwrap_or_default(),
    };
    builder.add_log(log)
}

fn severity_number(field: Field<'_>) -> Result<u8> {
    let name = field.source().and_then(|source| source.trim_matches('"').strip_prefix("SEVERITY_NUMBER_"));
    let Some(name) = name else {
        return Ok(u8::try_from(field.int()?).ok().filter(|number| *number <= 24).unwrap_or(0));
    };
    // Each level has four numbers: WARN, WARN2, WARN3 and WARN4.
    Ok(match name.as_bytes().last() {
        Some(digit @ b'2'..=b'4') => match names::severity(&name[..name.len() - 1]) {
            0 => 0,
            first => first + (digit - b'1'),
        },
        _ => names::severity(name),
    })
}
