//! The Memcached text, meta and binary protocols. Values are skipped. A cache miss or a failed condition is a
//! result, not an error.

use std::collections::VecDeque;

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use crate::parser::framed::{self, Codec, Frame, Probe, Scrutiny, frame_if};
use crate::parser::operation::{Operation, key};
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::text::{NAME_MAX, decimal, is_printable, words};
use crate::parser::{
    DetectionInput, Message, Outcome, PIPELINE_MAX, PIPELINE_RETAINED_CAPACITY, Pairing, Protocol,
    Recognition, Request, Response, ResponseMore,
};
use crate::{Config, Text, redact};

pub(crate) static PROTOCOL: Protocol = Protocol {
    signatures: &[
        |at, byte| matches!((at, byte), (0, REQUEST) | (1, ..=0x24) | (2 | 5..=7, 0) | (3 | 4, _)),
        |at, byte| [b"acgmprsSEV".as_slice(), b"adegprstANT"].get(at).is_none_or(|set| set.contains(&byte)),
    ],
    recognize: &recognize,
    ..Protocol::framed::<Memcached>(L7Protocol::Memcached, &[11211])
};

/// The first byte of binary messages.
const REQUEST: u8 = 0x80;
const RESPONSE: u8 = 0x81;
const HEADER: usize = 24;
/// The highest item size limit that can be configured.
const VALUE_MAX: u64 = 1 << 30;

const STORAGE_COMMANDS: [&str; 6] = ["add", "append", "cas", "prepend", "replace", "set"];
#[rustfmt::skip]
const KEY_COMMANDS: [&str; 13] =
    ["decr", "delete", "gat", "gats", "get", "gets", "incr", "ma", "md", "me", "mg", "ms", "touch"];
#[rustfmt::skip]
const OTHER_COMMANDS: [&str; 10] = [
    "cache_memlimit", "config", "flush_all", "lru", "lru_crawler", "mn", "quit", "slabs", "stats", "version",
];
/// The first words of the lines that end a reply.
#[rustfmt::skip]
const RESULTS: [&str; 21] = [
    "CLIENT_ERROR", "DELETED", "EN", "END", "ERROR", "EX", "EXISTS", "HD", "ME", "MN", "NF", "NOT_FOUND",
    "NOT_STORED", "NS", "OK", "RESET", "SERVER_ERROR", "STORED", "TOUCHED", "VA", "VERSION",
];

#[derive(Default)]
struct Memcached {
    /// The text commands that may still get a reply.
    awaited: VecDeque<Reply>,
    /// The number of values in the current reply, if it has started.
    values: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    Certain,
    Values,
    /// For meta commands with the `q` flag.
    Optional,
    /// For `mn`, which ends a run of those.
    Marker,
}

impl Codec for Memcached {
    /// One line may name hundreds of keys.
    const HEAD_MAX: usize = 16 * 1024;
    const PAIRING: Pairing = Pairing::Order;

    fn measure(&self, probe: Probe<'_>) -> Option<Step> {
        match (*probe.bytes.first()?, probe.from_client) {
            (REQUEST, true) | (RESPONSE, false) => measure_binary(probe),
            (b'a'..=b'z', true) | (b'A'..=b'Z' | b'0'..=b'9', false) => measure_text(probe),
            _ => Some(Step::Lost),
        }
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let line = frame.bytes.split(|byte| *byte == b'\n').next()?;
        match frame.bytes.first()? {
            &REQUEST | &RESPONSE => self.binary(config, frame, out),
            _ if frame.from_client => self.command(config, frame, line, out),
            _ => self.reply(config, frame, line, out),
        }
    }

    fn lose_sync(&mut self, _from_client: bool, _out: &mut Vec<Message>) {
        *self = Self::default();
    }
}

