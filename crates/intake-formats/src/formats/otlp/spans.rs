//! OTLP's spans, with everything that it takes to return them as they were sent.

use std::sync::Arc;

use super::values::{SPAN_ID_BYTES, TRACE_ID_BYTES, id, typed_attributes};
use crate::decode::Result;
use crate::decode::builder::Builder;
use crate::decode::field::Field;
use crate::{Attributes, Event, Link, ResourceDetails, Scope, Span, SpanKind, Status};

const DROPPED: &str = "droppedAttributesCount";

/// Decodes a `ResourceSpans`.
pub(super) fn decode(builder: &mut Builder<'_>, entry: Field<'_>) -> Result<()> {
    let [resource, scopes, url] = entry.fields([(1, "resource"), (2, "scopeSpans"), (3, "schemaUrl")])?;
    let [list, dropped] = resource.fields([(1, "attributes"), (2, DROPPED)])?;
    let Attributes { values, types, dropped } = typed_attributes(builder, list, dropped)?;
    let schema_url = builder.string(url)?;
    builder.start_group(values)?;
    builder.describe_resource(ResourceDetails { types, dropped, schema_url });
    scopes.each(|entry| {
        let [scope, spans, url] = entry.fields([(1, "scope"), (2, "spans"), (3, "schemaUrl")])?;
        let [name, version, list, dropped] =
            scope.fields([(1, "name"), (2, "version"), (3, "attributes"), (4, DROPPED)])?;
        builder.charge(size_of::<Scope>())?;
        let scope = Arc::new(Scope {
            name: builder.string(name)?,
            version: builder.string(version)?,
            attributes: typed_attributes(builder, list, dropped)?,
            schema_url: builder.string(url)?,
        });
        spans.each(|message| {
            // Each span's row gets a copy.
            builder.charge(scope.bytes())?;
            builder.item(1, |builder| span(builder, message, &scope))
        })
    })
}

fn span(builder: &mut Builder<'_>, span: Field<'_>, scope: &Arc<Scope>) -> Result<()> {
    let [trace_id, span_id, state, parent, name, kind, start, end, rest @ ..] = span.fields([
        (1, "traceId"),
        (2, "spanId"),
        (3, "traceState"),
        (4, "parentSpanId"),
        (5, "name"),
        (6, "kind"),
        (7, "startTimeUnixNano"),
        (8, "endTimeUnixNano"),
        (9, "attributes"),
        (10, DROPPED),
        (11, "events"),
        (12, "droppedEventsCount"),
        (13, "links"),
        (14, "droppedLinksCount"),
        (15, "status"),
        (16, "flags"),
    ])?;
    let [attributes, dropped, events, dropped_events, links, dropped_links, status, flags] = rest;
    let [message, code] = status.fields([(2, "message"), (3, "code")])?;
    let span = Span {
        trace_id: id(trace_id, TRACE_ID_BYTES)?,
        span_id: id(span_id, SPAN_ID_BYTES)?,
        parent_span_id: id(parent, SPAN_ID_BYTES)?,
        name: name.string()?,
        kind: match kind.variant(&["UNSPECIFIED", "INTERNAL", "SERVER", "CLIENT", "PRODUCER", "CONSUMER"])? {
            1 => SpanKind::Internal,
            2 => SpanKind::Server,
            3 => SpanKind::Client,
            4 => SpanKind::Producer,
            5 => SpanKind::Consumer,
            _ => SpanKind::Unspecified,
        },
        start_ns: start.int()?,
        end_ns: end.int()?,
        status: match code.variant(&["UNSET", "OK", "ERROR"])? {
            1 => Status::Ok,
            2 => Status::Error,
            _ => Status::Unset,
        },
        status_message: message.string()?,
        attributes: typed_attributes(builder, attributes, dropped)?,
        events: span_events(builder, events)?,
        links: span_links(builder, links)?,
        trace_state: builder.string(state)?,
        flags: flags.int()? as u32,
        dropped_events: dropped_events.int()? as u32,
        dropped_links: dropped_links.int()? as u32,
        scope: Arc::clone(scope),
    };
    builder.add_span(span)
}

fn span_events(builder: &mut Builder<'_>, list: Field<'_>) -> Result<Vec<Event>> {
    let mut events = Vec::new();
    list.each(|event| {
        let [time, name, list, dropped] =
            event.fields([(1, "timeUnixNano"), (2, "name"), (3, "attributes"), (4, DROPPED)])?;
        let attributes = typed_attributes(builder, list, dropped)?;
        let event = Event { time_ns: time.int()?, name: builder.string(name)?, attributes };
        builder.push(&mut events, event)
    })?;
    Ok(events)
}

fn span_links(builder: &mut Builder<'_>, list: Field<'_>) -> Result<Vec<Link>> {
    let mut links = Vec::new();
    list.each(|link| {
        let [trace_id, span_id, state, list, dropped, flags] = link.fields([
            (1, "traceId"),
            (2, "spanId"),
            (3, "traceState"),
            (4, "attributes"),
            (5, DROPPED),
            (6, "flags"),
        ])?;
        let (trace_id, span_id) = (id(trace_id, TRACE_ID_BYTES)?, id(span_id, SPAN_ID_BYTES)?);
        builder.charge(trace_id.len() + span_id.len())?;
        let (trace_state, attributes) = (builder.string(state)?, typed_attributes(builder, list, dropped)?);
        let link = Link { trace_id, span_id, trace_state, flags: flags.int()? as u32, attributes };
        builder.push(&mut links, link)
    })?;
    Ok(links)
}
