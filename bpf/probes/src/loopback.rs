//! Captures packets on the loopback interface with a tcx program (Linux 6.6 and later).
//!
//! With a packet socket, the kernel would prepare every packet before the filter could reject it, including
//! the many unneeded packets of busy servers. A tcx program rejects them in a fraction of the time.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::helpers::generated::bpf_skb_load_bytes;
use aya_ebpf::macros::{classifier, map};
use aya_ebpf::maps::Array;
use aya_ebpf::programs::TcContext;
use bpf_abi::{BUSY_PORTS_MAX, Frame, HUGE, LARGE, PORT_WORDS, constant, counter};

use crate::kernel::masked;
use crate::maps::{constant, count, is_ignored};
use crate::record;

/// Passes the packet on to the next program and then to the network stack (`TCX_NEXT`).
const NEXT: i32 = -1;

const ETHERNET: usize = 14;
const IPV4: u16 = 0x0800_u16.to_be();
const IPV6: u16 = 0x86dd_u16.to_be();
/// First byte (version and length) of an IPv4 header without options.
const PLAIN_IPV4: u8 = 0x45;
const FRAGMENT: u16 = 0x3fff_u16.to_be();
const TCP: u8 = 6;
const UDP: u8 = 17;
const LOOPBACK_NET: u8 = 127;

/// Zero-terminated list of local server ports whose packets are not needed.
#[map]
static BUSY_PORTS: Array<[u16; BUSY_PORTS_MAX]> = Array::with_max_entries(1, 0);

/// Two bitsets of ports whose packets are captured in full: source ports, then destination ports.
#[map]
static WHOLE_PORTS: Array<u64> = Array::with_max_entries(2 * PORT_WORDS as u32, 0);

#[classifier]
pub(crate) fn loopback(ctx: TcContext) -> i32 {
    let Some(ends) = Ends::read(ctx.data(), ctx.data_end()) else {
        report(&ctx, constant(constant::PAYLOAD_MAX));
        return NEXT;
    };
    if !ends.is_excluded() {
        let snap_length = constant(constant::PAYLOAD_MAX);
        let is_whole = ctx.len() > snap_length && ends.is_whole();
        report(&ctx, if is_whole { HUGE as u32 } else { snap_length });
    }
    NEXT
}

/// The relevant fields of a packet's headers.
struct Ends {
    protocol: u8,
    is_within_host: bool,
    source: u16,
    destination: u16,
}

impl Ends {
    /// Returns `None` for packets without ports and for some rare formats.
    #[inline(always)]
    fn read(start: usize, end: usize) -> Option<Self> {
        const PORTS: usize = 4;
        if start + ETHERNET + 20 + PORTS > end {
            return None;
        }
        let (protocol, is_within_host, ports) = match at::<u16>(start, 12) {
            IPV4 if at::<u8>(start, 14) == PLAIN_IPV4 && at::<u16>(start, 20) & FRAGMENT == 0 => {
                let [source, destination] = [at::<[u8; 4]>(start, 26), at::<[u8; 4]>(start, 30)];
                let is_loopback = source[0] == LOOPBACK_NET && destination[0] == LOOPBACK_NET;
                (at::<u8>(start, 23), is_loopback || source == destination, at::<[u16; 2]>(start, 34))
            }
            IPV6 if start + ETHERNET + 40 + PORTS <= end => {
                let is_same = at::<[u32; 4]>(start, 22) == at::<[u32; 4]>(start, 38);
                (at::<u8>(start, 20), is_same, at::<[u16; 2]>(start, 54))
            }
            _ => return None,
        };
        let [source, destination] = ports.map(u16::from_be);
        (protocol == TCP || protocol == UDP).then_some(Self { protocol, is_within_host, source, destination })
    }

    /// Whether to skip a packet: host-local TCP to or from a busy port, or the agent's and nodes' own
    /// traffic.
    #[inline(always)]
    fn is_excluded(&self) -> bool {
        let Self { protocol, is_within_host, source, destination } = *self;
        (protocol == TCP && is_within_host && is_busy(source, destination)) || is_ignored(source, destination)
    }

    #[inline(always)]
    fn is_whole(&self) -> bool {
        let holds = |first: usize, port: u16| {
            let word = WHOLE_PORTS.get(first as u32 + u32::from(port >> 6)).copied().unwrap_or(0);
            word >> (port & 63) & 1 == 1
        };
        holds(0, self.source) || holds(PORT_WORDS, self.destination)
    }
}

/// Reads a value from a packet whose length has been checked.
#[inline(always)]
fn at<T: Copy>(start: usize, offset: usize) -> T {
    // SAFETY: the verifier rejects any access outside the checked bounds.
    unsafe { ((start + offset) as *const T).read_volatile() }
}

#[inline(always)]
fn is_busy(source: u16, destination: u16) -> bool {
    let Some(ports) = BUSY_PORTS.get(0) else { return false };
    for port in ports {
        if *port == 0 {
            return false;
        }
        if *port == source || *port == destination {
            return true;
        }
    }
    false
}

#[inline(always)]
fn report(ctx: &TcContext, snap_length: u32) {
    const SMALL: usize = 128;
    const MIDDLE: usize = 1_024;
    const PAGE: usize = 4_096;
    let captured = ctx.len().min(snap_length);
    match captured as usize {
        0..=SMALL => copy::<SMALL>(ctx, captured),
        ..=MIDDLE => copy::<MIDDLE>(ctx, captured),
        ..=PAGE => copy::<PAGE>(ctx, captured),
        ..=LARGE => copy::<LARGE>(ctx, captured),
        _ => copy::<HUGE>(ctx, captured),
    }
}

/// Copies a frame to the ring buffer. `CAPACITY` must be a power of two.
#[inline(always)]
fn copy<const CAPACITY: usize>(ctx: &TcContext, captured: u32) {
    let Some(mut entry) = record::reserve::<Frame<CAPACITY>>() else { return };
    let frame = entry.as_mut_ptr();
    let captured = masked!(u64::from(captured.wrapping_sub(1)), CAPACITY - 1) as u32 + 1;
    // SAFETY: the record is large enough, and its unused remainder is never read.
    let result = unsafe {
        (*frame).time_ns = aya_ebpf::helpers::generated::bpf_ktime_get_ns();
        (*frame).length = ctx.len();
        (*frame).captured = captured;
        bpf_skb_load_bytes(ctx.as_ptr(), 0, (&raw mut (*frame).bytes).cast(), captured)
    };
    if result != 0 {
        entry.discard(0);
        count(counter::DROPPED, 1);
        return;
    }
    entry.submit(record::wakeup(0));
}
