//! Keeps a connection that breaks from aborting the engine.
//!
//! Unless it runs interactively, ClickHouse 26.7 terminates on any exception that escapes a connection's
//! thread, such as when a node or another server disappears in the middle of a message
//! (<https://github.com/ClickHouse/ClickHouse/issues/115666>). So the engine gets a terminal that nobody
//! uses.

use std::{fs::File, io};

/// Replaces standard input by a terminal. Returns the arguments that must follow the query files.
pub(super) fn attach() -> io::Result<[String; 2]> {
    rustix::stdio::dup2_stdin(File::options().read(true).write(true).open("/dev/ptmx")?)?;
    // A last query file that cannot be opened ends the engine before it shows a prompt.
    Ok(["/dev/null/end", "--interactive"].map(str::to_owned))
}
