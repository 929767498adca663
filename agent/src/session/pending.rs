//! Keeps open requests until their responses come, and makes sessions of them.

use std::collections::VecDeque;
use std::mem::{replace, take};

use metaflow_schema::enums::{L7Protocol, L7Type, ResponseStatus};

use super::open_request::{Answer, Ending, Kept, Kinds, Open};
use super::{Session, SessionBox, Text, Texts};
use crate::protocol::{
    Envelope, Message, Outcome, PIPELINE_KEPT, PIPELINE_MAX, Pairing, Protocol, Request, Response,
    ResponseMore,
};

/// Most open requests of one flow of which everything is kept. Where ids pair responses with requests, there
/// are no more; where responses come in order, up to [`PIPELINE_MAX`].
const WHOLE_MAX: usize = 4_096;
const MINUTE_US: u64 = 60_000_000;
/// Responses that take longer (downloads, event streams) are reported as far as they were seen.
const RESPONSE_AGE_MAX_US: u64 = 10_000_000;

#[derive(Debug)]
pub(super) struct Pending {
    protocol: L7Protocol,
    pairing: Pairing,
    timeout_us: u64,
    entries: VecDeque<Entry>,
    kinds: Kinds,
    /// The earliest time at which an entry can time out.
    due: u64,
    /// The minute for which pending requests were told last, microseconds since 1970.
    minute: u64,
    /// Requests that were reported early because too many were open.
    pub(super) excess: u32,
    /// How often a parser lost its place in the stream.
    pub(super) losses: u32,
    /// Requests whose response was not seen, and responses whose request was not.
    pub(super) unpaired: [u32; 2],
}

#[derive(Debug)]
enum Entry {
    Open(Open),
    /// A number of requests that were already reported without a response. Where responses come in order,
    /// each of these still uses up one response.
    Ghosts(u32),
}

impl Pending {
    pub(super) fn new(protocol: L7Protocol, pairing: Pairing, timeout_us: u64) -> Self {
        Pending {
            protocol,
            pairing,
            timeout_us,
            entries: VecDeque::new(),
            kinds: Kinds::default(),
            due: u64::MAX,
            minute: 0,
            excess: 0,
            losses: 0,
            unpaired: [0; 2],
        }
    }

