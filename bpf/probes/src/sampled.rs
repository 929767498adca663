//! In-kernel request sampling for very busy connections. Sampled requests are reported as usual. The rest are
//! counted here, and the counts are reported before the next sampled request.
//!
//! A request starts when the client sends after the server has sent. Both sides base the sampling decision on
//! what they both know about a request, so either both report it or neither does.
//!
//! A busy server evicts most of this code and data from the CPU caches. So the hot path is kept compact, and
//! rare cases are in separate functions.

use aya_ebpf::helpers::generated::bpf_ktime_get_ns;
use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;
use bpf_abi::{
    Counted, PROTOCOLS_END, Rule, SAMPLED_MAX, Sampled, constant, end, exchange, kind, rank, sampled_slot,
};

use crate::call::{self, Buffers};
use crate::kernel::{Typed, read_user};
use crate::maps::constant;
use crate::record;
use crate::{socket, transfer};

/// The sampled connections. The agent adds and removes them, except that closed ones are removed here. Each
/// has a fixed slot; see `sampled_slot`.
#[map]
static SAMPLED: Array<Sampled> = Array::with_max_entries(SAMPLED_MAX, 0);

/// Sampling rate as a fraction of 2^32, or 0 if no connection is sampled.
#[map]
static SAMPLE: Array<u32> = Array::with_max_entries(1, 0);

/// Counting rules, indexed by protocol number. The agent sets them once.
#[map]
static RULES: Array<Rule> = Array::with_max_entries(PROTOCOLS_END, 0);

/// Whether a transfer belongs to a request that is counted instead of reported.
#[inline(always)]
pub(crate) fn is_counted(sk: *const u8, kind: u8, length: u32) -> bool {
    let key = socket::cookie(sk);
    let Some(sampled) = of(key) else { return false };
    let is_answered = sampled.state & exchange::HAS_RESPONSE != 0;
    let is_client = sampled.end & end::IS_CLIENT != 0;
    if (kind == kind::SEND) == is_client {
        if is_answered {
            let sequence = socket::sequence::<Typed>(sk, kind, length, false);
            let [local, remote] = socket::both_ports::<Typed>(sk);
            let [client, server] = if is_client { [local, remote] } else { [remote, local] };
            let share = SAMPLE.get(0).copied().unwrap_or(0);
            begin(sampled, key, share == 0 || rank(client, server, sequence) <= share);
        }
        if sampled.end & end::READS_REQUESTS != 0 && sampled.state & exchange::IS_COUNTED != 0 {
            requested(sampled, key, kind, length, is_answered);
        }
    } else if !is_answered {
        answered(sampled, key, kind, length);
    }
    sampled.state & exchange::IS_COUNTED != 0
}

/// The entry of a connection, if it is sampled.
#[inline(always)]
fn of(key: u64) -> Option<&'static mut Sampled> {
    let sampled = SAMPLED.get_ptr_mut(sampled_slot(key))?;
    // SAFETY: a slot is used only by the thread operating on its socket. If two threads race, a count may be
    // lost.
    let sampled = unsafe { &mut *sampled };
    (sampled.socket == key).then_some(sampled)
}

/// Flushes the remaining counts when the connection closes, since no further request will.
#[inline(always)]
pub(crate) fn end(key: u64) {
    // Nothing is sampled if keys are addresses, and the verifier forbids arithmetic on them.
    if constant(constant::BY_ADDRESS) == 0
        && let Some(sampled) = of(key)
    {
        report(sampled, key);
        sampled.socket = 0;
    }
}

/// Handles the start of a request.
#[inline(always)]
fn begin(sampled: &mut Sampled, key: u64, is_reported: bool) {
    if is_reported {
        report(sampled, key);
        sampled.state = 0;
        return;
    }
    sampled.state = exchange::IS_COUNTED;
    sampled.counts.requests += 1;
    if sampled.end & end::COUNTS_TIMES != 0 {
        // SAFETY: no arguments.
        sampled.began_ns = unsafe { bpf_ktime_get_ns() };
    }
}

/// Handles the server's first transfer since the request started.
#[inline(always)]
fn answered(sampled: &mut Sampled, key: u64, kind: u8, length: u32) {
    let counts_errors = sampled.end & end::COUNTS_ERRORS != 0;
    let may_be_interim = sampled.end & end::HAS_INTERIM != 0 && length <= Rule::INTERIM_MAX;
    if (counts_errors || may_be_interim) && !looks_final(sampled, key, kind, length) {
        return;
    }
    sampled.state |= exchange::HAS_RESPONSE;
    if sampled.state & exchange::IS_COUNTED != 0 && sampled.end & end::COUNTS_TIMES != 0 {
        let counts = &mut sampled.counts;
        counts.responses += 1;
        // SAFETY: no arguments.
        let duration = unsafe { bpf_ktime_get_ns() }.saturating_sub(sampled.began_ns);
        counts.duration_sum_ns += duration;
        if duration > counts.duration_max_ns {
            counts.duration_max_ns = duration;
        }
    }
}

