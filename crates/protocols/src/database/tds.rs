//! SQL Server's TDS protocol, version 7.2 and later: SQL batches, procedure calls, prepared statements and
//! errors. Parameters and rows are skipped. Encrypted connections and MARS are not parsed.

mod token;

use std::sync::Arc;

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use super::sql::{self, Dialect, STATEMENT_MAX};
use super::statements::{Statement, Statements};
use crate::parser::framed::{Codec, Frame, Probe, Scrutiny, frame_if};
use crate::parser::operation::Operation;
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::text::{NAME_MAX, mark_truncated, normalized};
use crate::parser::{Message, Outcome, Pairing, Protocol, Request, Response, ResponseMore};
use crate::{Config, Text, is_tls};

pub(crate) static PROTOCOL: Protocol = Protocol {
    signatures: &[|at, byte| {
        matches!((at, byte), (0, SQL_BATCH | RPC | PRELOGIN) | (1, ..0x20) | (2..=5, _) | (6, 0 | 1) | (7, 0))
    }],
    ..Protocol::framed::<Tds>(L7Protocol::SqlServer, &[1433])
};

const HEADER: usize = 8;
const END_OF_MESSAGE: u8 = 0x01;

const SQL_BATCH: u8 = 1;
const RPC: u8 = 3;
const RESULT: u8 = 4;
const ATTENTION: u8 = 6;
const BULK_LOAD: u8 = 7;
const TRANSACTION: u8 = 14;
const LOGIN: u8 = 16;
const SSPI: u8 = 17;
const PRELOGIN: u8 = 18;

/// The system procedures that have a number, starting with 1.
#[rustfmt::skip]
const PROCEDURES: [&str; 15] = [
    "sp_cursor", "sp_cursoropen", "sp_cursorprepare", "sp_cursorexecute", "sp_cursorprepexec",
    "sp_cursorunprepare", "sp_cursorfetch", "sp_cursoroption", "sp_cursorclose", "sp_executesql",
    "sp_prepare", "sp_execute", "sp_prepexec", "sp_prepexecrpc", "sp_unprepare",
];

/// A connection has one request at a time, so all have the ID 0.
#[derive(Default)]
struct Tds {
    /// Whether more packets of the client's message follow.
    is_mid_request: bool,
    state: State,
    database: String,
    /// The statement that the current request prepares.
    preparing: Option<Arc<Statement>>,
    prepared: Statements<u32>,
    is_encrypted: bool,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    Waiting,
    Responding,
    /// The response has had an error.
    Failed,
}

