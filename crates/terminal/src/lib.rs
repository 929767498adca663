//! Standard output and standard error of the agent and the node.
//!
//! Observed traffic, process names and host names are untrusted, and end up in command output, errors and
//! logs. Everything written here has its control characters escaped, so that it cannot drive a terminal.
//! `crates/testkit/tests/tidy.rs` keeps other code from using the two streams directly.
//!
//! Escapes have the form `\u001b`, which keeps JSON valid and lossless.

use std::{
    borrow::Cow,
    fmt::Display,
    io::{self, IsTerminal as _, Write},
};

/// Standard output. Each write must consist of whole characters.
#[derive(Debug)]
pub struct Stdout;

/// Standard error for log events. Each write is one event and becomes one line, so that a logged value
/// cannot forge another event.
#[derive(Debug)]
pub struct Log;

/// Whether a character controls a terminal (C0, DEL, C1), or reorders or breaks the displayed text.
pub fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// Escapes all control characters, including line breaks.
pub fn escape_line(text: &str) -> Cow<'_, str> {
    escape(text, |_| false)
}

/// Whether standard output is a terminal.
pub fn is_interactive() -> bool {
    io::stdout().is_terminal()
}

/// Writes a message to standard error. A closed pipe is ignored, because there is nowhere to report it.
pub fn eprintln(message: &dyn Display) {
    writeln!(io::stderr(), "{}", escape_text(&message.to_string())).ok();
}

/// Replaces the content of the screen. If standard output is not a terminal, the text is appended.
pub fn redraw(text: &str) -> io::Result<()> {
    let (mut out, mut text) = (io::stdout().lock(), escape_text(text));
    if out.is_terminal() {
        // Overwrites the old text and then clears what is left of it. Clearing first would flicker.
        text = format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n")).into();
    }
    out.write_all(text.as_bytes())?;
    out.flush()
}

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        io::stdout().write_all(escape_text(&String::from_utf8_lossy(bytes)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let event = String::from_utf8_lossy(bytes);
        let line = format!("{}\n", escape_line(event.trim_end_matches('\n')));
        io::stderr().write_all(line.as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Keeps tabs and line breaks. A carriage return alone would overwrite its line.
fn escape_text(text: &str) -> Cow<'_, str> {
    escape(text, |rest| rest.starts_with(['\n', '\t']) || rest.starts_with("\r\n"))
}

/// `is_inserted` gets the text from a control character on.
fn escape(text: &str, is_kept: fn(&str) -> bool) -> Cow<'_, str> {
    let (mut out, mut copied) = (String::new(), 0);
    for (at, character) in text.char_indices() {
        if is_control(character) && !is_kept(&text[at..]) {
            out.push_str(&text[copied..at]);
            out.push_str(&format!("\\u{:04x}", u32::from(character)));
            copied = at + character.len_utf8();
        }
    }
    if copied == 0 { text.into() } else { (out + &text[copied..]).into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        for (text, expected) in [
            ("caf\u{e9}\ta\r\nb\n", "caf\u{e9}\ta\r\nb\n"),
            ("\x1b]0;title\x07", r"\u001b]0;title\u0007"),
            ("a\rb\x08\x7f", r"a\u000db\u0008\u007f"),
            ("\u{9b}2J", r"\u009b2J"),
            ("\u{202e}txt\u{2066}", r"\u202etxt\u2066"),
        ] {
            assert_eq!(escape_text(text), expected);
        }
        assert_eq!(escape_line("a\nINFO forged"), r"a\u000aINFO forged");
    }
}