impl Memcached {
    fn command(
        &mut self,
        config: &Config,
        frame: &Frame<'_>,
        line: &[u8],
        out: &mut Vec<Message>,
    ) -> Option<()> {
        let name = words(line).next()?;
        let is_known = is_among(name, &STORAGE_COMMANDS) || is_among(name, &KEY_COMMANDS);
        let is_retrieval = matches!(name, b"get" | b"gets" | b"gat" | b"gats");
        let mut keys = words(line).skip(if name.starts_with(b"gat") { 2 } else { 1 }).filter(|_| is_known);
        let shown = if is_known || is_among(name, &OTHER_COMMANDS) { name } else { b"unknown" };
        let mut operation = describe(config, shown, keys.next().unwrap_or_default());
        let reply = match name {
            _ if is_retrieval => Some(Reply::Values),
            b"quit" => None,
            b"mn" => Some(Reply::Marker),
            [b'm', _] if words(line).skip(2).any(|flag| flag == b"q") => Some(Reply::Optional),
            _ if words(line).skip(if is_known { 2 } else { 1 }).any(|word| word == b"noreply") => None,
            _ => Some(Reply::Certain),
        };
        if let more @ 1.. = keys.filter(|_| is_retrieval).count() {
            operation.number(key::BATCH_OPERATIONS, more + 1);
        }
        let is_repeated = reply == Some(Reply::Optional) && self.awaited.back() == reply.as_ref();
        if self.awaited.len() < PIPELINE_MAX && !is_repeated {
            self.awaited.extend(reply);
        }
        let one_way = matches!(reply, None | Some(Reply::Optional));
        out.push(Message::Request(Request { one_way, ..operation.request(frame.envelope) }));
        Some(())
    }

    fn reply(
        &mut self,
        config: &Config,
        frame: &Frame<'_>,
        line: &[u8],
        out: &mut Vec<Message>,
    ) -> Option<()> {
        let word = words(line).next()?;
        if self.awaited.front() == Some(&Reply::Optional) {
            match self.awaited.get(1) {
                Some(Reply::Marker) if word == b"MN" => drop(self.awaited.pop_front()),
                Some(Reply::Marker) | None => return None,
                // Meta commands get only two-letter codes and errors, and retrievals never get such codes.
                Some(_) if word.len() != 2 && !word.ends_with(b"ERROR") => drop(self.awaited.pop_front()),
                Some(Reply::Values) if word.len() == 2 => return None,
                // The reply could belong to the quiet command or to the next one.
                Some(_) => {
                    *self = Self::default();
                    out.push(Message::Lost);
                    return None;
                }
            }
        }
        let message = line[word.len()..].trim_ascii();
        let outcome = match word {
            b"ERROR" => Outcome::error(true, 0, "ERROR"),
            b"CLIENT_ERROR" => Outcome::error(true, 0, "CLIENT_ERROR").with_message(config, message),
            b"SERVER_ERROR" => Outcome::error(false, 0, "SERVER_ERROR").with_message(config, message),
            _ => Outcome::NORMAL,
        };
        let is_last = !matches!(word, b"VALUE" | b"STAT" | b"ITEM" | b"CONFIG") && !line.starts_with(b"key=");
        let values = self.values.unwrap_or(0).saturating_add((word == b"VALUE").into());
        let result = match RESULTS.iter().find(|result| result.as_bytes() == word) {
            Some(&"END") if self.awaited.front() == Some(&Reply::Values) => format!("hits: {values}"),
            Some(result) if outcome.status == ResponseStatus::Normal => (*result).to_owned(),
            _ => String::new(),
        };
        if is_last {
            self.awaited.pop_front();
            if self.awaited.is_empty() {
                self.awaited.shrink_to(PIPELINE_RETAINED_CAPACITY);
            }
        }
        out.push(self.part(frame, (!is_last).then_some(values), outcome, result));
        Some(())
    }

    /// Builds a response or its continuation. `values` is `None` for the last part.
    fn part(&mut self, frame: &Frame<'_>, values: Option<u32>, outcome: Outcome, result: String) -> Message {
        let (envelope, complete) = (frame.envelope, values.is_none());
        if std::mem::replace(&mut self.values, values).is_none() {
            let result = result.into();
            return Message::Response(Response { outcome, result, complete, ..Response::new(envelope) });
        }
        let failure = Some(outcome);
        Message::ResponseMore(ResponseMore { envelope, complete, failure, result, ..ResponseMore::default() })
    }

