//! Converts log records to rows of `logs`.
//!
//! A Sentry event or a Loki push that this producer has recently stored is acknowledged and left out, as in
//! those systems. In other protocols, equal records may well be different events.

use std::{
    collections::HashSet,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash},
};

use metaflow_intake_formats::{Group, Labels, LogRecord, Protocol};
use metaflow_schema::{enums::LogLevel, tables::LOGS};
use metaflow_wire::{Map, layout, set_row};

use crate::{
    Conversion, Output,
    batches::Batches,
    exceptions::Exception,
    fingerprint, lock, names_and_values,
    source::{self, Source},
    with_resource,
};

layout!(LogRows = LOGS);

pub(crate) fn convert(conversion: &mut Conversion<'_>, groups: &[Group]) {
    let mut rows = Batches::<LogRows>::new();
    let sender = source::sender(conversion);
    let observed_time = (conversion.arrival.now_ns / 1_000).cast_unsigned();
    let protocol = conversion.arrival.protocol;
    let (mut position, mut events) = (0_u32, HashSet::new());
    for Group { resource, stream, tenant, logs, .. } in groups.iter().filter(|group| !group.logs.is_empty()) {
        let source = Source::new(protocol, &sender, resource, stream);
        let (origin, stream_id) = (source.origin(), fingerprint(names_and_values(stream)));
        let shared_bytes =
            resource.bytes() + stream.bytes() + origin.len() + source.service.len() + tenant.len();
        // Pushes that differ only in their secrets are different pushes.
        let source_key = hash((tenant, &origin, stream_id, conversion.removed));
        for log in logs {
            let LogRecord {
                time_ns,
                severity,
                severity_number,
                severity_text,
                body,
                attributes,
                trace_id,
                span_id,
            } = log;
            let second = time_ns.div_euclid(1_000_000_000);
            let texts = [body, trace_id, span_id, severity_text].map(String::len);
            let bytes = shared_bytes + attributes.bytes() + texts.iter().sum::<usize>();
            if !conversion.is_in_range(&LOGS, second, "a log record")
                || !conversion.fits(bytes, "a log record")
            {
                continue;
            }
            conversion.result.accepted.logs += 1;
            let event = (protocol == Protocol::Sentry).then(|| event_key(resource, log)).flatten();
            if event.is_some_and(|key| !events.insert(key) || lock(&conversion.intake.logs).contains(key)) {
                continue;
            }
            let open = rows.begin_row(second, bytes);
            open.receipt.logs.extend(event);
            if protocol == Protocol::Loki {
                // A retry is cut into the same batches, so one key for each is enough.
                let earlier = open.receipt.logs.pop();
                open.receipt.logs.push(hash((earlier, position, source_key, time_ns, body, attributes)));
            }
            set_row!(open.builder, {
                time: time_ns.cast_unsigned(),
                observed_time: observed_time,
                position: position,
                app_service_id: source.service,
                stream_id: stream_id,
                labels: Map(stream.iter()),
                level: LogLevel::from_number(severity.div_ceil(4)).unwrap_or(LogLevel::Unknown) as u8,
                severity: *severity,
                severity_number: *severity_number,
                severity_text: severity_text.as_str(),
                tenant: tenant.as_str(),
                body: body.as_str(),
                attributes: Map(with_resource(attributes, resource)),
                trace_id: trace_id.as_str(),
                span_id: span_id.as_str(),
                origin: origin.as_str(),
            });
            if let Some(exception) = Exception::of_log(log) {
                exception.set(&mut open.builder);
            }
            position += 1;
        }
    }
    let is_stored = |key: &u64| lock(&conversion.intake.logs).contains(*key);
    let is_retry = |output: &Output| protocol == Protocol::Loki && output.receipt.logs.iter().any(is_stored);
    conversion.result.outputs.extend(rows.finish().filter(|output| !is_retry(output)));
}

fn event_key(resource: &Labels, log: &LogRecord) -> Option<u64> {
    Some(hash((resource.get("sentry.project"), log.attributes.get("sentry.event_id")?)))
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
