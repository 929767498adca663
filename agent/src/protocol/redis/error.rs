//! What errors of Redis say, and which side is at fault.

use metaflow_schema::enums::ResponseStatus;

use crate::protocol::{Outcome, text::NAME_MAX};
use crate::session::{Config, redact};

/// The outcome of an error reply, whose first word is the kind of error.
pub(super) fn outcome(config: &Config, bytes: &[u8]) -> Outcome {
    let message = match bytes[0] {
        b'-' => &bytes[1..],
        b'!' => memchr::memchr(b'\n', bytes).map_or(&[][..], |end| &bytes[end + 1..]),
        _ => return Outcome { status: ResponseStatus::Normal, code: 0, exception: String::new() },
    };
    let end = message.iter().position(|byte| matches!(byte, b'\r' | b'\n')).unwrap_or(message.len());
    let is_full = message.starts_with(b"ERR max number of clients");
    let status = if is_full { ResponseStatus::ServerError } else { blame(&message[..end]) };
    let exception = match status {
        // A redirection has only a slot and an address.
        ResponseStatus::Normal => redact::free_text(config, &message[..end], redact::Ids::Mask, NAME_MAX),
        _ => redact::database_error(config, &message[..end], NAME_MAX),
    };
    Outcome { status, code: 0, exception }
}

/// Which side is at fault, by the first word of an error. Seven letters of it suffice.
pub(super) fn blame(error: &[u8]) -> ResponseStatus {
    let word = error.split(|byte| *byte == b' ').next().unwrap_or_default();
    match &word[..word.len().min(7)] {
        b"LOADING" | b"BUSY" | b"OOM" | b"MISCONF" | b"CLUSTER" | b"MASTERD" | b"TRYAGAI" | b"NOREPLI"
        | b"READONL" | b"IOERR" | b"INPROG" | b"NOGOODS" => ResponseStatus::ServerError,
        // Redirections are normal in a cluster.
        b"MOVED" | b"ASK" => ResponseStatus::Normal,
        _ => ResponseStatus::ClientError,
    }
}
