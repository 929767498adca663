//! The ZooKeeper client protocol: operations on nodes, their errors, and watch notifications. Node data,
//! credentials and pings are skipped.

use metaflow_schema::enums::L7Protocol;

use crate::parser::framed::{Codec, Frame, Outstanding, Probe, Scrutiny, frame_if};
use crate::parser::operation::Operation;
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::text::{TEXT_MAX, is_printable};
use crate::parser::{Message, Outcome, Protocol, Request};
use crate::{Config, Text, redact};

pub(crate) static PROTOCOL: Protocol = Protocol {
    signatures: &[|at, byte| matches!((at, byte), (0, 0) | (1, ..=0x0f) | (4, ..0x80) | (2 | 3 | 5.., _))],
    ..Protocol::framed::<ZooKeeper>(L7Protocol::ZooKeeper, &[2181])
};

/// The default limit is 1 MiB, but it is often raised.
const SIZE_MAX: u32 = 64 << 20;
/// Reserved transaction IDs. A connect request has none, but has its version, 0, in that place.
const CONNECT_ID: i32 = 0;
const NOTIFICATION_ID: i32 = -1;
const PING_ID: i32 = -2;
const RESERVED_ID_MIN: i32 = -8;

const EXISTS: i32 = 3;
const MULTI: i32 = 14;
const NO_NODE: i32 = -101;

#[derive(Default)]
struct ZooKeeper {
    /// The opcode of each request. `None` for a connect request.
    outstanding: Outstanding<Option<i32>>,
}

impl Codec for ZooKeeper {
    const HEAD_MAX: usize = 2 * 1024;

    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        let mut reader = Reader::new(bytes);
        let size = reader.u32_be()?;
        if !(8..=SIZE_MAX).contains(&size) || (!from_client && scrutiny > Scrutiny::Resync) {
            return Some(Step::Lost);
        }
        let id = reader.i32_be()?;
        let is_valid = if scrutiny == Scrutiny::InSync {
            id >= RESERVED_ID_MIN
        } else if !from_client && id == CONNECT_ID && !matches!(size, 20 | 21 | 36 | 37) {
            // Four zero bytes are common, so only the size tells a connect response from other data.
            false
        } else if !from_client {
            matches!(id, NOTIFICATION_ID | PING_ID) || self.outstanding.contains(id.cast_unsigned())
        } else if id == CONNECT_ID && matches!(size, 28 | 29 | 44 | 45) {
            // A transaction ID, the timeout, a session ID, and a password that fills the rest.
            let (_, timeout_ms, _) = (reader.skip(8)?, reader.u32_be()?, reader.skip(8)?);
            (1..=86_400_000).contains(&timeout_ms) && reader.u32_be()? == (size - 28) & !1
        } else {
            match operation(reader.i32_be()?) {
                Some((_, true)) if size > 12 && id >= 0 => match reader.u32_be()? {
                    length @ 1..900 if length <= size - 12 => {
                        let path = reader.bytes(length as usize)?;
                        path.starts_with(b"/") && (scrutiny < Scrutiny::AnyPort || is_printable(path))
                    }
                    _ => false,
                },
                Some((_, false)) if scrutiny == Scrutiny::Resync => id >= RESERVED_ID_MIN,
                Some(("ping", _)) => (size, id) == (8, PING_ID),
                _ => false,
            }
        };
        frame_if(is_valid, size + 4)
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let mut reader = Reader::at(frame.bytes, 4);
        let id = reader.i32_be().filter(|id| *id != PING_ID)?;
        let envelope = frame.with_id(id.cast_unsigned());
        if frame.from_client {
            // Some clients number their requests from 0.
            let is_connect =
                id == CONNECT_ID && frame.envelope.length >= 32 && reader.rest().get(8) != Some(&b'/');
            let opcode = reader.i32_be().filter(|_| !is_connect);
            let (name, has_path) =
                opcode.map_or(Some(("connect", false)), operation).unwrap_or(("unknown", false));
            // The first operation of a transaction follows a header of its own.
            let has_path = has_path || (opcode == Some(MULTI) && reader.skip(9).is_some());
            let path = reader.prefixed_u32_be().filter(|_| has_path).unwrap_or_default();
            self.outstanding.insert(envelope.id, opcode);
            let number = id.try_into().unwrap_or(0);
            out.push(Message::Request(Request { number, ..describe(config, name, path).request(envelope) }));
        } else if id == NOTIFICATION_ID {
            reader.skip(20)?;
            out.push(
                describe(config, "notification", reader.prefixed_u32_be()?).push(envelope, Outcome::NORMAL),
            );
        } else {
            let outcome = match self.outstanding.remove(envelope.id) {
                // The granted timeout.
                Some(None) if reader.i32_be()? > 0 => Outcome::NORMAL,
                Some(None) => classify(-112),
                opcode => outcome(opcode.flatten(), reader).unwrap_or(Outcome::UNKNOWN),
            };
            out.push(Operation::new(config, "").response(envelope, outcome));
        }
        Some(())
    }
}