    fn binary(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let mut reader = Reader::at(frame.bytes, 1);
        let (opcode, key_length, [extras, _]) = (reader.u8()?, reader.u16_be()?, reader.array()?);
        let status = reader.u16_be()?;
        let (name, is_quiet, _) = binary_command(opcode).unwrap_or(("unknown", false, &[]));
        if frame.from_client {
            let key = Reader::at(frame.bytes, HEADER + usize::from(extras)).bytes(key_length.into());
            let request = describe(config, name.as_bytes(), key.unwrap_or_default()).request(frame.envelope);
            out.push(Message::Request(Request { one_way: is_quiet, version: "binary", ..request }));
            return Some(());
        }
        let code = status.into();
        let (outcome, result) = match status {
            0 | 0x21 => (Outcome::of(ResponseStatus::Normal, code), ""),
            1 => (Outcome::of(ResponseStatus::Normal, code), "NOT_FOUND"),
            2 => (Outcome::of(ResponseStatus::Normal, code), "EXISTS"),
            5 => (Outcome::of(ResponseStatus::Normal, code), "NOT_STORED"),
            3 => (Outcome::error(true, code, "value too large"), ""),
            4 => (Outcome::error(true, code, "invalid arguments"), ""),
            6 => (Outcome::error(true, code, "non-numeric value"), ""),
            0x20 => (Outcome::error(true, code, "authentication failed"), ""),
            0x81 => (Outcome::error(true, code, "unknown command"), ""),
            0x82 => (Outcome::error(false, code, "out of memory"), ""),
            _ => (Outcome::error(false, code, ""), ""),
        };
        if !is_quiet {
            // Each statistic is a message of its own, and one without a key ends them.
            let has_more = name == "stats" && key_length > 0;
            out.push(self.part(frame, has_more.then_some(0), outcome, result.to_owned()));
        } else if outcome.status != ResponseStatus::Normal {
            out.push(Operation::new(config, name).push(frame.envelope, outcome));
        }
        Some(())
    }
}

fn describe<'a>(config: &'a Config, name: &[u8], key: &[u8]) -> Operation<'a> {
    let mut operation = Operation::new(config, name);
    let key = redact::free_text(config, key, redact::Ids::Mask, NAME_MAX);
    operation.set(Text::RequestResource, [name, key.as_bytes()].join(&b' ').trim_ascii_end());
    operation
}

/// Returns a command's name, whether it is quiet, and the possible lengths of its extras.
fn binary_command(opcode: u8) -> Option<(&'static str, bool, &'static [u8])> {
    let (name, extras): (_, &[u8]) = match opcode {
        0x00 | 0x09 | 0x0c | 0x0d => ("get", &[0]),
        0x01 | 0x11 => ("set", &[8]),
        0x02 | 0x12 => ("add", &[8]),
        0x03 | 0x13 => ("replace", &[8]),
        0x04 | 0x14 => ("delete", &[0]),
        0x05 | 0x15 => ("incr", &[20]),
        0x06 | 0x16 => ("decr", &[20]),
        0x07 | 0x17 => ("quit", &[0]),
        0x08 | 0x18 => ("flush_all", &[0, 4]),
        0x0a => ("noop", &[0]),
        0x0b => ("version", &[0]),
        0x0e | 0x19 => ("append", &[0]),
        0x0f | 0x1a => ("prepend", &[0]),
        0x10 => ("stats", &[0]),
        0x1c => ("touch", &[4]),
        0x1d | 0x1e | 0x23 | 0x24 => ("gat", &[4]),
        0x20..=0x22 => ("sasl", &[0]),
        _ => return None,
    };
    Some((name, matches!(opcode, 0x09 | 0x0d | 0x11..=0x1a | 0x1e | 0x24), extras))
}