impl Codec for Tds {
    /// The largest packet, because a response's outcome is at its end.
    const HEAD_MAX: usize = 32 * 1024;
    const PAIRING: Pairing = Pairing::ReusedId;

    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        let mut reader = Reader::new(bytes);
        let [kind, status, high, low, next] = reader.array()?;
        // Clients encrypt their login even if nothing else is encrypted.
        if is_tls(bytes) {
            return frame_if(scrutiny == Scrutiny::InSync, u64::from(u16::from_be_bytes([low, next])) + 5);
        }
        let (size, [_, _packet, window]) = (u16::from_be_bytes([high, low]), reader.array()?);
        let is_sender = match kind {
            SQL_BATCH | RPC | ATTENTION | BULK_LOAD | TRANSACTION | LOGIN | SSPI => from_client,
            RESULT => !from_client,
            _ => kind == PRELOGIN,
        };
        let is_valid = is_sender && status < 0x20 && window == 0 && (8..0x8000).contains(&size);
        let is_certain = match kind {
            _ if !is_valid || scrutiny <= Scrutiny::Resync => is_valid,
            // The first option is always the version, which has six bytes.
            PRELOGIN => from_client && size > 19 && matches!(reader.array()?, [0, 0, 6..=255, 0, 6]),
            SQL_BATCH | RPC => size > 30 && are_headers(&reader.array()?),
            _ => false,
        };
        frame_if(is_certain, size)
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        if is_tls(frame.bytes) {
            self.is_encrypted |= !frame.from_client;
            return None;
        }
        let ([kind, status, ..], payload) = frame.bytes.split_first_chunk::<HEADER>()?;
        let (envelope, has_more) = (frame.envelope, status & END_OF_MESSAGE == 0);
        match *kind {
            RESULT => return self.result(config, frame, payload, has_more, out),
            PRELOGIN | SSPI => {}
            ATTENTION => {
                if std::mem::take(&mut self.state) != State::Idle {
                    let exception = "the client canceled the request".to_owned();
                    let outcome = Outcome { exception, ..Outcome::of(ResponseStatus::Timeout, 0) };
                    out.push(Message::Failed { envelope, outcome });
                }
            }
            _ if std::mem::replace(&mut self.is_mid_request, has_more) => {
                out.push(Message::RequestMore { envelope, has_more });
            }
            _ => {
                self.preparing = None;
                let operation =
                    self.request(config, *kind, Reader::new(payload), has_more || !frame.is_whole())?;
                self.state = State::Waiting;
                out.push(Message::Request(Request { has_more, ..operation.request(envelope) }));
            }
        }
        Some(())
    }

    fn lose_sync(&mut self, from_client: bool, _out: &mut Vec<Message>) {
        if from_client {
            self.is_mid_request = false;
        } else {
            self.state = State::Idle;
        }
    }

    fn is_opaque(&self) -> bool {
        self.is_encrypted
    }
}

impl Tds {
    /// Returns `None` if this is not the first packet of a request.
    fn request<'a>(
        &mut self,
        config: &'a Config,
        kind: u8,
        mut body: Reader<'_>,
        is_cut: bool,
    ) -> Option<Operation<'a>> {
        if matches!(kind, SQL_BATCH | RPC | TRANSACTION) {
            body.rest().first_chunk().filter(|start| are_headers(start))?;
            let length = body.u32_le()?;
            body.skip(length as usize - 4)?;
        }
        let name = match kind {
            SQL_BATCH => "SQL_BATCH",
            RPC => "RPC",
            BULK_LOAD => "BULK_LOAD",
            LOGIN => "LOGIN",
            _ => match body.u16_le() {
                Some(5) => "BEGIN",
                Some(7) => "COMMIT",
                Some(8) => "ROLLBACK",
                _ => "TRANSACTION",
            },
        };
        let mut operation = Operation::new(config, name);
        operation.set(Text::RequestDomain, self.database.as_bytes());
        if kind == SQL_BATCH {
            describe_statement(&mut operation, body.rest(), is_cut);
        } else if kind == RPC {
            self.call(body, &mut operation);
        }
        Some(operation)
    }

    fn call(&mut self, mut body: Reader<'_>, operation: &mut Operation<'_>) -> Option<()> {
        let procedure = match body.u16_le()? {
            u16::MAX => (*PROCEDURES.get(usize::from(body.u16_le()?).checked_sub(1)?)?).to_owned(),
            length => token::utf16(body.bytes(2 * usize::from(length))?, NAME_MAX),
        };
        operation.texts.set(Text::RequestResource, &procedure);
        operation.texts.set(Text::Endpoint, &format!("EXECUTE {}", normalized(&procedure)));
        // Option flags.
        body.skip(2)?;
        let procedure = procedure.to_ascii_lowercase();
        let position = match procedure.as_str() {
            "sp_executesql" => 0,
            "sp_cursoropen" => 1,
            "sp_prepare" | "sp_prepexec" => 2,
            "sp_execute" | "sp_unprepare" => {
                let handle = Reader::new(parameter(&mut body)?.0).u32_le()?;
                if procedure == "sp_unprepare" {
                    self.prepared.remove(&handle);
                }
                self.prepared.get(&handle)?.describe(&mut operation.texts);
                return Some(());
            }
            _ => return None,
        };
        let (statement, is_cut) = std::iter::from_fn(|| parameter(&mut body)).nth(position)?;
        describe_statement(operation, statement, is_cut);
        if position == 2 {
            self.preparing =
                Statement::new(operation.texts.request_resource(), operation.texts.endpoint(), 0);
        }
        Some(())
    }

    fn result(
        &mut self,
        config: &Config,
        frame: &Frame<'_>,
        tokens: &[u8],
        has_more: bool,
        out: &mut Vec<Message>,
    ) -> Option<()> {
        let before = self.state;
        if before != State::Responding
            && let Some(database) = token::database(tokens)
        {
            self.database = database;
        }
        let end = (!has_more && frame.is_whole()).then_some(tokens);
        if let (Some(handle), Some(statement)) = (end.and_then(token::returned_handle), &self.preparing) {
            self.prepared.insert(handle, Some(statement));
        }
        // Responses to the handshake and to cancellations belong to no reported request.
        if before == State::Idle {
            return None;
        }
        let error = || token::error(config, tokens).or_else(|| token::final_error(end?));
        let failure = if before == State::Failed { None } else { error() };
        self.state = match before == State::Failed || failure.is_some() {
            _ if !has_more => State::Idle,
            true => State::Failed,
            false => State::Responding,
        };
        let (envelope, complete) = (frame.envelope, !has_more);
        out.push(if before == State::Waiting {
            let outcome = failure.unwrap_or(Outcome::NORMAL);
            Message::Response(Response { outcome, complete, ..Response::new(envelope) })
        } else {
            Message::ResponseMore(ResponseMore { envelope, complete, failure, ..ResponseMore::default() })
        });
        Some(())
    }
}

