//! A packet socket with a TPACKET_V3 ring buffer, which is memory shared with the kernel.
//!
//! This file contains all of capture's unsafe code and nothing else: socket options, the mapping, and block
//! ownership. `block` parses the contents of a block.
#![expect(unsafe_code, reason = "the ring is memory that the kernel writes to")]

use std::io;
use std::mem::size_of;
use std::os::fd::{AsRawFd, RawFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use super::block;
use super::filter::Instruction;

/// The kernel releases a block when it is full or this old, which bounds the latency added by batching.
const RETIRE_MS: u32 = 50;
/// All protocols, in network byte order.
const ALL_PROTOCOLS: u16 = (libc::ETH_P_ALL as u16).to_be();
/// A protocol number that no packet has, because IEEE 802.3 reserves it. Used to stop receiving, since a
/// socket that is bound to a protocol cannot be unbound.
const NO_PROTOCOL: u16 = u16::MAX;

/// Size of a ring.
#[derive(Debug, Clone, Copy)]
pub(super) struct Size {
    /// A multiple of the page size.
    pub(super) block_bytes: u32,
    pub(super) blocks: u32,
}

/// Kernel counters since they were last read.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) dropped: u64,
    pub(super) full: u64,
}

pub(super) struct Ring {
    socket: Socket,
    map: NonNull<u8>,
    size: Size,
    next: u32,
}

// SAFETY: the mapping is only accessed through the ring, which is used by one thread at a time.
unsafe impl Send for Ring {}

impl Ring {
    /// Opens a ring on one interface, or on all for index 0. The filter is attached before the first frame
    /// arrives.
    pub(super) fn open(
        interface: u32,
        size: Size,
        filter: &[Instruction],
        loopback: bool,
    ) -> io::Result<Self> {
        // Without a protocol the socket receives nothing until it is bound.
        let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
        set_option(
            &socket,
            libc::SOL_PACKET,
            libc::PACKET_VERSION,
            &(libc::tpacket_versions::TPACKET_V3 as libc::c_int),
        )?;
        let request = libc::tpacket_req3 {
            tp_block_size: size.block_bytes,
            tp_block_nr: size.blocks,
            tp_frame_size: size.block_bytes,
            tp_frame_nr: size.blocks,
            tp_retire_blk_tov: RETIRE_MS,
            tp_sizeof_priv: 0,
            tp_feature_req_word: 0,
        };
        set_option(&socket, libc::SOL_PACKET, libc::PACKET_RX_RING, &request)?;
        set_filter(&socket, filter)?;
        if loopback {
            // This saves the kernel some work. Older kernels lack the option, and the filter drops the second
            // copy there.
            set_option(&socket, libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, &1_i32).ok();
        }
        let map = map(&socket, size)?;
        let ring = Self { socket, map, size, next: 0 };
        ring.listen(interface, true)?;
        Ok(ring)
    }

    /// Replaces the socket's filter.
    pub(super) fn set_filter(&self, filter: &[Instruction]) -> io::Result<()> {
        set_filter(&self.socket, filter)
    }

    /// Passes the next filled block to `read`, then returns it to the kernel.
    pub(super) fn block<T>(&mut self, read: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let length = self.size.block_bytes as usize;
        // SAFETY: `next` is less than the number of blocks, so the block lies within the mapping.
        let start = unsafe { self.map.add(self.next as usize * length) };
        // SAFETY: blocks start on page boundaries, so the status word is aligned; both sides access it
        // atomically.
        let status = unsafe { start.add(block::STATUS).cast::<AtomicU32>().as_ref() };
        if status.load(Ordering::Acquire) & libc::TP_STATUS_USER == 0 {
            return None;
        }
        // SAFETY: the block is within the mapping and was initialized by the kernel, which does not touch it
        // until the status is reset below. The slice cannot outlive this function, because `read` must accept
        // any lifetime.
        let result = read(unsafe { std::slice::from_raw_parts(start.as_ptr(), length) });
        status.store(libc::TP_STATUS_KERNEL, Ordering::Release);
        self.next = (self.next + 1) % self.size.blocks;
        Some(result)
    }

