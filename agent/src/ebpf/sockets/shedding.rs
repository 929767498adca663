//! Sheds new sockets while the agent exceeds its limits.
//!
//! A shed socket stays in the table so that its reporting can be reenabled in the kernel afterward.

use super::{Key, ProcessRequest, SocketVerdict, Sockets};

impl Sockets {
    /// Enables or disables shedding of new sockets. Disabling it resumes reporting for the sockets that were
    /// shed.
    pub fn set_shedding(&mut self, is_shedding: bool, out: &mut Vec<ProcessRequest>) {
        if std::mem::replace(&mut self.is_shedding, is_shedding) && !is_shedding {
            let shed: Vec<Key> =
                self.sockets.iter_mut().filter(|(_, socket)| socket.is_shed).map(|(key, _)| key).collect();
            for key in shed {
                self.end(key, out);
            }
        }
    }

    /// Sheds a newly added socket if shedding is enabled.
    pub(super) fn shed_if_needed(&mut self, key: Key) {
        let is_shedding = self.is_shedding;
        if let Some(socket) = self.sockets.get_mut(&key).filter(|_| is_shedding) {
            socket.is_shed = true;
            self.counters.shed += 1;
            self.set_verdict(key, SocketVerdict::Ignore);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::ebpf::events::IoDirection;
    use crate::ebpf::sockets::SocketVerdict;
    use crate::ebpf::sockets::tests::{GET, Host};

    #[test]
    fn new_sockets_are_shed_temporarily() {
        let mut host = Host::new();
        let verdicts = |host: &mut Host| -> Vec<_> {
            host.sockets
                .take_verdicts()
                .into_iter()
                .map(|(target, verdict)| (target.socket, verdict))
                .collect()
        };
        host.open(1);
        host.transfer(1, 70, IoDirection::In, GET);
        host.sockets.set_shedding(true, &mut Vec::new());
        verdicts(&mut host);
        host.open(2);
        host.transfer(2, 70, IoDirection::In, GET);
        host.transfer(1, 70, IoDirection::In, GET);
        assert_eq!(verdicts(&mut host), [(2, SocketVerdict::Ignore)], "the first one goes on");
        assert_eq!(host.sockets.counters().shed, 1);
        host.sockets.set_shedding(false, &mut Vec::new());
        assert_eq!(verdicts(&mut host), [(2, SocketVerdict::Clear)]);
    }
}
