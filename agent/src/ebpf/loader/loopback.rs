//! Captures loopback packets with an eBPF program instead of a packet socket, so that the kernel delivers
//! only the wanted packets. For a socket it would prepare every packet, even those that the filter rejects.

use std::ffi::CStr;
use std::mem::{offset_of, size_of};
use std::os::fd::RawFd;

use aya::{
    EbpfLoader,
    maps::{Array, MapData, PerCpuArray},
    programs::{LinkOrder, SchedClassifier, TcAttachType, tc::TcAttach},
};
use bpf_abi::{BUSY_PORTS_MAX, Frame, HUGE, PORT_WORDS, constant, counter};

use super::maps::{shrink, sum, take_map};
use super::ring::Ring;
use super::tracepoints::{Link, find};
use super::{OBJECT, constants, explain};
use crate::clock;
use crate::network::capture::LoopbackCapture;
use crate::network::packet;

const INTERFACE: &CStr = c"lo";
const PROGRAM: &str = "loopback";
/// Enough for a few maximum-size frames.
const RING_MIN: u32 = 64 << 10;
/// Maximum number of frames per read.
const FRAMES_MAX: usize = 4_096;

/// The attached loopback capture program.
pub struct Loopback {
    program: SchedClassifier,
    ring: Ring,
    busy_ports: Array<MapData, [u16; BUSY_PORTS_MAX]>,
    whole_ports: Array<MapData, u64>,
    counters: PerCpuArray<MapData, u64>,
    /// `None` while capture is off.
    link: Option<Link>,
}

impl Loopback {
    /// Maximum number of bytes that the program can copy from a frame.
    pub const SNAP_LENGTH_MAX: u32 = HUGE as u32;
}

impl LoopbackCapture for Loopback {
    fn open(excluded_ports: &[u16], snap_length: u32, ring_bytes: u32) -> Result<Self, String> {
        if snap_length > Self::SNAP_LENGTH_MAX {
            return Err(format!("the program copies at most {HUGE} bytes per frame"));
        }
        let mut constants = [0; constant::COUNT];
        constants[constant::PAYLOAD_MAX] = snap_length;
        let excluded = constants::port_set(excluded_ports);
        // The kernel only accepts powers of two.
        let ring_bytes = 1 << ring_bytes.max(RING_MIN).ilog2();
        let mut loader = EbpfLoader::new();
        loader
            .override_global("CONSTANTS", &constants[..], true)
            .override_global("EXCLUDED_PORTS", &excluded[..], true)
            .map_max_entries("EVENTS", ring_bytes);
        shrink(&mut loader, &[]);
        let mut ebpf = loader.load(OBJECT).map_err(|error| explain(&error))?;
        let ring = Ring::open(&mut ebpf)?;
        let busy_ports = take_map(&mut ebpf, "BUSY_PORTS")?;
        let whole_ports = take_map(&mut ebpf, "WHOLE_PORTS")?;
        let counters = take_map(&mut ebpf, "COUNTERS")?;
        let program: &mut SchedClassifier = find(&mut ebpf, PROGRAM)?;
        // The object's programs take megabytes together, so keep only this one.
        let program = program
            .load()
            .and_then(|()| SchedClassifier::from_program_info(program.info()?, PROGRAM.into()))
            .map_err(|error| explain(&error))?;
        let mut loopback = Self { program, ring, busy_ports, whole_ports, counters, link: None };
        loopback.listen(true)?;
        Ok(loopback)
    }

    fn skip_ports(&mut self, ports: &[u16]) -> Result<(), String> {
        let mut all = [0; BUSY_PORTS_MAX];
        // The list is zero-terminated.
        all.iter_mut().take(BUSY_PORTS_MAX - 1).zip(ports).for_each(|(slot, port)| *slot = *port);
        self.busy_ports.set(0, &all, 0).map_err(|error| explain(&error))
    }

    fn capture_in_full(&mut self, from: &[u16], to: &[u16]) -> Result<(), String> {
        for (first, ports) in [(0, from), (PORT_WORDS, to)] {
            for (at, word) in constants::port_set(ports).iter().enumerate().filter(|(_, word)| **word != 0) {
                self.whole_ports.set((first + at) as u32, word, 0).map_err(|error| explain(&error))?;
            }
        }
        Ok(())
    }

    fn listen(&mut self, listens: bool) -> Result<(), String> {
        self.link = None;
        if listens {
            let program = &mut self.program;
            let hook = TcAttach::Tcx { attach_type: TcAttachType::Ingress, order: LinkOrder::default() };
            let link = program
                .attach(INTERFACE, hook)
                .and_then(|id| program.take_link(id))
                .map_err(|error| explain(&error))?;
            self.link = Some(Box::new(link));
        }
        Ok(())
    }

    fn prepare(&mut self) -> RawFd {
        self.ring.prepare()
    }

    fn frames(&mut self, each: &mut dyn FnMut(&packet::Frame<'_>)) -> usize {
        let offset_us = clock::wall_minus_monotonic_us();
        for taken in 0..FRAMES_MAX {
            let Some(record) = self.ring.next() else { return taken };
            if let Some(frame) = frame(&record, offset_us) {
                each(&frame);
            }
        }
        FRAMES_MAX
    }

    fn dropped(&self) -> u64 {
        sum(&self.counters, counter::DROPPED)
    }
}

/// Decodes a record. `offset_us` is the wall clock's offset from the monotonic clock.
fn frame(record: &[u8], offset_us: i64) -> Option<packet::Frame<'_>> {
    let number = |at: usize| record.get(at..)?.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes));
    let time_ns = record.first_chunk().map(|bytes| u64::from_ne_bytes(*bytes))?;
    let captured = number(offset_of!(Frame<0>, captured))? as usize;
    Some(packet::Frame {
        timestamp: (time_ns / 1_000).saturating_add_signed(offset_us),
        interface_index: 1,
        link: packet::LinkType::Ethernet,
        is_outgoing: false,
        vlan: 0,
        data: record.get(size_of::<Frame<0>>()..)?.get(..captured)?,
        wire_length: number(offset_of!(Frame<0>, length))?,
    })
}
