//! A request that waits for its response.
//!
//! Clients may send tens of thousands before they read the first response: pipelines of Redis, batches of
//! SQL. Of most of these only a short note is kept, without texts that are their own, such as the key or the
//! values.

use std::collections::VecDeque;
use std::sync::Arc;

use metaflow_schema::enums::{L7Type, ResponseStatus};

use super::{Direction, Session, SessionBox, Text, Texts};
use crate::protocol::{ANY_TIME, Outcome};

/// A request that has waited for its response for so long counts as pending.
const PENDING_AFTER_US: u64 = 10_000_000;
/// A client that leaves sooner after the head of a response needed no more of it.
const HEAD_IS_ENOUGH_US: u64 = 1_000_000;

/// Error texts of requests whose connection ended before the response.
const GIVEN_UP: &str = "the client closed the connection before the response";
const CLOSED: &str = "the server closed the connection without a response";
const BROKEN_OFF: &str = "the server closed the connection in the middle of the response";
/// Most kinds of requests that notes of one connection refer to.
const KINDS_MAX: usize = 16;
/// The texts that make a kind. They have few values.
const KIND: [Text; 3] = [Text::RequestType, Text::RequestDomain, Text::Endpoint];

#[derive(Debug)]
pub(super) struct Open {
    pub(super) id: u64,
    pub(super) due: u64,
    pub(super) answer: Answer,
    /// More of the request follows.
    pub(super) goes_on: bool,
    /// The client asked the server to wait.
    pub(super) waits: bool,
    /// See [`Request::may_take_s`](crate::protocol::Request::may_take_s).
    pub(super) may_take_s: u32,
    /// Bytes were lost since, and the response may have been among them.
    pub(super) is_doubted: bool,
    pub(super) request: Kept,
}

/// What has come of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Nothing,
    /// Only a head, see [`Response::is_head`](crate::protocol::Response::is_head).
    Head,
    Begun,
}

/// The end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ending {
    /// The direction in which the side speaks that ended it.
    pub by: Direction,
    /// Microseconds since 1970.
    pub time: u64,
    /// The last bytes that this side sent were seen. So what is missing of a message was never sent.
    pub is_all_seen: bool,
}

impl Ending {
    /// The same if client and server are the other way round.
    pub(crate) fn turned(self, is_turned: bool) -> Self {
        Self { by: if is_turned { self.by.opposite() } else { self.by }, ..self }
    }
}

/// What is known of the request.
#[derive(Debug)]
pub(super) enum Kept {
    Whole(SessionBox),
    Note(Note),
}

#[derive(Debug, Clone)]
pub(super) struct Note {
    kind: Arc<Session>,
    start_time: u64,
    length: u32,
    tcp_seq: u32,
}

/// The kinds of requests that notes refer to, latest last.
#[derive(Debug, Default)]
pub(super) struct Kinds(VecDeque<Arc<Session>>);

impl Kinds {
    pub(super) fn note(&mut self, session: &Session) -> Note {
        let is_same = |kind: &&Arc<Session>| {
            (kind.protocol, kind.request_id) == (session.protocol, session.request_id)
                && KIND.iter().all(|text| kind.texts.get(*text) == session.texts.get(*text))
        };
        let kind = self.0.iter().rfind(is_same).cloned().unwrap_or_else(|| {
            let mut texts = Texts::default();
            texts.set_from(&session.texts, &KIND);
            let kind = Arc::new(Session { texts, ..session.clone() });
            if self.0.len() >= KINDS_MAX {
                self.0.pop_front();
            }
            self.0.push_back(Arc::clone(&kind));
            kind
        });
        let length = u32::try_from(session.request_length).unwrap_or(u32::MAX);
        Note { kind, start_time: session.start_time, length, tcp_seq: session.req_tcp_seq }
    }
}

impl Note {
    fn session(&self) -> SessionBox {
        let Self { kind, start_time, length, tcp_seq } = self;
        Box::new(Session {
            start_time: *start_time,
            end_time: *start_time,
            request_length: (*length).into(),
            captured_request_byte: *length,
            req_tcp_seq: *tcp_seq,
            ..Session::clone(kind)
        })
    }
}

impl Open {
    pub(super) fn session(&mut self) -> &mut Session {
        if let Kept::Note(note) = &self.request {
            self.request = Kept::Whole(note.session());
        }
        let Kept::Whole(session) = &mut self.request else { unreachable!("notes were replaced") };
        session
    }

    pub(super) fn into_session(self) -> SessionBox {
        match self.request {
            Kept::Whole(session) => session,
            Kept::Note(note) => note.session(),
        }
    }

