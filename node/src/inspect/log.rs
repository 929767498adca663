//! Recent events, recent log output and the node's settings.

use metaflow_api::inspect::{EventKind, EventPage, LogLines, Settings};

use super::{InspectError, InspectResult};
use crate::config::Config;
use crate::monitoring::{events, logging};

/// Maximum number of events per response.
const EVENTS_MAX: usize = 500;
const LINES_MAX: usize = 2_000;

/// The most recent events. `after` is a cursor: the previous response's `next`, with an event number for each
/// node, such as `1:17,2:55`.
pub(super) fn events(
    recent: &events::Events,
    own: u16,
    kind: Option<EventKind>,
    limit: Option<usize>,
    after: Option<&str>,
) -> InspectResult<EventPage> {
    let events_max = limit.unwrap_or(EVENTS_MAX).min(EVENTS_MAX);
    let after = after.filter(|after| !after.is_empty()).map_or(Ok(0), |after| parse_cursor(after, own))?;
    let (events, next) = recent.after(after, kind, events_max);
    Ok(EventPage { events, next })
}

fn parse_cursor(text: &str, own: u16) -> Result<u64, InspectError> {
    let wrong =
        || InspectError::Invalid(format!("after = {text:?}: expected NODE:NUMBER,... as returned in `next`"));
    let mut after = 0;
    for part in text.split(',') {
        let (node, number) = part.split_once(':').ok_or_else(wrong)?;
        let number = number.parse().map_err(|_| wrong())?;
        if node.parse::<u16>().map_err(|_| wrong())? == own {
            after = number;
        }
    }
    Ok(after)
}

/// The most recent lines of log output.
pub(super) fn lines(limit: Option<usize>) -> LogLines {
    let lines_max = limit.unwrap_or(LINES_MAX).min(LINES_MAX);
    LogLines { lines: logging::recent_lines(lines_max) }
}

/// The node's settings without secrets. Passwords appear as `(hidden)`, and keys and tokens only by file
/// name.
pub(super) fn settings(config: &Config) -> Settings {
    Settings {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        disk_format: metaflow_actors::local_state::FORMAT,
        protocol: [metaflow_wire::PROTOCOL_VERSION_OLDEST, metaflow_wire::PROTOCOL_VERSION],
        configuration: format!("{:#?}", config),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_yields_this_nodes_number() {
        assert_eq!(parse_cursor("1:17,2:55", 2).unwrap(), 55);
        assert_eq!(parse_cursor("1:17", 2).unwrap(), 0);
        for wrong in ["17", "x:1", "1:x", "1:1,", ""] {
            assert!(parse_cursor(wrong, 1).unwrap_err().to_string().contains("NODE:NUMBER"), "{wrong}");
        }
    }
}
