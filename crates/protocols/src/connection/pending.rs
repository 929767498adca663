//! Holds pending requests until their responses arrive, then builds request records.

use std::collections::VecDeque;
use std::mem::{replace, take};
use std::sync::Arc;

use metaflow_schema::enums::{L7Protocol, L7Type, ResponseStatus};

use super::open_request::{ConnectionClose, OpenRequest, RequestTemplates, ResponseProgress, StoredRequest};
use crate::parser::{
    Envelope, Message, NO_TIME_LIMIT, Outcome, PIPELINE_MAX, PIPELINE_RETAINED_CAPACITY, Pairing, Protocol,
    Request, Response, ResponseMore,
};
use crate::plugin::{Content, Exchange};
use crate::{BoxedRequestRecord, Config, RequestRecord, Text, Texts};

/// Maximum number of pending requests per flow that are stored in full. This is the overall limit for
/// protocols that match by ID; in-order protocols allow up to [`PIPELINE_MAX`].
const FULL_REQUESTS_MAX: usize = 4_096;
const MINUTE_US: u64 = 60_000_000;
/// A response that may have no end is reported with what has been seen so far, if it pauses for longer. So is
/// a long poll's response (an event stream) this long after it has begun.
const RESPONSE_PAUSE_MAX_US: u64 = 10_000_000;
/// A response that keeps flowing is reported this long after its request, because it may never end.
const RESPONSE_AGE_MAX_US: u64 = 5 * MINUTE_US;

#[derive(Debug)]
pub(super) struct PendingRequests {
    protocol: L7Protocol,
    pairing: Pairing,
    timeout_us: u64,
    entries: VecDeque<Entry>,
    templates: RequestTemplates,
    /// The earliest time at which an entry can time out.
    due: u64,
    /// The last minute for which pending requests were reported (Unix time in microseconds).
    minute: u64,
    /// Requests reported early because too many were pending.
    pub(super) excess: u32,
    /// Number of times the parser lost sync.
    pub(super) losses: u32,
    /// Requests without a captured response, and responses without a captured request.
    pub(super) unpaired: [u32; 2],
}

#[derive(Debug)]
enum Entry {
    Open(OpenRequest),
    /// Placeholder for this many requests already reported without a response. In in-order protocols, each
    /// still consumes one response.
    Tombstones(u32),
}

impl PendingRequests {
    pub(super) fn new(protocol: L7Protocol, pairing: Pairing, timeout_us: u64) -> Self {
        PendingRequests {
            protocol,
            pairing,
            timeout_us,
            entries: VecDeque::new(),
            templates: RequestTemplates::default(),
            due: u64::MAX,
            minute: 0,
            excess: 0,
            losses: 0,
            unpaired: [0; 2],
        }
    }

    /// Processes a message and appends the request records that it completes. Only the strings are moved out,
    /// because moving the whole message of a few hundred bytes would cost more.
    pub(super) fn message(
        &mut self,
        config: &Arc<Config>,
        message: &mut Message,
        out: &mut Vec<BoxedRequestRecord>,
    ) {
        match message {
            Message::Request(request) => self.request(config, request, out),
            Message::Response(response) => self.response(response, out),
            Message::RequestMore { envelope, has_more } => self.request_more(envelope, *has_more),
            Message::ResponseMore(more) => self.response_more(more, out),
            Message::Failed { envelope, outcome } => self.failed(envelope, outcome, out),
            Message::Withdrawn => {
                self.entries.pop_back();
            }
            Message::Lost | Message::LostMidResponse => self.lost(self.pairing == Pairing::Order, out),
            Message::LostResponses => self.lost(self.pairing != Pairing::Id, out),
            Message::Content(content) => self.content(content),
        }
    }

    /// Records that the server has sent bytes. Parsers report nothing for the middle of a body, but in an
    /// in-order protocol it can only belong to the first request.
    pub(super) fn server_sent(&mut self, time: u64) {
        if self.pairing == Pairing::Order
            && let Some(Entry::Open(open)) = self.entries.front_mut()
            && open.progress == ResponseProgress::Begun
        {
            postpone(open, time);
            let record = open.record();
            record.end_time = record.end_time.max(time);
        }
    }

