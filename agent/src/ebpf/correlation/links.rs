//! The correlator's per-socket state, and how it becomes a request's correlation IDs.

use std::collections::VecDeque;

use metaflow_protocols::{RequestRecord, is_multiplexed};
use metaflow_schema::enums::{L7Protocol, L7Type, SyscallTraceSource};

use crate::ebpf::events::Task;

/// Maximum number of tracked streams per connection. Servers commonly allow 100 to 250 concurrently.
const STREAMS_MAX: usize = 256;

/// What the correlator sees of a socket.
pub(crate) struct Connection<'a> {
    /// The socket's kernel address.
    pub(crate) id: u64,
    /// The process that used it last.
    pub(crate) pid: u32,
    pub(crate) is_client: bool,
    pub(crate) protocol: L7Protocol,
    pub(crate) links: &'a mut SocketLinks,
}

/// The incoming request to which some bytes are attributed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Link {
    /// 0 if there is none.
    pub(crate) correlation_id: u64,
    /// Whether the correlation ID is heuristic, even if the process is not an event loop.
    pub(super) is_heuristic: bool,
    /// Whether that heuristic is below the confidence threshold for reporting (see `event_loops`).
    pub(super) is_low_confidence: bool,
}

/// Per-socket state. It is stored with the socket to save a lookup, but only the correlator changes it.
#[derive(Debug, Default)]
pub(crate) struct SocketLinks {
    /// The request that this socket is working on.
    pub(super) link: Link,
    /// Correlation ID of the request that the connection was opened for; 0 if there is none or the connect
    /// was not observed.
    pub(super) opened_for: u64,
    /// The thread that sent or read the last request.
    pub(super) request_thread: u32,
    /// The thread that began the last outgoing request, and its turn at that time (see `responders`).
    pub(super) caller: Option<(u32, u32)>,
    /// When the last response ended (Unix time in microseconds).
    pub(super) served_until: u64,
    pub(super) has_sent: bool,
    /// Whether it is used by coroutines that the probes can distinguish.
    pub(super) has_coroutines: bool,
    /// Streams that were passed between coroutines, with their links.
    streams: VecDeque<(u32, Link)>,
}

/// The correlation fields of a [`ProcessRequest`](crate::ebpf::request::ProcessRequest).
pub(crate) struct RequestLinks {
    pub(crate) correlation_ids: [u64; 2],
    pub(crate) inferred_correlation_id: u64,
    pub(crate) source: SyscallTraceSource,
}

impl SocketLinks {
    /// The request that this socket is working on.
    pub(crate) fn current(&self) -> Link {
        self.link
    }

    /// Combines the links of a request's and its response's first bytes. `task` handled the request.
    pub(crate) fn resolve(
        &self,
        record: &RequestRecord,
        task: Task,
        [request, response]: [Link; 2],
        is_event_loop: bool,
    ) -> RequestLinks {
        // On a connection shared by several requests, the response may have arrived while the socket was
        // working on another.
        let is_shared = is_multiplexed(record.protocol) && record.l7_type != L7Type::Response;
        let uses_response = request.correlation_id == 0 && !is_shared;
        let correlation_id = if uses_response { response.correlation_id } else { request.correlation_id };
        let link = self.stream_link(record).unwrap_or(Link { correlation_id, ..request });
        let inferred_correlation_id = link.correlation_id;
        let correlation_ids = [if link.is_low_confidence { 0 } else { inferred_correlation_id }; 2];
        let source = match correlation_ids {
            [0, 0] => SyscallTraceSource::None,
            _ if link.is_heuristic => SyscallTraceSource::EventLoop,
            // Distinguishable coroutines need no heuristics.
            _ if task.coroutine != 0 => SyscallTraceSource::Coroutine,
            _ if is_event_loop => SyscallTraceSource::EventLoop,
            _ => SyscallTraceSource::Thread,
        };
        RequestLinks { correlation_ids, inferred_correlation_id, source }
    }

    pub(super) fn set_stream(&mut self, stream: u32, link: Link) {
        if self.streams.len() >= STREAMS_MAX {
            self.streams.pop_front();
        }
        self.streams.push_back((stream, link));
    }

    fn stream_link(&self, record: &RequestRecord) -> Option<Link> {
        let mut newest_first = self.streams.iter().rev();
        let (_, link) = newest_first.find(|(stream, _)| u64::from(*stream) == record.request_id)?;
        is_multiplexed(record.protocol).then_some(*link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_for_no_request_does_not_take_the_link_of_another_stream() {
        let links = [Link::default(), Link { correlation_id: 7, ..Link::default() }];
        let resolved = |l7_type| {
            let record = RequestRecord { l7_type, ..*RequestRecord::empty(L7Protocol::Http2) };
            SocketLinks::default().resolve(&record, Task::default(), links, false).correlation_ids
        };
        assert_eq!(resolved(L7Type::Session), [0, 0]);
        assert_eq!(resolved(L7Type::Response), [7, 7]);
    }
}
