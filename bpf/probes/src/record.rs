//! Reserves and submits ring buffer records, and identifies the current process and thread.

use aya_ebpf::helpers::generated::{bpf_get_current_pid_tgid, bpf_ktime_get_ns};
use aya_ebpf::maps::ring_buf::RingBufEntry;
use bpf_abi::{Header, constant, counter, kind, verdict};

use crate::maps::{self, EVENTS, LOST, PROCESSES, WAITS};

/// Arguments for querying a ring buffer.
const AVAILABLE_DATA: u64 = 0;
const RING_SIZE: u64 = 1;
const NO_WAKEUP: u64 = 1;
const FORCE_WAKEUP: u64 = 2;
/// The agent is woken when more than this fraction (1/8) of the buffer is used.
const WAKEUP_DIVISOR: u64 = 8;

/// Returns the flags for submitting a record. A wakeup costs more than everything else, and the agent polls
/// the buffer anyway. So it is woken at most once per wait, and only if the buffer is filling up or the
/// record is urgent.
#[inline(never)]
#[unsafe(no_mangle)]
pub(crate) fn wakeup(is_urgent: u32) -> u64 {
    if is_urgent == 0 && EVENTS.query(AVAILABLE_DATA) <= EVENTS.query(RING_SIZE) / WAKEUP_DIVISOR {
        return NO_WAKEUP;
    }
    match WAITS.get_ptr_mut(0) {
        // SAFETY: a plain integer. If two CPUs race on it, the agent is woken twice.
        Some(waits) if unsafe { *waits } != 0 => {
            // SAFETY: as above.
            unsafe { *waits = 0 };
            FORCE_WAKEUP
        }
        _ => NO_WAKEUP,
    }
}

/// Whether the buffer is more than half full, meaning that the agent is not keeping up.
#[inline(always)]
pub(crate) fn is_filling() -> bool {
    EVENTS.query(AVAILABLE_DATA) > EVENTS.query(RING_SIZE) / 2
}

/// Reserves space for one record. If the buffer is full, counts the drop.
#[inline(always)]
pub(crate) fn reserve<T: 'static>() -> Option<RingBufEntry<T>> {
    let entry = EVENTS.reserve::<T>(0);
    if entry.is_none() {
        maps::count(counter::DROPPED, 1);
    }
    entry
}

/// The current process and thread.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Task {
    pub(crate) pid: u32,
    pub(crate) thread: u32,
}

impl Task {
    /// The current task, if it is observed.
    #[inline(always)]
    pub(crate) fn of_interest() -> Option<Self> {
        let task = Self::current();
        if task.pid == maps::constant(constant::OWN_PID) {
            return None;
        }
        // SAFETY: the value is copied immediately.
        let known = unsafe { PROCESSES.get(&task.pid) }.copied();
        match known {
            Some(verdict::IGNORE) => None,
            None if maps::constant(constant::ONLY_LISTED) != 0 => None,
            _ => Some(task),
        }
    }

    #[inline(always)]
    pub(crate) fn current() -> Self {
        // SAFETY: no arguments.
        let both = unsafe { bpf_get_current_pid_tgid() };
        Self { pid: (both >> 32) as u32, thread: both as u32 }
    }
}

/// Zeroes a header and sets its timestamp.
#[inline(always)]
pub(crate) fn begin(header: &mut Header) {
    clear(header);
    // SAFETY: no arguments.
    header.time_ns = unsafe { bpf_ktime_get_ns() };
}

/// Zeroes a record word by word. The compiler would call a function that does it byte by byte.
#[inline(always)]
pub(crate) fn clear<T: Copy>(record: &mut T) {
    const { assert!(size_of::<T>() % 8 == 0 && align_of::<T>() == 8) };
    let words = (&raw mut *record).cast::<u64>();
    for at in 0..size_of::<T>() / 8 {
        // SAFETY: within the record, which contains only integers.
        unsafe { words.add(at).write_volatile(0) };
    }
}

/// Notes that a record was lost for a socket (`pid` is 0) or for a process's TLS session.
#[inline(always)]
pub(crate) fn record_loss(socket: u64, pid: u32) {
    let _ = LOST.insert(&[socket, pid.into()], &1, 0);
}

/// Submits a record without payload. Returns false if the buffer is full.
#[inline(always)]
pub(crate) fn submit_short(fill: impl FnOnce(&mut Header)) -> bool {
    let Some(mut entry) = reserve::<Header>() else { return false };
    // SAFETY: `begin` writes all of it.
    let header = unsafe { &mut *entry.as_mut_ptr() };
    begin(header);
    fill(header);
    // The agent must find the new program's libraries before the program uses them.
    let is_urgent = header.kind == kind::EXEC;
    entry.submit(wakeup(is_urgent.into()));
    true
}