    /// The only pending request, if its response is under way.
    pub(super) fn sole_response(&mut self) -> Option<&mut RequestRecord> {
        let is_sole = self.entries.len() == 1;
        let (_, open) = self.find(0, true).filter(|_| is_sole)?;
        (open.progress == ResponseProgress::Begun).then(|| open.record())
    }

    pub(super) fn is_open(&self) -> bool {
        self.entries.iter().any(|entry| matches!(entry, Entry::Open(_)))
    }

    pub(super) fn has_several_open(&self) -> bool {
        self.entries.iter().filter(|entry| matches!(entry, Entry::Open(_))).nth(1).is_some()
    }

    /// Reports timed-out requests and responses that do not end. If the parser `sees_end`, a response that
    /// pauses is waited for, because it may yet break off.
    pub(super) fn expire(&mut self, now_us: u64, sees_end: bool, out: &mut Vec<BoxedRequestRecord>) {
        if now_us < self.due {
            return;
        }
        self.due = u64::MAX;
        let by_order = self.pairing == Pairing::Order;
        for mut entry in take(&mut self.entries) {
            if let Entry::Open(open) = &mut entry
                && sees_end
                && open.is_due_to_end()
            {
                open.due = open.record().start_time.saturating_add(RESPONSE_AGE_MAX_US);
            }
            match entry {
                Entry::Open(open) if open.due <= now_us => {
                    let is_answered = open.progress != ResponseProgress::Nothing;
                    let status = match open.is_uncertain {
                        true => ResponseStatus::Unknown,
                        false => ResponseStatus::Timeout,
                    };
                    out.push(open.close(status));
                    if by_order && !is_answered {
                        self.push_tombstones(1);
                    }
                }
                Entry::Open(open) => {
                    self.due = self.due.min(open.due);
                    self.entries.push_back(Entry::Open(open));
                }
                Entry::Tombstones(count) => self.push_tombstones(count),
            }
        }
    }

    /// After each full minute, appends copies of the requests that were pending at that moment. Otherwise a
    /// hung server would be invisible until its clients gave up. Only the first requests of a long batch are
    /// reported, because each takes memory.
    pub(super) fn report_pending(&mut self, now_us: u64, out: &mut Vec<BoxedRequestRecord>) {
        let minute = now_us - now_us % MINUTE_US;
        if replace(&mut self.minute, minute) == minute {
            return;
        }
        for entry in self.entries.iter().take(FULL_REQUESTS_MAX) {
            if let Entry::Open(open) = entry {
                out.extend(open.pending(minute));
            }
        }
    }

    /// Reports all pending requests, because no more information about them will arrive.
    pub(super) fn flush(&mut self, out: &mut Vec<BoxedRequestRecord>) {
        self.end(None, out);
    }

    /// Reports all pending requests, taking into account how the connection closed, if known.
    pub(super) fn end(&mut self, ending: Option<ConnectionClose>, out: &mut Vec<BoxedRequestRecord>) {
        for entry in self.entries.drain(..) {
            let Entry::Open(open) = entry else { continue };
            self.unpaired[0] += u32::from(open.progress == ResponseProgress::Nothing);
            out.push(match ending {
                Some(ending) => open.on_connection_close(ending),
                None => open.close(ResponseStatus::Unknown),
            });
        }
        self.due = u64::MAX;
    }

    /// Marks the responses in progress as truncated.
    pub(super) fn mark_truncated(&mut self) {
        for entry in &mut self.entries {
            if let Entry::Open(open) = entry {
                open.mark_truncated();
            }
        }
    }

    /// Records that the pending requests' responses may have been lost.
    pub(super) fn mark_uncertain(&mut self) {
        for entry in &mut self.entries {
            if let Entry::Open(open) = entry {
                open.is_uncertain = true;
            }
        }
    }

    /// Handles lost bytes by reporting the requests that can no longer be matched reliably, if there are any.
    fn lost(&mut self, is_ambiguous: bool, out: &mut Vec<BoxedRequestRecord>) {
        self.losses = self.losses.saturating_add(1);
        if is_ambiguous {
            self.flush(out);
        }
        self.mark_uncertain();
    }

