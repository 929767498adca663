//! Parses client messages: startup packets, queries and extended query messages. The latter are accumulated
//! until one completes a request.

use std::collections::VecDeque;
use std::sync::Arc;

use super::message::{CANCEL, Frame, GSSENC_REQUEST, SSL_REQUEST};
use super::reply::ExpectedReply;
use crate::database::sql::{self, Dialect};
use crate::database::statements::{Statement, Statements};
use crate::parser::reader::Reader;
use crate::parser::text::{NAME_MAX, text};
use crate::parser::{Context, Envelope, Request};
use crate::{Text, Texts};

/// Maximum number of tracked portals. Almost always, only the unnamed one is used.
const PORTALS_MAX: usize = 8;

/// Client state that later messages depend on.
#[derive(Default)]
pub(super) struct Commands {
    database: String,
    statements: Statements<Vec<u8>>,
    /// Portals by name, with the statement that each runs.
    portals: VecDeque<(Vec<u8>, Option<Arc<Statement>>)>,
    group: Option<Group>,
}

/// Messages that do not form a complete request yet.
struct Group {
    request: Request,
    /// The last message of the server's reply, if no Execute follows.
    ends: u8,
    /// Rank of the message that named the group; a higher-ranked message replaces the name.
    rank: u8,
}

/// A request and the kind of reply that it expects.
pub(super) struct ParsedRequest {
    pub(super) request: Request,
    pub(super) awaited: ExpectedReply,
}

/// The effect of a client message.
pub(super) enum ClientMessage {
    /// An ignored message, such as a password.
    Ignored,
    /// A continuation of the last request.
    Continuation,
    /// Part of a request that is not complete yet.
    Group,
    EncryptionRequest,
    /// The previously accumulated request, and the one in this message.
    Requests([Option<ParsedRequest>; 2]),
    /// The end of a pipeline, with the request accumulated before it.
    Sync(Option<ParsedRequest>),
    OneWay(Request),
}

impl Commands {
    pub(super) fn discard_group(&mut self) {
        self.group = None;
    }

    pub(super) fn has_group(&self) -> bool {
        self.group.is_some()
    }

    /// Returns the accumulated messages as a request without an Execute.
    pub(super) fn flush(&mut self) -> Option<ParsedRequest> {
        let Group { request, ends, .. } = self.group.take()?;
        Some(ParsedRequest { request, awaited: ExpectedReply::Step { ends } })
    }

    /// Extends the accumulated messages. Returns false if there are none.
    pub(super) fn extend(&mut self, more: Envelope) -> bool {
        let Some(group) = &mut self.group else { return false };
        let envelope = &mut group.request.envelope;
        envelope.end_time = envelope.end_time.max(more.end_time);
        envelope.length += more.length;
        envelope.captured += more.captured;
        true
    }

    pub(super) fn message(
        &mut self,
        ctx: &Context<'_>,
        frame: &Frame<'_>,
        envelope: Envelope,
    ) -> ClientMessage {
        match frame.kind {
            0 => self.start(frame, envelope),
            b'Q' => {
                let before = self.flush();
                let mut request = self.plain("QUERY", envelope);
                describe(ctx, &frame.text(frame.body, sql::STATEMENT_MAX), &mut request);
                ClientMessage::Requests([
                    before,
                    Some(ParsedRequest { request, awaited: ExpectedReply::Ready }),
                ])
            }
            b'F' => {
                let request = self.plain("FUNCTION_CALL", envelope);
                ClientMessage::Requests([
                    self.flush(),
                    Some(ParsedRequest { request, awaited: ExpectedReply::Ready }),
                ])
            }
            b'P' => self.parse(ctx, frame, envelope),
            b'B' => self.bind(frame, envelope),
            b'E' => self.execute(frame, envelope),
            b'D' => self.step("DESCRIBE", 2, b'n', envelope),
            b'C' => {
                if let [b'S', name @ ..] = frame.body {
                    self.statements.remove(Reader::new(name).c_string());
                }
                self.step("CLOSE", 1, b'3', envelope)
            }
            b'H' => ClientMessage::Requests([self.flush(), None]),
            b'S' => ClientMessage::Sync(self.flush()),
            b'd' | b'c' | b'f' => ClientMessage::Continuation,
            b'X' => ClientMessage::OneWay(Request { one_way: true, ..self.plain("TERMINATE", envelope) }),
            _ => ClientMessage::Ignored,
        }
    }

    fn plain(&self, name: &str, envelope: Envelope) -> Request {
        let mut texts = Texts::default();
        texts.set(Text::RequestType, name);
        texts.set(Text::RequestDomain, &self.database);
        Request { envelope, version: "3.0", texts, ..Request::default() }
    }

