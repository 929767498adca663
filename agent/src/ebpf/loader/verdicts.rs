//! The agent's per-socket and per-process instructions to the kernel: what to exclude, how much to copy, and
//! what to sample.

use aya::{
    Ebpf,
    maps::{Array, MapData},
};
use bpf_abi::{Rule, Sampled, end, sampled_slot, skips, verdict};

use super::{Probes, maps::take_map};
use crate::clock;
use crate::ebpf::events::{self, Counts, Event};
use crate::ebpf::verdict::{SocketVerdict, VerdictTarget};

/// Size of the kernel's map entry for a socket, in words.
pub(super) const WISH_WORDS: usize = size_of::<bpf_abi::SocketPolicy>() / size_of::<u32>();
/// Size of the kernel's map entry for a sampled connection, in words, and the indexes of two of its fields.
pub(super) const SAMPLED_WORDS: usize = size_of::<Sampled>() / size_of::<u32>();
const END: usize = std::mem::offset_of!(Sampled, end) / size_of::<u32>();
const SOCKET: usize = std::mem::offset_of!(Sampled, socket) / size_of::<u32>();

/// The agent's decision about a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Report nothing from it.
    Ignore,
    /// Report it even if only listed processes are observed.
    Listed,
}

impl Verdict {
    pub(super) fn number(self) -> u32 {
        match self {
            Self::Ignore => verdict::IGNORE,
            Self::Listed => verdict::LISTED,
        }
    }
}

impl Probes {
    /// Sets the sampling rate for requests on sampled connections, as a fraction of 2^32.
    pub fn set_sample_rate(&mut self, share: u32) {
        if let Err(error) = self.sample.set(0, &share, 0) {
            tracing::debug!(%error, "failed to set request sampling rate");
        }
    }

    /// Sets how the kernel handles a socket from now on. If the map is full, its handling is unchanged.
    /// Returns the counts of a connection that is no longer sampled.
    pub fn set_socket_verdict(
        &mut self,
        target: VerdictTarget,
        verdict: SocketVerdict,
    ) -> Option<Event<'static>> {
        let mut sampled = [0; SAMPLED_WORDS];
        match verdict {
            SocketVerdict::Sample { protocol, is_client, is_pair } => {
                let rule = metaflow_protocols::counting(protocol).map(|counting| counting.rule);
                sampled[END] = u32::from(protocol as u8) << end::PROTOCOL_SHIFT
                    | bit(rule.is_some_and(|rule| rule.interim != Rule::NONE), end::HAS_INTERIM)
                    | bit(rule.is_some_and(|rule| rule.countable != Rule::ALL), end::READS_REQUESTS)
                    | bit(is_client, end::IS_CLIENT)
                    | bit(is_client || !is_pair, end::COUNTS_ERRORS)
                    | bit(!is_client || !is_pair, end::COUNTS_TIMES);
                sampled[SOCKET] = target.socket as u32;
                sampled[SOCKET + 1] = (target.socket >> 32) as u32;
                // Any other connection in the same table slot stops being sampled.
                self.replace_sampled(target.socket, sampled, |_| true)
            }
            SocketVerdict::ReportAll => {
                self.replace_sampled(target.socket, sampled, |socket| socket == target.socket)
            }
            verdict => {
                self.set_data_verdict(target, verdict);
                None
            }
        }
    }

    /// Sets a socket's table entry if `may_replace` allows replacing the current one. Returns the counts of
    /// the replaced entry.
    fn replace_sampled(
        &mut self,
        socket: u64,
        value: [u32; SAMPLED_WORDS],
        may_replace: impl Fn(u64) -> bool,
    ) -> Option<Event<'static>> {
        let slot = sampled_slot(socket);
        let before = self.sampled.get(&slot, 0).ok()?;
        let holder = u64::from(before[SOCKET]) | u64::from(before[SOCKET + 1]) << 32;
        if !may_replace(holder) {
            return None;
        }
        if let Err(error) = self.sampled.set(slot, &value, 0) {
            tracing::trace!(%error, socket, "failed to update connection sampling");
            return None;
        }
        let bytes: Vec<u8> = before.iter().flat_map(|word| word.to_ne_bytes()).collect();
        let counts = events::counts(bytes.get(std::mem::offset_of!(Sampled, counts)..)?)?;
        let error = *bytes.get(std::mem::offset_of!(Sampled, error)..)?.first_chunk()?;
        let time = clock::monotonic_ns();
        (holder != 0 && counts != Counts::default()).then_some(Event::Counted {
            time,
            socket: holder,
            counts,
            error,
        })
    }

    fn set_data_verdict(&mut self, target: VerdictTarget, verdict: SocketVerdict) {
        let VerdictTarget { socket, identity } = target;
        // The fields of `bpf_abi::SocketPolicy`.
        let policy = match verdict {
            SocketVerdict::NoPayload => Some([verdict::NO_PAYLOAD, 0, 0, 0, identity]),
            SocketVerdict::Ignore => Some([verdict::IGNORE, 0, 0, 0, identity]),
            SocketVerdict::Skip { sent, received } => {
                let skip_flags = bit(sent.is_some(), skips::SENT) | bit(received.is_some(), skips::RECEIVED);
                Some([0, skip_flags, sent.unwrap_or(0), received.unwrap_or(0), identity])
            }
            SocketVerdict::Clear | SocketVerdict::Sample { .. } | SocketVerdict::ReportAll => None,
        };
        let result = match policy {
            Some(policy) => self.sockets.insert(&socket, &policy, 0),
            None => {
                // Most sockets have no path.
                self.named.remove(&socket).ok();
                self.sockets.remove(&socket)
            }
        };
        if let Err(error) = result {
            tracing::trace!(%error, socket, "failed to set socket verdict");
        }
    }

    pub fn set_process_verdict(&mut self, pid: u32, verdict: Option<Verdict>) {
        let result = match verdict {
            Some(verdict) => self.processes.insert(&pid, &verdict.number(), 0),
            None => self.processes.remove(&pid),
        };
        if let Err(error) = result {
            tracing::debug!(%error, pid, "failed to set process verdict");
        }
    }

    /// Sets whether only the start of long transfers from a source is copied.
    pub fn set_brief(&mut self, source: u64, is_brief: bool) {
        let result = if is_brief { self.brief.insert(&source, &1, 0) } else { self.brief.remove(&source) };
        if let Err(error) = result {
            tracing::trace!(%error, source, "failed to set the copy limit for a source");
        }
    }
}

/// Installs the kernel's request counting rules for each protocol.
pub(super) fn set_rules(ebpf: &mut Ebpf) -> Result<(), String> {
    let mut rules: Array<MapData, [u32; size_of::<Rule>() / size_of::<u32>()]> = take_map(ebpf, "RULES")?;
    for (number, rule) in metaflow_protocols::rules() {
        let Rule { header, countable, outcome, error: [from, to], interim: [first, last] } = rule;
        let rule = [header, countable, outcome, u32::from_ne_bytes([from, to, first, last])];
        rules.set(u32::from(number as u8), &rule, 0).map_err(|error| format!("map RULES: {error}"))?;
    }
    Ok(())
}

fn bit(is_set: bool, bit: u32) -> u32 {
    if is_set { bit } else { 0 }
}