    fn request(&mut self, config: &Arc<Config>, request: &mut Request, out: &mut Vec<BoxedRequestRecord>) {
        let Request { one_way, long_poll, has_more, time_limit_s, .. } = *request;
        let id = request.envelope.id;
        let limit = if long_poll { u64::MAX } else { self.timeout_us };
        let due = request.envelope.start_time.saturating_add(limit);
        let mut record = record_from_request(self.protocol, request);
        if one_way {
            record.status = ResponseStatus::Normal;
            out.push(record);
            return;
        }
        let has_id = |entry: &Entry| matches!(entry, Entry::Open(open) if open.id == id);
        if self.pairing == Pairing::ReusedId
            && let Some(at) = self.entries.iter().position(has_id)
        {
            self.give_up(at, out);
        }
        // A client that sends a new request after a timeout is no longer waiting for the missing response.
        if self.entries.iter().all(|entry| matches!(entry, Entry::Tombstones(_))) {
            self.entries.clear();
        }
        let by_order = self.pairing == Pairing::Order;
        // Long polls never time out, so those whose responses were lost would fill the queue for good.
        let is_uncertain = |entry: &Entry| matches!(entry, Entry::Open(open) if open.is_uncertain);
        if !by_order
            && self.entries.len() >= FULL_REQUESTS_MAX
            && let Some(at) = self.entries.iter().position(is_uncertain)
        {
            self.give_up(at, out);
        }
        if self.entries.len() >= if by_order { PIPELINE_MAX } else { FULL_REQUESTS_MAX } {
            self.excess = self.excess.saturating_add(1);
            out.push(record);
            if by_order {
                self.push_tombstones(1);
            }
            return;
        }
        self.due = self.due.min(due);
        let exchange = Exchange::new(self.protocol, config);
        let request = if self.entries.len() < FULL_REQUESTS_MAX {
            StoredRequest::Full(record)
        } else {
            StoredRequest::CompactRequest(self.templates.compact(&record))
        };
        let progress = ResponseProgress::Nothing;
        let open = OpenRequest {
            id,
            due,
            progress,
            has_more,
            long_poll,
            time_limit_s,
            is_uncertain: false,
            request,
            exchange,
        };
        self.entries.push_back(Entry::Open(open));
    }

    /// Switches to another protocol, whose first stream is the pending request.
    pub(super) fn switch_protocol(&mut self, protocol: &Protocol) {
        (self.protocol, self.pairing, self.timeout_us) =
            (protocol.number, protocol.pairing, protocol.timeout_us);
        self.entries.retain(|entry| matches!(entry, Entry::Open(_)));
        for entry in &mut self.entries {
            if let Entry::Open(open) = entry {
                open.id = 1;
                let record = open.record();
                (record.protocol, record.request_id) = (protocol.number, 1);
            }
        }
    }

    fn failed(&mut self, envelope: &Envelope, outcome: &Outcome, out: &mut Vec<BoxedRequestRecord>) {
        let is_answered = self.find(envelope.id, false).is_none();
        let Some((at, open)) = self.find(envelope.id, is_answered) else { return };
        open.fail(envelope.end_time, outcome);
        self.take(at, out);
    }

    fn response(&mut self, response: &mut Response, out: &mut Vec<BoxedRequestRecord>) {
        if response.one_way {
            out.push(record_from_response(self.protocol, response));
            return;
        }
        if self.pairing == Pairing::Order
            && matches!(self.front(), Some(open) if open.progress != ResponseProgress::Nothing)
        {
            self.take(0, out);
        }
        match self.find(response.envelope.id, false) {
            Some((at, open)) => {
                let complete = response.complete;
                let arrived = response.envelope.start_time;
                open.progress =
                    if response.is_headers_only { ResponseProgress::Head } else { ResponseProgress::Begun };
                if response.is_stream {
                    open.time_limit_s = NO_TIME_LIMIT;
                }
                // A stream for a POST is being generated, as by a language model. Others may stay idle.
                let is_generated = response.is_stream
                    && response.is_headers_only
                    && open.record().texts.request_type() == "POST";
                // A server that hangs after the headers should be reported, unless it is allowed to wait.
                if !open.is_owed() {
                    let patience = if is_generated { RESPONSE_AGE_MAX_US } else { RESPONSE_PAUSE_MAX_US };
                    open.due = arrived.saturating_add(patience);
                }
                let due = open.due;
                respond(open.record(), response);
                open.arrived(arrived);
                self.due = self.due.min(due);
                if complete {
                    self.take(at, out);
                }
            }
            None => {
                self.consume_tombstone();
                self.unpaired[1] += 1;
                out.push(record_from_response(self.protocol, response));
            }
        }
    }

