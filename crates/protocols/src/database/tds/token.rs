//! Finds errors, the database and statement handles in the tokens of a TDS response.
//!
//! Walking through the tokens would require decoding every row. Instead, a token counts if its nested lengths
//! add up exactly, or if it is at a fixed distance from the end of the response.

use crate::parser::Outcome;
use crate::parser::reader::Reader;
use crate::parser::text::{NAME_MAX, TEXT_MAX, text};
use crate::{Config, redact};

const ERROR: u8 = 0xaa;
const ENVIRONMENT_CHANGE: u8 = 0xe3;
/// Length of the token that ends a response.
const DONE: usize = 13;
/// Numbers from here on come from `RAISERROR` and `THROW`, whose text applications build from data.
const USER_ERROR_MIN: u32 = 50_000;

pub(super) fn utf16(bytes: &[u8], max: usize) -> String {
    let units = bytes.as_chunks().0.iter().take(max + 1).map(|unit| u16::from_le_bytes(*unit));
    let decoded: String =
        char::decode_utf16(units).map(|unit| unit.unwrap_or(char::REPLACEMENT_CHARACTER)).collect();
    text(decoded.as_bytes(), max)
}

/// The first error message.
pub(super) fn error(config: &Config, tokens: &[u8]) -> Option<Outcome> {
    memchr::memchr_iter(ERROR, tokens).find_map(|at| {
        let mut token = content(&tokens[at..])?;
        let (number, [_state, severity], length) = (token.u32_le()?, token.array()?, token.u16_le()?);
        let message = token.bytes(2 * usize::from(length))?;
        let (_server, _procedure) = (name(&mut token)?, name(&mut token)?);
        // The line number ends the token.
        token.skip(4).filter(|()| token.rest().is_empty() && (11..=25).contains(&severity))?;
        let message = match config.redact && number >= USER_ERROR_MIN {
            true => redact::REDACTED.to_owned(),
            false => utf16(message, TEXT_MAX),
        };
        // Severity 13 is a deadlock, and those from 17 on are resource and internal errors.
        let outcome = Outcome::error(!matches!(severity, 13 | 17..), number.cast_signed(), "");
        Some(outcome.with_message(config, message.as_bytes()))
    })
}

/// The error flag of the last token, for errors whose message spans packets.
pub(super) fn final_error(tokens: &[u8]) -> Option<Outcome> {
    let [0xfd..=0xff, status, ..] = tokens.last_chunk::<DONE>()? else { return None };
    (status & 0x02 != 0).then(|| Outcome::error(false, 0, ""))
}

/// The new database, which the server reports first after a login or `USE`.
pub(super) fn database(tokens: &[u8]) -> Option<String> {
    let mut token = content(tokens).filter(|_| tokens[0] == ENVIRONMENT_CHANGE)?;
    token.u8().filter(|kind| *kind == 1)?;
    Some(utf16(name(&mut token)?, NAME_MAX))
}

/// The last output parameter of a procedure, if it is a 32-bit integer.
pub(super) fn returned_handle(tokens: &[u8]) -> Option<u32> {
    let (before, done) = tokens.split_last_chunk::<DONE>()?;
    let [0x26, 4, 4, handle @ ..] = before.last_chunk::<7>().filter(|_| done[0] == 0xfe)? else {
        return None;
    };
    Some(u32::from_le_bytes(*handle))
}

fn content(token: &[u8]) -> Option<Reader<'_>> {
    let mut reader = Reader::at(token, 1);
    let length = reader.u16_le()?;
    reader.bytes(length.into()).map(Reader::new)
}

fn name<'a>(token: &mut Reader<'a>) -> Option<&'a [u8]> {
    let length = token.u8()?;
    token.bytes(2 * usize::from(length))
}