    /// Takes in a message and hands out the sessions that it completes. The texts are moved out of the
    /// message, because moving the whole message of a few hundred bytes would cost more.
    pub(super) fn message(&mut self, message: &mut Message, out: &mut Vec<SessionBox>) {
        match message {
            Message::Request(request) => self.request(request, out),
            Message::Response(response) => self.response(response, out),
            Message::RequestMore { envelope, goes_on } => self.request_more(envelope, *goes_on),
            Message::ResponseMore(more) => self.response_more(more, out),
            Message::Failed { envelope, outcome } => self.failed(envelope, outcome, out),
            Message::Withdrawn => {
                self.entries.pop_back();
            }
            Message::Lost => self.lost(out),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.entries.iter().any(|entry| matches!(entry, Entry::Open(_)))
    }

    /// Reports requests that have waited too long, and responses that do not end.
    pub(super) fn expire(&mut self, now_us: u64, out: &mut Vec<SessionBox>) {
        if now_us < self.due {
            return;
        }
        self.due = u64::MAX;
        let by_order = self.pairing == Pairing::Order;
        for entry in take(&mut self.entries) {
            match entry {
                Entry::Open(open) if open.due <= now_us => {
                    let is_answered = open.answer != Answer::Nothing;
                    let status = match open.is_doubted {
                        true => ResponseStatus::Unknown,
                        false => ResponseStatus::Timeout,
                    };
                    out.push(open.close(status));
                    if by_order && !is_answered {
                        self.push_ghosts(1);
                    }
                }
                Entry::Open(open) => {
                    self.due = self.due.min(open.due);
                    self.entries.push_back(Entry::Open(open));
                }
                Entry::Ghosts(count) => self.push_ghosts(count),
            }
        }
    }

    /// After each full minute, appends copies of the requests that were waiting for their response at that
    /// moment. Otherwise nothing would be seen of a server that hangs until its clients give up. Of a longer
    /// batch only the first ones are told, since each takes memory.
    pub(super) fn tell_pending(&mut self, now_us: u64, out: &mut Vec<SessionBox>) {
        let minute = now_us - now_us % MINUTE_US;
        if replace(&mut self.minute, minute) == minute {
            return;
        }
        for entry in self.entries.iter().take(WHOLE_MAX) {
            if let Entry::Open(open) = entry {
                out.extend(open.pending(minute));
            }
        }
    }

    /// Reports everything that is open, because nothing more will be known about it.
    pub(super) fn flush(&mut self, out: &mut Vec<SessionBox>) {
        self.end(None, out);
    }

    /// The same when the connection has ended, if that is known.
    pub(super) fn end(&mut self, ending: Option<Ending>, out: &mut Vec<SessionBox>) {
        for entry in self.entries.drain(..) {
            let Entry::Open(open) = entry else { continue };
            self.unpaired[0] += u32::from(open.answer == Answer::Nothing);
            out.push(match ending {
                Some(ending) => open.cut_off(ending),
                None => open.close(ResponseStatus::Unknown),
            });
        }
        self.due = u64::MAX;
    }

    /// Responses that have begun will never be completed.
    pub(super) fn break_off(&mut self) {
        for entry in &mut self.entries {
            if let Entry::Open(open) = entry {
                open.break_off();
            }
        }
    }

    /// Responses of the open requests may have been lost.
    pub(super) fn doubt(&mut self) {
        for entry in &mut self.entries {
            if let Entry::Open(open) = entry {
                open.is_doubted = true;
            }
        }
    }

    /// Bytes were lost: reports the requests that can no longer be paired reliably. Protocols with ids are
    /// not affected.
    fn lost(&mut self, out: &mut Vec<SessionBox>) {
        self.losses = self.losses.saturating_add(1);
        if self.pairing == Pairing::Order {
            self.flush(out);
        }
        self.doubt();
    }

    fn request(&mut self, request: &mut Request, out: &mut Vec<SessionBox>) {
        let Request { one_way, waits, goes_on, may_take_s, .. } = *request;
        let id = request.envelope.id;
        let limit = if waits { u64::MAX } else { self.timeout_us };
        let due = request.envelope.start_time.saturating_add(limit);
        let mut session = of_request(self.protocol, request);
        if one_way {
            session.status = ResponseStatus::Normal;
            out.push(session);
            return;
        }
        // If the client continues after a response failed to come, it no longer waits for that response.
        if self.entries.iter().all(|entry| matches!(entry, Entry::Ghosts(_))) {
            self.entries.clear();
        }
        let by_order = self.pairing == Pairing::Order;
        if self.entries.len() >= if by_order { PIPELINE_MAX } else { WHOLE_MAX } {
            self.excess = self.excess.saturating_add(1);
            out.push(session);
            if by_order {
                self.push_ghosts(1);
            }
            return;
        }
        self.due = self.due.min(due);
        let request = if self.entries.len() < WHOLE_MAX {
            Kept::Whole(session)
        } else {
            Kept::Note(self.kinds.note(&session))
        };
        let answer = Answer::Nothing;
        let open = Open { id, due, answer, goes_on, waits, may_take_s, is_doubted: false, request };
        self.entries.push_back(Entry::Open(open));
    }

    /// The connection switches to another protocol, whose first stream is the open request.
    pub(super) fn becomes(&mut self, protocol: &Protocol) {
        (self.protocol, self.pairing, self.timeout_us) =
            (protocol.number, protocol.pairing, protocol.timeout_us);
        self.entries.retain(|entry| matches!(entry, Entry::Open(_)));
        for entry in &mut self.entries {
            if let Entry::Open(open) = entry {
                open.id = 1;
                let session = open.session();
                (session.protocol, session.request_id) = (protocol.number, 1);
            }
        }
    }

    fn failed(&mut self, envelope: &Envelope, outcome: &Outcome, out: &mut Vec<SessionBox>) {
        let is_answered = self.find(envelope.id, false).is_none();
        let Some((at, open)) = self.find(envelope.id, is_answered) else { return };
        open.fail(envelope.end_time, outcome);
        self.take(at, out);
    }

    fn response(&mut self, response: &mut Response, out: &mut Vec<SessionBox>) {
        if response.one_way {
            out.push(of_response(self.protocol, response));
            return;
        }
        if self.pairing == Pairing::Order
            && matches!(self.front(), Some(open) if open.answer != Answer::Nothing)
        {
            self.take(0, out);
        }
        match self.find(response.envelope.id, false) {
            Some((at, open)) => {
                let complete = response.complete;
                let arrived = response.envelope.start_time;
                open.answer = if response.is_head { Answer::Head } else { Answer::Begun };
                // A server that hangs after the head is to be seen, unless it may wait.
                if !open.is_owed() {
                    open.due = arrived.saturating_add(RESPONSE_AGE_MAX_US);
                }
                let due = open.due;
                answer(open.session(), response);
                open.arrived(arrived);
                self.due = self.due.min(due);
                if complete {
                    self.take(at, out);
                }
            }
            None => {
                self.use_up_ghost();
                self.unpaired[1] += 1;
                out.push(of_response(self.protocol, response));
            }
        }
    }

    fn request_more(&mut self, more: &Envelope, goes_on: bool) {
        let open = match self.pairing {
            Pairing::Order => match self.entries.back_mut() {
                Some(Entry::Open(open)) => Some(open),
                _ => None,
            },
            Pairing::Id => {
                let is_answered = self.find(more.id, false).is_none();
                self.find(more.id, is_answered).map(|(_, open)| open)
            }
        };
        if let Some(open) = open {
            open.goes_on = goes_on;
            let session = open.session();
            session.request_length = session.request_length.saturating_add(more.length);
            session.captured_request_byte = add(session.captured_request_byte, more.captured);
            session.end_time = session.end_time.max(more.end_time);
        }
    }

    fn response_more(&mut self, more: &mut ResponseMore, out: &mut Vec<SessionBox>) {
        let ResponseMore { envelope, complete, failure, result, attributes, arrived } = more;
        let Some((at, open)) = self.find(envelope.id, true) else { return };
        let mut due = u64::MAX;
        if let Some(arrived) = arrived {
            open.arrived(*arrived);
            if open.answer == Answer::Head {
                open.answer = Answer::Begun;
                due = arrived.saturating_add(RESPONSE_AGE_MAX_US);
                open.due = due;
            }
        }
        let session = open.session();
        session.response_length = session.response_length.saturating_add(envelope.length);
        session.captured_response_byte = add(session.captured_response_byte, envelope.captured);
        session.end_time = session.end_time.max(envelope.end_time);
        if let Some(outcome) = failure {
            session.set_outcome(outcome);
        }
        if !result.is_empty() {
            session.texts.set(Text::Result, result);
        }
        if !attributes.is_empty() {
            session.texts.add_attributes(attributes);
        }
        self.due = self.due.min(due);
        if *complete {
            self.take(at, out);
        }
    }

    /// The request that a response belongs to; with `answered`, the one whose response continues.
    fn find(&mut self, id: u64, answered: bool) -> Option<(usize, &mut Open)> {
        let by_order = self.pairing == Pairing::Order;
        let candidates = if by_order { 1 } else { self.entries.len() };
        (self.entries.iter_mut().enumerate().take(candidates)).find_map(|(at, entry)| match entry {
            Entry::Open(open) => {
                let is_it = (open.answer != Answer::Nothing) == answered && (by_order || open.id == id);
                is_it.then_some((at, open))
            }
            Entry::Ghosts(_) => None,
        })
    }

    fn front(&self) -> Option<&Open> {
        match self.entries.front() {
            Some(Entry::Open(open)) => Some(open),
            _ => None,
        }
    }

    fn take(&mut self, at: usize, out: &mut Vec<SessionBox>) {
        if let Some(Entry::Open(open)) = self.entries.remove(at) {
            out.push(open.into_session());
        }
        if self.entries.is_empty() {
            self.entries.shrink_to(PIPELINE_KEPT);
            self.due = u64::MAX;
        }
    }

    fn push_ghosts(&mut self, count: u32) {
        match self.entries.back_mut() {
            Some(Entry::Ghosts(before)) => *before = before.saturating_add(count),
            _ => self.entries.push_back(Entry::Ghosts(count)),
        }
    }

    fn use_up_ghost(&mut self) {
        if let Some(Entry::Ghosts(count)) = self.entries.front_mut() {
            *count -= 1;
            if *count == 0 {
                self.entries.pop_front();
            }
        }
    }
}

impl Session {
    /// A session of which nothing is known yet.
    pub(crate) fn unseen(protocol: L7Protocol) -> SessionBox {
        of_request(protocol, &mut Request::default())
    }