    fn content(&mut self, content: &mut Content) {
        let open = match content.from_client {
            true => self.continued_request(content.id),
            false => self.find(content.id, content.head.is_none()).map(|(_, open)| open),
        };
        if let Some(exchange) = open.and_then(|open| open.exchange.as_mut()) {
            exchange.add(content);
        }
    }

    /// Finds the request that more bytes from the client belong to.
    fn continued_request(&mut self, id: u64) -> Option<&mut OpenRequest> {
        match self.pairing {
            Pairing::Order => match self.entries.back_mut() {
                Some(Entry::Open(open)) => Some(open),
                _ => None,
            },
            Pairing::Id | Pairing::ReusedId => {
                let is_answered = self.find(id, false).is_none();
                self.find(id, is_answered).map(|(_, open)| open)
            }
        }
    }

    fn request_more(&mut self, more: &Envelope, has_more: bool) {
        if let Some(open) = self.continued_request(more.id) {
            open.has_more = has_more;
            let record = open.record();
            record.request_length = record.request_length.saturating_add(more.length);
            record.captured_request_byte = add(record.captured_request_byte, more.captured);
            record.end_time = record.end_time.max(more.end_time);
        }
    }

    fn response_more(&mut self, more: &mut ResponseMore, out: &mut Vec<BoxedRequestRecord>) {
        let ResponseMore { envelope, complete, failure, result, attributes, arrived } = more;
        let Some((at, open)) = self.find(envelope.id, true) else { return };
        let mut due = u64::MAX;
        if let Some(arrived) = arrived {
            open.arrived(*arrived);
            if open.progress == ResponseProgress::Head {
                open.progress = ResponseProgress::Begun;
                due = arrived.saturating_add(RESPONSE_PAUSE_MAX_US);
                open.due = due;
            }
        }
        postpone(open, envelope.end_time);
        let record = open.record();
        record.response_length = record.response_length.saturating_add(envelope.length);
        record.captured_response_byte = add(record.captured_response_byte, envelope.captured);
        record.end_time = record.end_time.max(envelope.end_time);
        if let Some(outcome) = failure {
            record.set_outcome(outcome);
        }
        if !result.is_empty() {
            record.texts.set(Text::Result, result);
        }
        if !attributes.is_empty() {
            record.texts.add_attributes(attributes);
        }
        self.due = self.due.min(due);
        if *complete {
            self.take(at, out);
        }
    }

    /// Finds the request that a response belongs to or, with `answered`, the one whose response is in
    /// progress.
    fn find(&mut self, id: u64, answered: bool) -> Option<(usize, &mut OpenRequest)> {
        let by_order = self.pairing == Pairing::Order;
        let candidates = if by_order { 1 } else { self.entries.len() };
        (self.entries.iter_mut().enumerate().take(candidates)).find_map(|(at, entry)| match entry {
            Entry::Open(open) => {
                let is_it =
                    (open.progress != ResponseProgress::Nothing) == answered && (by_order || open.id == id);
                is_it.then_some((at, open))
            }
            Entry::Tombstones(_) => None,
        })
    }

    fn front(&self) -> Option<&OpenRequest> {
        match self.entries.front() {
            Some(Entry::Open(open)) => Some(open),
            _ => None,
        }
    }

    fn take(&mut self, at: usize, out: &mut Vec<BoxedRequestRecord>) {
        if let Some(Entry::Open(open)) = self.entries.remove(at) {
            out.push(open.into_record());
        }
        if self.entries.is_empty() {
            self.entries.shrink_to(PIPELINE_RETAINED_CAPACITY);
            self.due = u64::MAX;
        }
    }

    /// Reports a request without waiting any longer for its response.
    fn give_up(&mut self, at: usize, out: &mut Vec<BoxedRequestRecord>) {
        if let Some(Entry::Open(open)) = self.entries.remove(at) {
            self.unpaired[0] += u32::from(open.progress == ResponseProgress::Nothing);
            out.push(open.close(ResponseStatus::Unknown));
        }
    }

