//! The MongoDB wire protocol: commands in `OP_MSG` and `OP_QUERY`, and their replies. Compressed messages are
//! counted but not decompressed.

mod bson;

use std::collections::VecDeque;

use metaflow_schema::enums::L7Protocol;

use self::bson::{Document, Value};
use crate::parser::framed::{Codec, Frame, Outstanding, Probe, Scrutiny, frame_if};
use crate::parser::operation::{Operation, key};
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::text::{NAME_MAX, TEXT_MAX, text};
use crate::parser::{Envelope, Message, Outcome, Protocol, Request};
use crate::{Config, Text};

pub(crate) static PROTOCOL: Protocol = Protocol {
    signatures: &[|at, byte| at != 3 || byte == 0],
    ..Protocol::framed::<MongoDb>(L7Protocol::MongoDb, &[27017, 27018, 27019])
};

const HEADER: usize = 16;
/// Servers reject longer messages.
const SIZE_MAX: u32 = 48_000_000;
/// Maximum number of tailable cursors remembered per connection.
const CURSORS_MAX: usize = 16;

const OP_REPLY: u32 = 1;
const OP_QUERY: u32 = 2004;
const OP_GET_MORE: u32 = 2005;
const OP_COMPRESSED: u32 = 2012;
const OP_MSG: u32 = 2013;

/// `OP_MSG` flags: the sender does not wait for the peer, and all flags that are defined.
const MORE_TO_COME: u32 = 1 << 1;
const FLAGS: u32 = 1 | MORE_TO_COME | 1 << 16;
/// `OP_REPLY` flag: the only document describes an error.
const QUERY_FAILURE: u32 = 1 << 1;

/// Commands whose value is a collection. Other values may be user names or code.
#[rustfmt::skip]
const COLLECTION_COMMANDS: [&str; 17] = [
    "aggregate", "collMod", "collStats", "count", "create", "createIndexes", "delete", "distinct", "drop",
    "dropIndexes", "find", "findAndModify", "insert", "killCursors", "listIndexes", "mapReduce", "update",
];

#[derive(Default)]
struct MongoDb {
    /// The last reply, if the server streams further replies to it.
    streamed_reply: Option<u32>,
    /// The last request, if it is compressed and has no reply yet. It may not expect one.
    compressed_request: Option<u32>,
    /// The commands in `OP_QUERY`. Replies to other queries hold the user's documents.
    legacy_commands: Outstanding<()>,
    /// Whether the last request opens a cursor that waits.
    awaits_data: bool,
    /// Cursors that wait for new documents, such as change streams.
    tailable_cursors: VecDeque<i64>,
}

