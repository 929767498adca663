//! Handles records that the kernel dropped because the agent fell behind and the ring buffer was full.

use rustc_hash::FxHashSet;

use super::Sockets;
use crate::ebpf::events::LOST_MAX;

impl Sockets {
    /// Handles lost records for these sockets (paired with 0) and TLS sessions (paired with their process). A
    /// response may have been among them, so their pending requests do not prove that a server hung or a
    /// client gave up.
    pub fn on_lost_records(&mut self, lost: &[[u64; 2]]) {
        if lost.is_empty() {
            return;
        }
        self.sampling.has_lost = true;
        let sockets: FxHashSet<u64> = lost
            .iter()
            .filter_map(|[number, pid]| match pid {
                0 => Some(*number),
                pid => self.plain.socket((*pid as u32, *number)),
            })
            .collect();
        // The kernel tracks no more than this, so any socket may be affected.
        let is_any = lost.len() >= LOST_MAX as usize;
        for (key, socket) in self.sockets.iter_mut() {
            if let Some(conversation) = &mut socket.parser
                && (is_any || sockets.contains(&key.socket))
            {
                conversation.mark_uncertain();
            }
        }
    }
}