fn describe<'a>(config: &'a Config, name: &str, path: &[u8]) -> Operation<'a> {
    let mut operation = Operation::new(config, name);
    operation.texts.set_bytes(Text::RequestResource, &redact::url(config, path, TEXT_MAX), TEXT_MAX);
    operation
}

/// Returns an operation's name and whether its first argument is a path.
fn operation(opcode: i32) -> Option<(&'static str, bool)> {
    Some(match opcode {
        1 | 15 | 19 | 21 => ("create", true),
        2 => ("delete", true),
        EXISTS => ("exists", true),
        4 => ("getData", true),
        5 => ("setData", true),
        6 => ("getACL", true),
        7 => ("setACL", true),
        8 | 12 => ("getChildren", true),
        9 => ("sync", true),
        11 => ("ping", false),
        MULTI => ("multi", false),
        16 => ("reconfig", false),
        17 => ("checkWatches", true),
        18 => ("removeWatches", true),
        22 => ("multiRead", false),
        100 => ("auth", false),
        101 | 105 => ("setWatches", false),
        102 => ("sasl", false),
        103 => ("getEphemerals", true),
        104 => ("getAllChildrenNumber", true),
        106 => ("addWatch", true),
        -11 => ("closeSession", false),
        _ => return None,
    })
}

fn outcome(opcode: Option<i32>, mut reply: Reader<'_>) -> Option<Outcome> {
    let (_transaction, mut code) = (reply.skip(8)?, reply.i32_be()?);
    // A failed transaction has an error result for each operation, with 0 for those before the culprit.
    while opcode == Some(MULTI) && code == 0 && reply.i32_be() == Some(-1) && reply.u8() == Some(0) {
        (code, _) = (reply.i32_be()?, reply.skip(4)?);
    }
    let is_expected = code == 0 || (opcode == Some(EXISTS) && code == NO_NODE);
    Some(if is_expected { Outcome { code, ..Outcome::NORMAL } } else { classify(code) })
}

fn classify(code: i32) -> Outcome {
    let name = match code {
        -4 => "ConnectionLoss",
        -6 => "Unimplemented",
        -7 => "OperationTimeout",
        -8 => "BadArguments",
        NO_NODE => "NoNode",
        -102 => "NoAuth",
        -103 => "BadVersion",
        -108 => "NoChildrenForEphemerals",
        -110 => "NodeExists",
        -111 => "NotEmpty",
        -112 => "SessionExpired",
        -114 => "InvalidACL",
        -115 => "AuthFailed",
        -118 => "SessionMoved",
        _ => "",
    };
    // Codes from -100 down are API errors.
    Outcome::error(code <= -100 || matches!(code, -6 | -8), code, name)
}
