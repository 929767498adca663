//! The interface of the eBPF program that can replace the packet socket on loopback. `ebpf` implements it.

use std::os::fd::RawFd;

use crate::network::packet::Frame;

/// Captures loopback packets in the kernel. Errors are descriptions for the log.
pub trait LoopbackCapture: Send {
    /// Starts capturing. Copies at most `snap_length` bytes per frame and skips frames from or to
    /// `excluded_ports`.
    fn open(excluded_ports: &[u16], snap_length: u32, ring_bytes: u32) -> Result<Self, String>
    where
        Self: Sized;

    /// Skips host-local TCP packets from and to these ports.
    fn skip_ports(&mut self, ports: &[u16]) -> Result<(), String>;

    /// Captures packets from and to these ports in full.
    fn capture_in_full(&mut self, from: &[u16], to: &[u16]) -> Result<(), String>;

    /// Resumes or pauses capture.
    fn listen(&mut self, listens: bool) -> Result<(), String>;

    /// Call before each wait. Returns a descriptor that becomes readable when many frames are pending.
    fn prepare(&mut self) -> RawFd;

    /// Passes pending frames to `each`, up to a limit, and returns their count.
    fn frames(&mut self, each: &mut dyn FnMut(&Frame<'_>)) -> usize;

    /// Frames dropped since startup because the ring buffer was full.
    fn dropped(&self) -> u64;
}