/// Inspects the start of a response. Returns false for an interim response, and counts errors.
#[inline(never)]
#[unsafe(no_mangle)]
fn looks_final(sampled: &mut Sampled, key: u64, kind: u8, length: u32) -> bool {
    let rule = rule(sampled);
    let Some(content) = behind_header(sampled, &rule, kind, length) else { return false };
    let outcome: [u8; 8] = read_user(content.wrapping_add(rule.outcome.into())).unwrap_or([0; 8]);
    let is_in = |[from, to]: [u8; 2]| outcome[0] >= from && outcome[0] <= to;
    if is_in(rule.interim) {
        return false;
    }
    let is_counted = sampled.state & exchange::IS_COUNTED != 0 && sampled.end & end::COUNTS_ERRORS != 0;
    if is_counted && is_in(rule.error) {
        if sampled.counts.errors != 0 && sampled.error != outcome {
            report(sampled, key);
        }
        sampled.error = outcome;
        sampled.counts.errors += 1;
    }
    true
}

#[inline(always)]
fn rule(sampled: &Sampled) -> Rule {
    let none = Rule { header: 0, countable: Rule::ALL, outcome: 0, error: Rule::NONE, interim: Rule::NONE };
    RULES.get(sampled.end >> end::PROTOCOL_SHIFT).copied().unwrap_or(none)
}

/// Inspects a request that is about to be counted. If later requests depend on it, it is reported instead,
/// along with the counts so far.
#[inline(never)]
#[unsafe(no_mangle)]
fn requested(sampled: &mut Sampled, key: u64, kind: u8, length: u32, is_first: bool) {
    let is_cut = sampled.state & exchange::HAS_HEADER != 0;
    if !is_first && !is_cut {
        return;
    }
    let rule = rule(sampled);
    let Some(content) = behind_header(sampled, &rule, kind, length) else { return };
    let first: u8 = read_user(content).unwrap_or(0);
    if first < 32 && rule.countable >> first & 1 != 0 {
        return;
    }
    sampled.counts.requests -= 1;
    report(sampled, key);
    sampled.state = 0;
    if is_cut {
        record::submit_short(
            #[inline(always)]
            |header| {
                header.kind = kind::CUT;
                header.socket = key;
            },
        );
    }
}

/// Address of the first message's body, or `None` if only its header was transferred.
#[inline(always)]
fn behind_header(sampled: &mut Sampled, rule: &Rule, kind: u8, length: u32) -> Option<u64> {
    if sampled.state & exchange::HAS_HEADER != 0 {
        sampled.state &= !exchange::HAS_HEADER;
        return Some(first_buffer(kind));
    }
    if length == rule.header {
        sampled.state |= exchange::HAS_HEADER;
        return None;
    }
    Some(first_buffer(kind).wrapping_add(rule.header.into()))
}

/// Address of the current call's first buffer. Returns 0, which is unreadable, if the transfer belongs to
/// another call.
#[inline(always)]
fn first_buffer(kind: u8) -> u64 {
    let registers = call::current_registers();
    let number = call::number::<Typed>(registers);
    // Fast path: most programs use one of these two calls.
    let [plain, other] = if kind == kind::SEND {
        [constant::NR_SENDTO, constant::NR_WRITE]
    } else {
        [constant::NR_RECVFROM, constant::NR_READ]
    };
    if number == constant(plain) || number == constant(other) {
        return call::argument::<Typed>(registers, 1);
    }
    other_buffer(registers, number, kind)
}

/// Slow path of `first_buffer`, for all other calls.
#[inline(never)]
#[unsafe(no_mangle)]
fn other_buffer(registers: *const u8, number: u32, kind: u8) -> u64 {
    if transfer::kind_of(number) != Some(kind) {
        return 0;
    }
    let Buffers { buffer, vectors, .. } = call::buffers::<Typed>(registers, number);
    // For an `iovec` array, use the first buffer.
    if buffer == 0 { read_user(vectors).unwrap_or(0) } else { buffer }
}

/// Reports the counts. If the ring buffer is full, they are kept for next time.
#[inline(never)]
#[unsafe(no_mangle)]
fn report(sampled: &mut Sampled, key: u64) {
    if sampled.counts.requests == 0 && sampled.counts.responses == 0 && sampled.counts.errors == 0 {
        return;
    }
    let Some(mut entry) = record::reserve::<Counted>() else { return };
    // SAFETY: `begin` writes the whole header, and the counts are written next.
    let record = unsafe { &mut *entry.as_mut_ptr() };
    record::begin(&mut record.header);
    record.header.kind = kind::COUNTED;
    record.header.socket = key;
    record.counts = sampled.counts;
    record.error = sampled.error;
    record::clear(&mut sampled.counts);
    entry.submit(record::wakeup(0));
}