impl Codec for MongoDb {
    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        let mut reader = Reader::new(bytes);
        let size = reader.u32_le()?;
        if !(HEADER as u32 + 5..=SIZE_MAX).contains(&size) {
            return Some(Step::Lost);
        }
        let (_id, response_to, opcode) = (reader.u32_le()?, reader.u32_le()?, reader.u32_le()?);
        let is_request = matches!(response_to, 0 | u32::MAX);
        // A client's first request may have the ID 0, so only detection relies on `response_to`.
        let is_sender = scrutiny <= Scrutiny::Resync || is_request == from_client;
        let is_valid = match opcode {
            OP_MSG => reader.u32_le()? & !FLAGS == 0 && reader.u8()? <= 1,
            OP_COMPRESSED => matches!(reader.u32_le()?, OP_REPLY | OP_QUERY | OP_MSG),
            OP_QUERY => from_client && reader.u32_le()? < 256,
            OP_REPLY => !from_client && scrutiny <= Scrutiny::Resync && reader.u32_le()? < 16,
            2001 | 2002 | OP_GET_MORE | 2006 | 2007 => from_client && scrutiny < Scrutiny::AnyPort,
            _ => false,
        };
        frame_if(is_sender && is_valid, size)
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let mut reader = Reader::at(frame.bytes, 4);
        let (id, response_to, opcode) = (reader.u32_le()?, reader.u32_le()?, reader.u32_le()?);
        let flags = reader.u32_le()?;
        let more_to_come = opcode == OP_MSG && flags & MORE_TO_COME != 0;
        if frame.from_client {
            self.finish(config, out);
            self.compressed_request = (opcode == OP_COMPRESSED).then_some(id);
            self.awaits_data =
                opcode == OP_MSG && body(reader).is_some_and(|body| body.integer("awaitData") == Some(1));
            let request = self.request(config, opcode, reader, frame.with_id(id));
            let one_way = request.one_way || more_to_come;
            out.push(Message::Request(Request { one_way, number: id.into(), ..request }));
            return Some(());
        }
        self.compressed_request = None;
        let previous = std::mem::replace(&mut self.streamed_reply, more_to_come.then_some(id));
        if previous == Some(response_to) {
            return Some(());
        }
        let is_command = self.legacy_commands.remove(response_to).is_some();
        let first_document = || Document::new(Reader::at(reader.rest(), 16).rest());
        let outcome = match opcode {
            OP_MSG => body(reader).map_or(Outcome::UNKNOWN, |reply| self.outcome(config, reply)),
            OP_REPLY if flags & QUERY_FAILURE != 0 => error(config, first_document(), "$err"),
            OP_REPLY if is_command => self.outcome(config, first_document()),
            OP_REPLY => Outcome::NORMAL,
            _ => Outcome::UNKNOWN,
        };
        out.push(Operation::new(config, "").response(frame.with_id(response_to), outcome));
        Some(())
    }

    fn finish(&mut self, _config: &Config, out: &mut Vec<Message>) {
        out.extend(self.compressed_request.take().map(|id| Message::Failed {
            envelope: Envelope { id: id.into(), ..Envelope::default() },
            outcome: Outcome::UNKNOWN,
        }));
    }
}

impl MongoDb {
    /// `reader` is positioned after the flags.
    fn request(
        &mut self,
        config: &Config,
        opcode: u32,
        mut reader: Reader<'_>,
        envelope: Envelope,
    ) -> Request {
        let (name, one_way) = match opcode {
            OP_MSG => {
                let command = body(reader).and_then(|body| self.command(config, body, b"", envelope));
                return command.unwrap_or_else(|| Operation::new(config, "OP_MSG").request(envelope));
            }
            OP_QUERY => ("OP_QUERY", false),
            OP_GET_MORE => ("OP_GET_MORE", false),
            OP_COMPRESSED => return Operation::new(config, "OP_COMPRESSED").request(envelope),
            2001 => ("OP_UPDATE", true),
            2002 => ("OP_INSERT", true),
            2006 => ("OP_DELETE", true),
            _ => {
                return Request {
                    one_way: true,
                    ..Operation::new(config, "OP_KILL_CURSORS").request(envelope)
                };
            }
        };
        let mut namespace = reader.c_string().splitn(2, |byte| *byte == b'.');
        let (database, collection) = (namespace.next().unwrap_or_default(), namespace.next());
        if opcode == OP_QUERY && collection == Some(b"$cmd") {
            self.legacy_commands.insert(envelope.id, ());
            let query = Document::new(Reader::at(reader.rest(), 8).rest());
            let command = query.document("$query").unwrap_or(query);
            if let Some(request) = self.command(config, command, database, envelope) {
                return request;
            }
        }
        let mut operation = Operation::new(config, name);
        operation.set(Text::RequestDomain, database);
        operation.target(key::COLLECTION, collection.unwrap_or_default());
        Request { one_way, ..operation.request(envelope) }
    }

