//! Issues the verdicts that let the kernel skip copying or reporting a socket's data.

use metaflow_protocols::Transport;
use metaflow_schema::enums::L7Protocol;

use super::{Key, Sockets};
use crate::ebpf::verdict::SocketVerdict;

impl Sockets {
    /// Stops copying the payload of a socket that can yield nothing more.
    pub(super) fn abandon(&mut self, key: Key, now_us: u64) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        if socket.is_abandoned || socket.is_tls || socket.ends.transport == Transport::Udp {
            return;
        }
        socket.is_abandoned = true;
        if socket.protocol() == L7Protocol::Unknown {
            socket.detection_retry.schedule(now_us);
        }
        let verdict = socket.final_verdict();
        self.set_verdict(key, verdict);
    }

    /// Reenables kernel reporting for a socket whose protocol was not recognized.
    pub(super) fn retry_detection(&mut self, key: Key) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.retry_detection();
        socket.has_verdict = false;
        self.verdicts.push((socket.verdict_target(key.socket), SocketVerdict::Clear));
    }

    pub(super) fn set_verdict(&mut self, key: Key, verdict: SocketVerdict) {
        if let Some(socket) = self.sockets.get_mut(&key) {
            socket.has_verdict = true;
            self.verdicts.push((socket.verdict_target(key.socket), verdict));
        }
    }

    /// Resends all verdicts after the kernel has lost them.
    pub fn resend_verdicts(&mut self) {
        self.datagrams.repeat_verdicts();
        self.overload.on_reload(&mut self.sockets);
        for (key, socket) in self.sockets.iter_mut() {
            socket.clear_skips();
            let verdict = if socket.is_tls {
                if self.config.tls { SocketVerdict::NoPayload } else { SocketVerdict::Ignore }
            } else if socket.is_abandoned {
                socket.final_verdict()
            } else {
                continue;
            };
            self.verdicts.push((socket.verdict_target(key.socket), verdict));
        }
    }
}