    fn start(&mut self, frame: &Frame<'_>, envelope: Envelope) -> ClientMessage {
        match frame.code() {
            SSL_REQUEST | GSSENC_REQUEST => return ClientMessage::EncryptionRequest,
            CANCEL => {
                return ClientMessage::OneWay(Request { one_way: true, ..self.plain("CANCEL", envelope) });
            }
            _ => {}
        }
        let (mut user, mut database, mut program) = (&b""[..], &b""[..], &b""[..]);
        let mut reader = Reader::at(frame.body, 4);
        while !reader.rest().is_empty() {
            let (name, value) = (reader.c_string(), reader.c_string());
            match name {
                b"user" => user = value,
                b"database" => database = value,
                b"application_name" => program = value,
                _ => {}
            }
        }
        // The database defaults to the user's name.
        self.database = text(if database.is_empty() { user } else { database }, NAME_MAX);
        let mut request = self.plain("LOGIN", envelope);
        let line = format!("Login username: {} db: {}", text(user, NAME_MAX), self.database);
        request.texts.set(Text::RequestResource, &line);
        request.texts.set(Text::Endpoint, &line);
        request.texts.set_bytes(Text::UserAgent, program, NAME_MAX);
        ClientMessage::Requests([None, Some(ParsedRequest { request, awaited: ExpectedReply::Login })])
    }

    /// Accumulates an extended query message that does not complete a request.
    fn step(&mut self, name: &str, rank: u8, ends: u8, envelope: Envelope) -> ClientMessage {
        if !self.extend(envelope) {
            self.group = Some(Group { request: self.plain(name, envelope), ends, rank });
        }
        if let Some(group) = &mut self.group {
            group.ends = ends;
            if rank > group.rank {
                group.rank = rank;
                group.request.texts.set(Text::RequestType, name);
            }
        }
        ClientMessage::Group
    }

    fn parse(&mut self, ctx: &Context<'_>, frame: &Frame<'_>, envelope: Envelope) -> ClientMessage {
        // If two statements follow each other without an Execute, the first was only prepared.
        let before = match &self.group {
            Some(group) if group.rank == 4 => self.flush(),
            _ => None,
        };
        self.step("PARSE", 4, b'1', envelope);
        let mut reader = Reader::new(frame.body);
        let name = reader.c_string();
        let Some(Group { request, .. }) = &mut self.group else { return ClientMessage::Group };
        describe(ctx, &frame.text(reader.rest(), sql::STATEMENT_MAX), request);
        let statement = Statement::new(request.texts.request_resource(), request.texts.endpoint(), 0);
        if name.len() <= NAME_MAX {
            self.statements.insert(name.to_vec(), statement.as_ref());
        }
        match before {
            Some(before) => ClientMessage::Requests([Some(before), None]),
            None => ClientMessage::Group,
        }
    }

    fn bind(&mut self, frame: &Frame<'_>, envelope: Envelope) -> ClientMessage {
        let mut reader = Reader::new(frame.body);
        let (portal, name) = (reader.c_string(), reader.c_string());
        let statement = self.statements.get(name).cloned();
        self.portals.retain(|(known, _)| known != portal);
        if self.portals.len() >= PORTALS_MAX {
            self.portals.pop_front();
        }
        self.portals.push_back((portal.to_vec(), statement));
        self.step("BIND", 3, b'2', envelope)
    }

    fn execute(&mut self, frame: &Frame<'_>, envelope: Envelope) -> ClientMessage {
        self.step("EXECUTE", 5, b'C', envelope);
        let Some(Group { mut request, .. }) = self.group.take() else { return ClientMessage::Group };
        let name = Reader::new(frame.body).c_string();
        let portal = self.portals.iter().rev().find(|(portal, _)| portal == name);
        if let Some((_, Some(statement))) = portal
            && request.texts.request_resource().is_empty()
        {
            request.texts.set(Text::RequestResource, &statement.text);
            request.texts.set(Text::Endpoint, &statement.endpoint);
        }
        ClientMessage::Requests([None, Some(ParsedRequest { request, awaited: ExpectedReply::Execute })])
    }
}

fn describe(ctx: &Context<'_>, statement: &str, request: &mut Request) {
    sql::describe(ctx.config, statement, Dialect::PostgreSql, &mut request.texts);
}

/// Whether a message is definitely from a client. With `well_known_port`, weaker evidence is enough.
pub(super) fn is_client_message(frame: &Frame<'_>, well_known_port: bool) -> bool {
    let whole = frame.body.len() == frame.body_length;
    let mut reader = Reader::new(frame.body);
    match frame.kind {
        b'Q' => {
            let statement = reader.c_string();
            let ends = reader.rest().is_empty() && (!whole || frame.body.last() == Some(&0));
            let readable =
                || statement.iter().take(32).all(|byte| !byte.is_ascii_control() || *byte >= b'\t');
            ends && (sql::begins_with_verb(statement) || (well_known_port && readable()))
        }
        b'P' => {
            let (name, statement) = (reader.c_string(), reader.c_string());
            name.len() < 64 && (sql::begins_with_verb(statement) || (well_known_port && statement.is_empty()))
        }
        // The portal and statement names, followed by small format counts.
        b'B' => {
            let (_portal, _statement) = (reader.c_string(), reader.c_string());
            well_known_port && reader.u8() == Some(0)
        }
        b'X' => well_known_port,
        _ => false,
    }
}