    fn command(
        &self,
        config: &Config,
        command: Document<'_>,
        database: &[u8],
        envelope: Envelope,
    ) -> Option<Request> {
        let (name, value) = command.elements().next()?;
        let mut operation = Operation::new(config, name);
        let database = command.string("$db").unwrap_or(database);
        operation.set(Text::RequestDomain, database);
        operation.attribute(key::NAMESPACE, database);
        let mut long_poll = command.get("maxAwaitTimeMS").is_some();
        match value {
            Value::Integer(cursor) if name == b"getMore" => {
                operation.target(key::COLLECTION, command.string("collection").unwrap_or_default());
                // Servers accept this limit only for cursors that wait.
                long_poll = command.get("maxTimeMS").is_some() || self.tailable_cursors.contains(&cursor);
            }
            Value::String(collection)
                if COLLECTION_COMMANDS.iter().any(|known| known.as_bytes().eq_ignore_ascii_case(name)) =>
            {
                operation.target(key::COLLECTION, collection);
                if let Some(filter) = command.document("filter").or_else(|| command.document("query")) {
                    let resource = format!("{} {}", text(collection, NAME_MAX), filter.shape(config));
                    operation.texts.set_bytes(Text::RequestResource, resource.as_bytes(), TEXT_MAX);
                }
            }
            _ => {}
        }
        let driver = command.document("client").and_then(|client| client.document("driver")?.string("name"));
        operation.set(Text::UserAgent, driver.unwrap_or_default());
        Some(Request { long_poll, ..operation.request(envelope) })
    }

    fn outcome(&mut self, config: &Config, reply: Document<'_>) -> Outcome {
        if let Some(cursor) = reply.document("cursor") {
            self.remember_if_tailable(cursor);
        }
        // Errors are short, so a reply whose `ok` was not captured has succeeded.
        let failure = (reply.integer("ok") == Some(0))
            .then_some(reply)
            .or_else(|| reply.document("writeErrors")?.document("0"))
            .or_else(|| reply.document("writeConcernError"));
        failure.map_or(Outcome::NORMAL, |failure| error(config, failure, "errmsg"))
    }

    /// A cursor that stays open without returning anything is tailable, and so is every change stream.
    fn remember_if_tailable(&mut self, cursor: Document<'_>) {
        let batch = cursor.document("firstBatch").or_else(|| cursor.document("nextBatch"));
        let is_empty = batch.is_some_and(|batch| batch.elements().next().is_none());
        if let Some(id) = cursor.integer("id").filter(|id| *id != 0 && !self.tailable_cursors.contains(id))
            && (self.awaits_data || is_empty || cursor.get("postBatchResumeToken").is_some())
        {
            self.tailable_cursors.truncate(CURSORS_MAX - 1);
            self.tailable_cursors.push_front(id);
        }
    }
}

fn error(config: &Config, failure: Document<'_>, message_field: &str) -> Outcome {
    let code = failure.integer("code").and_then(|code| code.try_into().ok()).unwrap_or(0);
    let message = failure.string(message_field).unwrap_or_default();
    match failure.string("codeName") {
        // The message is all names and values.
        _ if code == 11_000 && config.redact => Outcome::error(true, code, "DuplicateKey"),
        name => Outcome::error(!is_server_error(code), code, &text(name.unwrap_or_default(), NAME_MAX))
            .with_message(config, message),
    }
}

/// Finds the command or reply among the sections of an `OP_MSG`.
fn body(mut sections: Reader<'_>) -> Option<Document<'_>> {
    while sections.u8()? != 0 {
        let length = sections.u32_le()?.checked_sub(4)?;
        sections.skip(length as usize)?;
    }
    Some(Document::new(sections.rest()))
}

/// Whether the code stands for an internal, network, timeout, replication or resource problem. Most of the
/// thousands of other codes reject the command itself.
fn is_server_error(code: i32) -> bool {
    matches!(
        code,
        1 | 6..=8 | 24 | 50 | 64 | 89 | 91 | 112 | 133 | 134 | 146 | 189 | 202 | 262 | 9_001 | 10_107
            | 11_600..=11_602 | 13_435 | 13_436 | 14_031
    )
}