    /// Reads and resets the kernel's counters.
    pub(super) fn counts(&self) -> io::Result<Counts> {
        let mut counts = libc::tpacket_stats_v3 { tp_packets: 0, tp_drops: 0, tp_freeze_q_cnt: 0 };
        let mut length = size_of::<libc::tpacket_stats_v3>() as libc::socklen_t;
        // SAFETY: the pointers refer to a struct and a length of the types that this option fills, and both
        // outlive the call.
        let result = unsafe {
            libc::getsockopt(
                self.socket.as_raw_fd(),
                libc::SOL_PACKET,
                libc::PACKET_STATISTICS,
                (&raw mut counts).cast(),
                &raw mut length,
            )
        };
        check(result)?;
        Ok(Counts { dropped: u64::from(counts.tp_drops), full: u64::from(counts.tp_freeze_q_cnt) })
    }

    /// Starts or stops receiving from the interface. A stopped ring costs the kernel nothing.
    pub(super) fn listen(&self, interface: u32, listens: bool) -> io::Result<()> {
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: if listens { ALL_PROTOCOLS } else { NO_PROTOCOL },
            sll_ifindex: interface as i32,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        // SAFETY: the address is a complete `sockaddr_ll` of the stated length and outlives the call.
        check(unsafe { libc::bind(self.socket.as_raw_fd(), (&raw const address).cast(), length) })
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // SAFETY: the mapping was created with this length, and no references into it remain. On failure it
        // just stays mapped.
        unsafe { libc::munmap(self.map.as_ptr().cast(), length(self.size)) };
    }
}

/// Waits until a ring has a block, an interface goes down, or `other` is readable.
pub(super) fn wait<'a>(
    rings: impl Iterator<Item = &'a Ring> + Clone,
    other: Option<RawFd>,
    timeout: Duration,
) -> io::Result<()> {
    let poll = |fd: RawFd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    let sockets = rings.clone().map(|ring| ring.socket.as_raw_fd());
    let mut polls: Vec<libc::pollfd> = sockets.chain(other).map(poll).collect();
    let timeout = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    // SAFETY: the pointer refers to the stated number of `pollfd`s, which outlive the call.
    match check(unsafe { libc::poll(polls.as_mut_ptr(), polls.len() as libc::nfds_t, timeout) }) {
        Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
        _ => {}
    }
    for (ring, _) in rings.zip(&polls).filter(|(_, poll)| poll.revents & libc::POLLERR != 0) {
        // An interface going down leaves a pending error, and every poll returns immediately until it is
        // read. The ring resumes when the interface is back up.
        ring.socket.take_error()?;
    }
    Ok(())
}

fn length(size: Size) -> usize {
    size.block_bytes as usize * size.blocks as usize
}

fn map(socket: &Socket, size: Size) -> io::Result<NonNull<u8>> {
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: a new mapping at an address chosen by the kernel does not overlap existing memory.
    let map = unsafe {
        libc::mmap(std::ptr::null_mut(), length(size), protection, libc::MAP_SHARED, socket.as_raw_fd(), 0)
    };
    if map == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    NonNull::new(map.cast()).ok_or_else(|| io::Error::other("ring mapped at address 0"))
}

fn set_filter(socket: &Socket, filter: &[Instruction]) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: u16::try_from(filter.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?,
        filter: filter.as_ptr().cast::<libc::sock_filter>().cast_mut(),
    };
    const { assert!(size_of::<Instruction>() == size_of::<libc::sock_filter>()) };
    set_option(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)
}

/// Sets a socket option from a value of its type.
fn set_option<T>(socket: &Socket, level: libc::c_int, name: libc::c_int, value: &T) -> io::Result<()> {
    let length = size_of::<T>() as libc::socklen_t;
    // SAFETY: the pointer refers to a value of the stated length that outlives the call; callers pass the
    // type that the option expects.
    check(unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, name, std::ptr::from_ref(value).cast(), length)
    })
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