    fn push_tombstones(&mut self, count: u32) {
        match self.entries.back_mut() {
            Some(Entry::Tombstones(before)) => *before = before.saturating_add(count),
            _ => self.entries.push_back(Entry::Tombstones(count)),
        }
    }

    fn consume_tombstone(&mut self) {
        if let Some(Entry::Tombstones(count)) = self.entries.front_mut() {
            *count -= 1;
            if *count == 0 {
                self.entries.pop_front();
            }
        }
    }
}

impl RequestRecord {
    /// Creates an empty request record.
    pub fn empty(protocol: L7Protocol) -> BoxedRequestRecord {
        record_from_request(protocol, &mut Request::default())
    }

    pub(crate) fn set_outcome(&mut self, outcome: &Outcome) {
        self.status = outcome.status;
        self.response_code = outcome.code;
        self.texts.set(Text::Exception, &outcome.exception);
    }
}

/// Keeps waiting for a response of which more has arrived at `time`.
fn postpone(open: &mut OpenRequest, time: u64) {
    if !open.long_poll {
        let last = open.record().start_time.saturating_add(RESPONSE_AGE_MAX_US);
        open.due = open.due.max(time.saturating_add(RESPONSE_PAUSE_MAX_US).min(last));
    }
}

fn record_from_request(protocol: L7Protocol, request: &mut Request) -> BoxedRequestRecord {
    let Request {
        envelope,
        protocol: own,
        version,
        texts,
        number,
        one_way: _,
        long_poll: _,
        has_more: _,
        time_limit_s: _,
    } = request;
    Box::new(RequestRecord {
        protocol: own.unwrap_or(protocol),
        l7_type: L7Type::Request,
        start_time: envelope.start_time,
        end_time: envelope.end_time,
        response_duration: None,
        waiting_duration: None,
        version,
        request_id: *number,
        status: ResponseStatus::Unknown,
        response_code: 0,
        texts: take(texts),
        request_length: envelope.length,
        response_length: 0,
        captured_request_byte: add(0, envelope.captured),
        captured_response_byte: 0,
        req_tcp_seq: envelope.tcp_seq,
        resp_tcp_seq: 0,
        is_pending: false,
    })
}

/// Builds the record of a response whose request was not captured.
fn record_from_response(protocol: L7Protocol, response: &mut Response) -> BoxedRequestRecord {
    let mut record = record_from_request(protocol, &mut Request::default());
    record.start_time = response.envelope.start_time;
    respond(&mut record, response);
    if !response.implies_request {
        record.l7_type = L7Type::Response;
    }
    record
}

fn respond(record: &mut RequestRecord, response: &mut Response) {
    let Response {
        envelope,
        protocol,
        version,
        outcome,
        result,
        texts,
        number,
        complete: _,
        is_headers_only: _,
        is_stream: _,
        one_way: _,
        implies_request: _,
    } = response;
    record.protocol = protocol.unwrap_or(record.protocol);
    record.l7_type = L7Type::Session;
    record.end_time = record.end_time.max(envelope.end_time);
    if record.version.is_empty() {
        record.version = version;
    }
    record.set_outcome(outcome);
    if !result.is_empty() {
        record.texts.set(Text::Result, result);
    }
    if !texts.is_empty() {
        merge_response_strings(&mut record.texts, texts);
    }
    if *number != 0 {
        record.request_id = *number;
    }
    record.response_length = envelope.length;
    record.captured_response_byte = add(0, envelope.captured);
    record.resp_tcp_seq = envelope.tcp_seq;
}

/// Copies request details from the response where the request itself lacks them.
fn merge_response_strings(texts: &mut Texts, response: &Texts) {
    texts.set_from(response, &[Text::RequestIdOfResponse]);
    if !response.attributes().is_empty() {
        texts.add_attributes(response.attributes());
    }
    if texts.trace_id().is_empty() {
        texts.set_from(response, &[Text::TraceId, Text::SpanId, Text::ParentSpanId]);
    }
    if texts.request_type().is_empty() {
        let request = [Text::RequestType, Text::RequestDomain, Text::RequestResource, Text::Endpoint];
        texts.set_from(response, &request);
    }
}

fn add(count: u32, more: u64) -> u32 {
    count.saturating_add(u32::try_from(more).unwrap_or(u32::MAX))
}