    pub(super) fn set_outcome(&mut self, outcome: &Outcome) {
        self.status = outcome.status;
        self.response_code = outcome.code;
        self.texts.set(Text::Exception, &outcome.exception);
    }
}

fn of_request(protocol: L7Protocol, request: &mut Request) -> SessionBox {
    let Request {
        envelope,
        protocol: own,
        version,
        texts,
        number,
        one_way: _,
        waits: _,
        goes_on: _,
        may_take_s: _,
    } = request;
    Box::new(Session {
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

/// A response whose request was not seen.
fn of_response(protocol: L7Protocol, response: &mut Response) -> SessionBox {
    let mut session = of_request(protocol, &mut Request::default());
    session.start_time = response.envelope.start_time;
    answer(&mut session, response);
    if !response.stands_for_request {
        session.l7_type = L7Type::Response;
    }
    session
}

fn answer(session: &mut Session, response: &mut Response) {
    let Response {
        envelope,
        protocol,
        version,
        outcome,
        result,
        texts,
        number,
        complete: _,
        is_head: _,
        one_way: _,
        stands_for_request: _,
    } = response;
    session.protocol = protocol.unwrap_or(session.protocol);
    session.l7_type = L7Type::Session;
    session.end_time = session.end_time.max(envelope.end_time);
    if session.version.is_empty() {
        session.version = version;
    }
    session.set_outcome(outcome);
    if !result.is_empty() {
        session.texts.set(Text::Result, result);
    }
    if !texts.is_empty() {
        tell(&mut session.texts, texts);
    }
    if *number != 0 {
        session.request_id = *number;
    }
    session.response_length = envelope.length;
    session.captured_response_byte = add(0, envelope.captured);
    session.resp_tcp_seq = envelope.tcp_seq;
}

/// Copies what a response says about its request, where the request itself did not say it.
fn tell(texts: &mut Texts, response: &Texts) {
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
