//! Finds servers for which only the start of a long response needs to be copied because it holds everything
//! of interest, as with a web server's pages. Everything else is copied up to `ebpf.payload_max`.
//!
//! A source is a server port or, for TLS, a process, rather than a connection. This also covers a
//! connection's first transfers, which occur before the agent has seen it.

use metaflow_protocols::Transport;
use rustc_hash::FxHashMap;

use super::SocketLoad;
use crate::ebpf::events::source;

/// Maximum number of sources, matching the capacity of the kernel's map. All others are copied in full.
const SOURCES_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct BriefSources {
    /// Whether only the start of each source's transfers is copied. Once false, it stays false, because a
    /// port may serve several protocols.
    known: FxHashMap<u64, bool>,
    /// Sources whose state has changed since they were last collected.
    changed: Vec<(u64, bool)>,
}

impl BriefSources {
    fn set(&mut self, source: u64, is_brief: bool) {
        let known = self.known.get(&source).copied();
        if known == Some(false) || known == Some(is_brief) {
            return;
        }
        if known.is_none() && self.known.len() >= SOURCES_MAX {
            return;
        }
        self.known.insert(source, is_brief);
        if is_brief || known.is_some() {
            self.changed.push((source, is_brief));
        }
    }

    /// Handles a process exit or exec.
    pub(super) fn remove_process(&mut self, pid: u32) {
        for is_sent in [false, true] {
            let source = source::plain_text(pid, is_sent);
            if self.known.remove(&source) == Some(true) {
                self.changed.push((source, false));
            }
        }
    }

    /// Queues all sources for resending after the kernel has lost them.
    pub(super) fn resend_all(&mut self) {
        self.changed = self.known.iter().filter(|(_, is_brief)| **is_brief).map(|(s, b)| (*s, *b)).collect();
    }

    /// Updates a socket's sources once its protocol has been detected.
    pub(super) fn update(&mut self, socket: &SocketLoad<'_>) {
        let is_brief = metaflow_protocols::skips_response_bodies(socket.protocol);
        if socket.is_tls {
            self.set(source::plain_text(socket.pid, !socket.is_client), is_brief);
            // Requests are never shortened, because they may have long headers or statements.
            self.set(source::plain_text(socket.pid, socket.is_client), false);
        } else if socket.endpoints.transport == Transport::Tcp {
            self.set(source::port(socket.server().local.port()), is_brief);
        }
    }

    pub(super) fn take_changed(&mut self) -> Vec<(u64, bool)> {
        std::mem::take(&mut self.changed)
    }
}