    /// Notes when the response came.
    pub(super) fn arrived(&mut self, time: u64) {
        let waits = self.waits;
        let session = self.session();
        let duration = Some(time.saturating_sub(session.start_time));
        if waits {
            session.waiting_duration = duration;
        } else {
            session.response_duration = duration;
        }
    }

    /// Whether the client expects a response that has not come, and the server does not wait on purpose.
    pub(super) fn is_owed(&self) -> bool {
        // Both sides talk at the same time.
        let is_dialogue = self.goes_on && self.answer == Answer::Head;
        let may_wait = self.waits || self.may_take_s == ANY_TIME || is_dialogue;
        !(may_wait || self.is_doubted || self.answer == Answer::Begun)
    }

    /// Makes the session with what is known. `status` says what happened if there was no response.
    pub(super) fn close(self, status: ResponseStatus) -> SessionBox {
        let is_answered = self.answer != Answer::Nothing;
        let mut session = self.into_session();
        if !is_answered {
            session.status = status;
        }
        session
    }

    /// Makes the session of a request whose connection has ended.
    pub(super) fn cut_off(mut self, ending: Ending) -> SessionBox {
        let Ending { by, time, is_all_seen: _ } = ending;
        match (by, self.answer) {
            _ if !self.is_owed() => self.leave(time),
            (Direction::ToServer, Answer::Head) if !self.waits_behind_head(time) => {}
            (Direction::ToServer, _) => {
                self.give_up(time);
                self.session().texts.set(Text::Exception, GIVEN_UP);
            }
            // That is the server's answer, so the request counts as answered.
            (Direction::ToClient, Answer::Nothing) => {
                self.ends_at(time);
                let session = self.session();
                (session.l7_type, session.status) = (L7Type::Session, ResponseStatus::ServerError);
                session.texts.set(Text::Exception, CLOSED);
            }
            // The head was all that there is.
            (Direction::ToClient, _) => {}
        }
        self.into_session()
    }

    /// The server has closed the connection although a response was not complete.
    pub(super) fn break_off(&mut self) {
        if self.answer == Answer::Nothing || self.waits || self.is_doubted {
            return;
        }
        let session = self.session();
        if !session.has_failed() {
            session.status = ResponseStatus::ServerError;
            session.texts.set(Text::Exception, BROKEN_OFF);
        }
    }

    /// The request will not be answered, or its response will not be completed.
    pub(super) fn fail(&mut self, time: u64, outcome: &Outcome) {
        let is_given_up = self.is_owed()
            && match outcome.status {
                ResponseStatus::Timeout => true,
                ResponseStatus::Unknown => self.answer == Answer::Head && self.waits_behind_head(time),
                _ => false,
            };
        let is_answered = self.answer != Answer::Nothing;
        let session = self.session();
        session.end_time = session.end_time.max(time);
        let (status, code) = (session.status, session.response_code);
        session.set_outcome(outcome);
        if is_answered {
            session.response_code = code;
        }
        if is_given_up {
            self.give_up(time);
        } else if is_answered && outcome.status == ResponseStatus::Unknown {
            session.status = status;
        } else if outcome.status == ResponseStatus::Timeout {
            session.status = ResponseStatus::Unknown;
            self.leave(time);
        }
    }

    fn waits_behind_head(&self, time: u64) -> bool {
        let Kept::Whole(session) = &self.request else { return false };
        time.saturating_sub(session.end_time) >= HEAD_IS_ENOUGH_US
    }

    /// The client has waited until this time and got nothing of what it asked for.
    fn give_up(&mut self, time: u64) {
        self.ends_at(time);
        let session = self.session();
        (session.l7_type, session.status) = (L7Type::Request, ResponseStatus::Timeout);
    }

    /// The client needs no response any more, or nothing is known of it.
    fn leave(&mut self, time: u64) {
        if self.waits && self.answer == Answer::Nothing && !self.is_doubted {
            self.ends_at(time);
        }
    }

    /// The request has waited until this time.
    fn ends_at(&mut self, time: u64) {
        self.arrived(time);
        let session = self.session();
        session.end_time = session.end_time.max(time);
    }

    /// The request as it counts if it was still waiting for its response at this time.
    pub(super) fn pending(&self, time: u64) -> Option<SessionBox> {
        let since = match &self.request {
            Kept::Whole(session) => session.end_time,
            Kept::Note(note) => note.start_time,
        };
        let patience = PENDING_AFTER_US + u64::from(self.may_take_s) * 1_000_000;
        if !self.is_owed() || self.goes_on || since.saturating_add(patience) > time {
            return None;
        }
        let mut session = match &self.request {
            Kept::Whole(session) => session.clone(),
            Kept::Note(note) => note.session(),
        };
        (session.end_time, session.is_pending) = (time, true);
        Some(session)
    }
}