/// Whether these start a request's headers: their total length, and the length and type of the first.
fn are_headers(start: &[u8; 10]) -> bool {
    matches!(start, [22..=255, _, 0, 0, 18..=255, _, 0, 0, 1..=3, 0])
}

fn describe_statement(operation: &mut Operation<'_>, bytes: &[u8], is_cut: bool) {
    let mut statement = token::utf16(bytes, STATEMENT_MAX);
    if is_cut {
        mark_truncated(&mut statement, STATEMENT_MAX);
    }
    sql::describe(operation.config, &statement, Dialect::TransactSql, &mut operation.texts);
}

/// Reads an integer or Unicode parameter. Returns the start of its value and whether the rest is missing.
fn parameter<'a>(body: &mut Reader<'a>) -> Option<(&'a [u8], bool)> {
    const INTEGER: u8 = 0x26;
    const NTEXT: u8 = 0x63;
    const NVARCHAR: u8 = 0xe7;
    const COLLATION: usize = 5;
    let name_length = usize::from(body.u8()?);
    body.skip(2 * name_length + 1)?;
    // All bits set mean null.
    let length = match body.u8()? {
        INTEGER => body.skip(1).and_then(|()| body.u8())?.into(),
        NTEXT => body.skip(4 + COLLATION).and_then(|()| body.u32_le())?,
        NVARCHAR if (body.u16_le()?, body.skip(COLLATION)?).0 == u16::MAX => return chunked(body),
        NVARCHAR => i32::from(body.u16_le()?.cast_signed()).cast_unsigned(),
        _ => return None,
    };
    let length = usize::try_from(length.cast_signed()).unwrap_or(0);
    let value = body.up_to(length);
    Some((value, value.len() < length))
}

/// Like [`parameter`], for the chunks of an `nvarchar(max)`.
fn chunked<'a>(body: &mut Reader<'a>) -> Option<(&'a [u8], bool)> {
    if body.u64_be()? == u64::MAX {
        return Some((&[], false));
    }
    let length = body.u32_le()? as usize;
    let value = body.up_to(length);
    let is_whole = length == 0 || body.u32_le() == Some(0);
    if !is_whole {
        // The following parameters cannot be found.
        body.up_to(usize::MAX);
    }
    Some((value, !is_whole))
}