fn measure_binary(Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
    let mut reader = Reader::at(bytes, 1);
    let (opcode, key, [extras, data_type]) = (reader.u8()?, reader.u16_be()?, reader.array()?);
    let (_status, body) = (reader.u16_be()?, u64::from(reader.u32_be()?));
    let fits = (u64::from(key) + u64::from(extras)..=VALUE_MAX).contains(&body);
    let is_command = binary_command(opcode).is_some_and(|(.., lengths)| lengths.contains(&extras));
    let is_valid = match scrutiny {
        Scrutiny::InSync => true,
        Scrutiny::Resync | Scrutiny::KnownPort => data_type == 0 && (is_command || !from_client),
        Scrutiny::AnyPort if !(from_client && is_command && data_type == 0 && fits) => false,
        Scrutiny::AnyPort if key == 0 => body == 0 && matches!(opcode, 0x0a | 0x0b | 0x10 | 0x20),
        Scrutiny::AnyPort => is_printable(Reader::at(bytes, HEADER + usize::from(extras)).bytes(key.into())?),
    };
    frame_if(fits && is_valid, HEADER as u64 + body)
}

fn measure_text(Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
    let end = memchr::memchr(b'\n', bytes);
    let line = &bytes[..end.unwrap_or(bytes.len())];
    let first = words(line).next()?;
    if end.is_none() {
        let is_word = |known: &&str| known.as_bytes().starts_with(first);
        let mut known =
            [&STORAGE_COMMANDS[..], &KEY_COMMANDS, &OTHER_COMMANDS, &RESULTS, &["STAT", "VALUE"]].into_iter();
        return (scrutiny > Scrutiny::Resync && !known.any(|list| list.iter().any(is_word)))
            .then_some(Step::Lost);
    }
    let number = |at: usize| words(line).nth(at).and_then(decimal).filter(|number| *number <= VALUE_MAX << 2);
    // The length of the value that follows, and whether the line is unlike those of other protocols.
    let (value, is_distinctive) = match (from_client, first) {
        (true, _) if is_among(first, &STORAGE_COMMANDS) => {
            // Redis has a word such as `ex` here. The expiration time may be negative.
            let has_time = words(line).nth(3).is_some_and(|time| time.last().is_some_and(u8::is_ascii_digit));
            (number(4), number(2).is_some() && has_time && number(4).is_some())
        }
        (true, b"ms") => (number(2), number(2).is_some()),
        (true, b"mg") => (None, words(line).skip(2).any(|flag| flag == b"v")),
        (false, b"VALUE") => (number(3), number(2).is_some() && number(3).is_some()),
        (false, b"CONFIG") => (number(3), false),
        (false, b"VA") => (number(1), false),
        (false, _) => (None, matches!(line, b"END\r" | b"STORED\r") || line.starts_with(b"STAT pid ")),
        (true, _) => (None, false),
    };
    let is_known = match from_client {
        true => {
            [&STORAGE_COMMANDS[..], &KEY_COMMANDS, &OTHER_COMMANDS].iter().any(|all| is_among(first, all))
        }
        false => {
            is_among(first, &RESULTS) || matches!(first, b"STAT" | b"CONFIG") || decimal(first).is_some()
        }
    };
    let is_valid = match scrutiny {
        Scrutiny::InSync => true,
        Scrutiny::Resync => is_distinctive || is_known,
        Scrutiny::KnownPort => line.ends_with(b"\r") && (is_distinctive || (is_known && from_client)),
        Scrutiny::AnyPort => line.ends_with(b"\r") && is_distinctive,
    };
    frame_if(is_valid, line.len() as u64 + 1 + value.map_or(0, |length| length + 2))
}

fn is_among(word: &[u8], known: &[&str]) -> bool {
    known.iter().any(|known| known.as_bytes() == word)
}

fn recognize(input: &DetectionInput<'_>) -> Recognition {
    // Redis and other servers accept the same lines, so the reply decides.
    const AMBIGUOUS: [&[u8]; 3] = [b"get ", b"gets ", b"stats\r\n"];
    match framed::recognize::<Memcached>(input) {
        Recognition::No if !input.last && AMBIGUOUS.iter().any(|start| input.bytes.starts_with(start)) => {
            Recognition::More
        }
        recognition => recognition,
    }
}
