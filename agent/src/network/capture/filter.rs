//! A classic BPF filter for capture sockets, so that the kernel does not copy unwanted packets.
//!
//! It drops the second copy of each loopback packet, and TCP and UDP packets to or from the given ports. It
//! reads from the network header, so it works on any link type. IPv6 packets with extension headers pass; the
//! flow table drops those on excluded ports, and those with excluded ports inside a tunnel.

use super::full_capture::FullCapturePorts;
use crate::network::packet::tunnel::{GENEVE_PORT, GRE, IP_IN_IP, VXLAN_PORTS};

/// Maximum excluded ports, since jumps only reach 255 instructions. The flow table drops packets on any
/// further ports.
pub(super) const PORTS_MAX: usize = 64;

/// One instruction, laid out like the kernel's `sock_filter`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(super) struct Instruction {
    pub(super) code: u16,
    pub(super) jump_true: u8,
    pub(super) jump_false: u8,
    pub(super) k: u32,
}

const LOAD_WORD: u16 = 0x20;
const LOAD_HALF: u16 = 0x28;
const LOAD_BYTE: u16 = 0x30;
const LOAD_HALF_INDEXED: u16 = 0x48;
const LOAD_BYTE_INDEXED: u16 = 0x50;
const LOAD_IMMEDIATE: u16 = 0x00;
const LOAD_LENGTH: u16 = 0x80;
const INDEX_IMMEDIATE: u16 = 0x01;
/// Index register = 4 * (low nibble of a byte): the IPv4 header length.
const INDEX_HEADER: u16 = 0xb1;
/// Copy the accumulator to the index register, and back.
const TO_INDEX: u16 = 0x07;
const FROM_INDEX: u16 = 0x87;
const MASK: u16 = 0x54;
const SHIFT_LEFT: u16 = 0x64;
const ADD: u16 = 0x04;
const ADD_INDEX: u16 = 0x0c;
const JUMP_GREATER: u16 = 0x25;
const JUMP_EQUAL: u16 = 0x15;
const JUMP_EQUAL_INDEX: u16 = 0x1d;
const JUMP_SET: u16 = 0x45;
const RETURN: u16 = 0x06;

/// Maximum packet length.
const PACKET_BYTES_MAX: u32 = 65_535;

/// Added to the snap length for a tunnel's outer headers.
const TUNNEL_BYTES: u32 = 128;
/// A load beyond the end drops the packet. This is further than any tunnel's inner ports.
const INNER_PORTS_END: u32 = 512;

/// A program that drops everything.
pub(super) const DROP_ALL: [Instruction; 1] =
    [Instruction { code: RETURN, jump_true: 0, jump_false: 0, k: 0 }];

/// Special offsets for reading relative to the network header, or the kernel's packet metadata.
const NETWORK: u32 = -0x10_0000_i32 as u32;
const ANCILLARY: u32 = -0x1000_i32 as u32;
const PROTOCOL: u32 = ANCILLARY;
const PACKET_TYPE: u32 = ANCILLARY + 4;
const HARDWARE_TYPE: u32 = ANCILLARY + 28;

/// Ethernet header length, which also applies to loopback. Loads relative to the frame start are fast; loads
/// relative to the network header cost a kernel function call.
const ETHERNET: u32 = 14;

const LOOPBACK: u32 = 772;
const OUTGOING: u32 = 4;

/// A jump target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Label {
    Next,
    NotLoopback,
    LoopbackIpv6,
    WithinIpv4,
    WithinPorts,
    Ipv4,
    Ipv4Header,
    Ipv6,
    Ipv6Header,
    Ports,
    Kept,
    Accept,
    OtherIpv4,
    OtherIpv6,
    OtherProtocol,
    Geneve,
    Vxlan,
    InnerIp,
    InnerIpv6,
    InnerPorts,
    Tunnel,
    Truncated,
    Whole,
    Drop,
}

/// A program under construction. Jumps refer to labels, which `finish` resolves to offsets.
#[derive(Default)]
struct Assembler {
    steps: Vec<(u16, u32, Label, Label)>,
    labels: Vec<(Label, usize)>,
}

impl Assembler {
    fn label(&mut self, label: Label) {
        self.labels.push((label, self.steps.len()));
    }

    fn step(&mut self, code: u16, k: u32) {
        self.steps.push((code, k, Label::Next, Label::Next));
    }

    fn branch(&mut self, code: u16, k: u32, yes: Label, no: Label) {
        self.steps.push((code, k, yes, no));
    }

    fn finish(self) -> Vec<Instruction> {
        let distance = |from: usize, label: Label| {
            let at = self.labels.iter().find(|(named, _)| *named == label).map_or(from + 1, |(_, at)| *at);
            u8::try_from(at - from - 1).expect("the longest program has no jump over 220 instructions")
        };
        let instruction = |(from, &(code, k, yes, no)): (usize, &(u16, u32, Label, Label))| Instruction {
            code,
            jump_true: distance(from, yes),
            jump_false: distance(from, no),
            k,
        };
        self.steps.iter().enumerate().map(instruction).collect()
    }
}

/// Builds the filter. It passes entire packets on the ports in `whole`, and `snap_length` bytes of others. It
/// drops packets on `ports`, and local TCP packets to or from `busy` ports.
pub(super) fn program(
    ports: &[u16],
    snap_length: u32,
    whole: &FullCapturePorts,
    busy: &[u16],
) -> Vec<Instruction> {
    let mut draft = Assembler::default();
    draft.step(LOAD_WORD, HARDWARE_TYPE);
    draft.branch(JUMP_EQUAL, LOOPBACK, Label::Next, Label::NotLoopback);
    draft.step(LOAD_WORD, PACKET_TYPE);
    draft.branch(JUMP_EQUAL, OUTGOING, Label::Drop, Label::Next);
    if !busy.is_empty() {
        tcp_within_host(&mut draft);
        compare_ports(&mut draft, [busy; 2], ETHERNET, Label::Drop);
    }
    draft.label(Label::NotLoopback);
    ports_of_packet(&mut draft);
    let ports = &ports[..ports.len().min(PORTS_MAX)];
    compare_ports(&mut draft, [ports; 2], NETWORK, Label::Drop);
    draft.branch(JUMP_EQUAL, 0, Label::Kept, Label::Kept);
    // Placed in the middle, because jumps cannot span the whole program.
    draft.label(Label::Accept);
    draft.step(RETURN, snap_length);
    draft.label(Label::Drop);
    draft.step(RETURN, 0);
    draft.label(Label::OtherIpv4);
    draft.step(INDEX_HEADER, NETWORK);
    draft.branch(JUMP_EQUAL, 0, Label::OtherProtocol, Label::OtherProtocol);
    draft.label(Label::OtherIpv6);
    draft.step(INDEX_IMMEDIATE, 40);
    draft.branch(JUMP_EQUAL, 0, Label::OtherProtocol, Label::OtherProtocol);
    draft.label(Label::Kept);
    compare_ports(&mut draft, [&whole.from, &whole.to], NETWORK, Label::Whole);
    inner_ports(&mut draft);
    compare_ports(&mut draft, [&whole.from, &whole.to], NETWORK, Label::Whole);
    draft.label(Label::Tunnel);
    draft.step(RETURN, (snap_length + TUNNEL_BYTES).min(PACKET_BYTES_MAX));
    draft.label(Label::Truncated);
    draft.step(RETURN, snap_length);
    draft.label(Label::Whole);
    draft.step(RETURN, PACKET_BYTES_MAX);
    draft.finish()
}

/// Falls through for a long VXLAN, Geneve or IP-in-IP packet, with the index register at its inner ports. It
/// assumes the usual layout: a wrong guess only changes how much is captured.
fn inner_ports(draft: &mut Assembler) {
    let if_long = |draft: &mut Assembler| {
        draft.step(LOAD_LENGTH, 0);
        draft.branch(JUMP_GREATER, INNER_PORTS_END, Label::Next, Label::Tunnel);
    };
    draft.step(LOAD_HALF_INDEXED, NETWORK + 2);
    for port in VXLAN_PORTS {
        draft.branch(JUMP_EQUAL, port.into(), Label::Vxlan, Label::Next);
    }
    draft.branch(JUMP_EQUAL, GENEVE_PORT.into(), Label::Geneve, Label::Truncated);
    draft.label(Label::OtherProtocol);
    for protocol in IP_IN_IP {
        draft.branch(JUMP_EQUAL, protocol.into(), Label::InnerIp, Label::Next);
    }
    draft.branch(JUMP_EQUAL, GRE.into(), Label::Tunnel, Label::Truncated);
    draft.label(Label::Geneve);
    if_long(draft);
    // Skip the options.
    draft.step(LOAD_BYTE_INDEXED, NETWORK + 8);
    draft.step(MASK, 0x3f);
    draft.step(SHIFT_LEFT, 2);
    draft.step(ADD_INDEX, 0);
    draft.step(TO_INDEX, 0);
    draft.label(Label::Vxlan);
    draft.step(FROM_INDEX, 0);
    draft.step(ADD, 8 + 8 + ETHERNET);
    draft.step(TO_INDEX, 0);
    draft.label(Label::InnerIp);
    if_long(draft);
    draft.step(LOAD_BYTE_INDEXED, NETWORK);
    // This bit is set in version 6, but not in 4.
    draft.branch(JUMP_SET, 0x20, Label::InnerIpv6, Label::Next);
    draft.step(MASK, 0x0f);
    draft.step(SHIFT_LEFT, 2);
    draft.branch(JUMP_EQUAL, 0, Label::InnerPorts, Label::InnerPorts);
    draft.label(Label::InnerIpv6);
    draft.step(LOAD_IMMEDIATE, 40);
    draft.label(Label::InnerPorts);
    draft.step(ADD_INDEX, 0);
    draft.step(TO_INDEX, 0);
}

/// Jumps to the label if the source or destination port matches. The index register must hold the transport
/// header's offset from the network header.
fn compare_ports(draft: &mut Assembler, ports: [&[u16]; 2], network: u32, label: Label) {
    for (offset, ports) in [(0, ports[0]), (2, ports[1])] {
        if !ports.is_empty() {
            draft.step(LOAD_HALF_INDEXED, network + offset);
        }
        for port in ports {
            draft.branch(JUMP_EQUAL, u32::from(*port), label, Label::Next);
        }
    }
}

/// Falls through only for TCP packets that the kernel's counters cover: from an address to itself, or within
/// 127.0.0.0/8. The host's other addresses may use loopback too.
fn tcp_within_host(draft: &mut Assembler) {
    draft.step(LOAD_WORD, PROTOCOL);
    draft.branch(JUMP_EQUAL, 0x0800, Label::Next, Label::LoopbackIpv6);
    draft.step(LOAD_BYTE, ETHERNET + 9);
    draft.branch(JUMP_EQUAL, 6, Label::Next, Label::NotLoopback);
    draft.step(LOAD_WORD, ETHERNET + 12);
    draft.step(TO_INDEX, 0);
    draft.step(LOAD_WORD, ETHERNET + 16);
    draft.branch(JUMP_EQUAL_INDEX, 0, Label::WithinIpv4, Label::Next);
    draft.step(MASK, 0xff00_0000);
    draft.branch(JUMP_EQUAL, 0x7f00_0000, Label::Next, Label::NotLoopback);
    draft.step(FROM_INDEX, 0);
    draft.step(MASK, 0xff00_0000);
    draft.branch(JUMP_EQUAL, 0x7f00_0000, Label::WithinIpv4, Label::NotLoopback);
    draft.label(Label::LoopbackIpv6);
    draft.branch(JUMP_EQUAL, 0x86dd, Label::Next, Label::NotLoopback);
    draft.step(LOAD_BYTE, ETHERNET + 6);
    draft.branch(JUMP_EQUAL, 6, Label::Next, Label::NotLoopback);
    for word in 0..4 {
        draft.step(LOAD_WORD, ETHERNET + 8 + 4 * word);
        draft.step(TO_INDEX, 0);
        draft.step(LOAD_WORD, ETHERNET + 24 + 4 * word);
        draft.branch(JUMP_EQUAL_INDEX, 0, Label::Next, Label::NotLoopback);
    }
    draft.step(INDEX_IMMEDIATE, 40);
    draft.branch(JUMP_EQUAL_INDEX, 0, Label::WithinPorts, Label::WithinPorts);
    draft.label(Label::WithinIpv4);
    draft.step(INDEX_HEADER, ETHERNET);
    draft.label(Label::WithinPorts);
}

/// Loads the transport header's offset from the network header into the index register. Jumps away for
/// packets without ports.
fn ports_of_packet(draft: &mut Assembler) {
    draft.step(LOAD_WORD, PROTOCOL);
    draft.branch(JUMP_EQUAL, 0x0800, Label::Ipv4, Label::Next);
    draft.branch(JUMP_EQUAL, 0x86dd, Label::Ipv6, Label::Accept);
    draft.label(Label::Ipv4);
    draft.step(LOAD_BYTE, NETWORK + 9);
    draft.branch(JUMP_EQUAL, 6, Label::Ipv4Header, Label::Next);
    draft.branch(JUMP_EQUAL, 17, Label::Next, Label::OtherIpv4);
    draft.label(Label::Ipv4Header);
    draft.step(LOAD_HALF, NETWORK + 6);
    draft.branch(JUMP_SET, 0x1fff, Label::Accept, Label::Next);
    draft.step(INDEX_HEADER, NETWORK);
    draft.branch(JUMP_EQUAL, 0, Label::Ports, Label::Ports);
    draft.label(Label::Ipv6);
    draft.step(LOAD_BYTE, NETWORK + 6);
    draft.branch(JUMP_EQUAL, 6, Label::Ipv6Header, Label::Next);
    draft.branch(JUMP_EQUAL, 17, Label::Next, Label::OtherIpv6);
    draft.label(Label::Ipv6Header);
    draft.step(INDEX_IMMEDIATE, 40);
    draft.label(Label::Ports);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::capture::LocalConnections;

    /// A frame as the kernel sees it: the bytes from the network header on, plus metadata.
    struct Packet {
        network: Vec<u8>,
        protocol: u32,
        hardware: u32,
        outgoing: bool,
    }

    /// Interprets a program as the kernel does.
    fn run(program: &[Instruction], packet: &Packet) -> u32 {
        let load = |at: u32, size: usize| -> u32 {
            match at {
                PROTOCOL => packet.protocol,
                PACKET_TYPE => {
                    if packet.outgoing {
                        OUTGOING
                    } else {
                        0
                    }
                }
                HARDWARE_TYPE => packet.hardware,
                _ => {
                    let at = at.wrapping_sub(if at < NETWORK { ETHERNET } else { NETWORK }) as usize;
                    packet.network[at..at + size].iter().fold(0, |value, byte| value << 8 | u32::from(*byte))
                }
            }
        };
        let (mut at, mut value, mut index) = (0, 0, 0);
        loop {
            let Instruction { code, jump_true, jump_false, k } = program[at];
            let jump = |yes: bool| usize::from(if yes { jump_true } else { jump_false });
            at += 1;
            match code {
                LOAD_WORD => value = load(k, 4),
                LOAD_HALF => value = load(k, 2),
                LOAD_BYTE => value = load(k, 1),
                LOAD_HALF_INDEXED => value = load(k.wrapping_add(index), 2),
                LOAD_BYTE_INDEXED => value = load(k.wrapping_add(index), 1),
                LOAD_IMMEDIATE => value = k,
                LOAD_LENGTH => value = ETHERNET + packet.network.len() as u32,
                SHIFT_LEFT => value <<= k,
                ADD => value += k,
                ADD_INDEX => value += index,
                JUMP_GREATER => at += jump(value > k),
                INDEX_IMMEDIATE => index = k,
                INDEX_HEADER => index = (load(k, 1) & 0xf) * 4,
                TO_INDEX => index = value,
                FROM_INDEX => value = index,
                MASK => value &= k,
                JUMP_EQUAL => at += jump(value == k),
                JUMP_EQUAL_INDEX => at += jump(value == index),
                JUMP_SET => at += jump(value & k != 0),
                RETURN => return k,
                other => panic!("unknown instruction {other:#x}"),
            }
        }
    }

    fn ipv4(options: usize, protocol: u8, fragment: u8, ports: [u8; 4]) -> Packet {
        let mut network = vec![0; 20 + options];
        network[0] = 0x45 + options as u8 / 4;
        network[7] = fragment;
        network[9] = protocol;
        network.extend(ports);
        Packet { network, protocol: 0x0800, hardware: 1, outgoing: false }
    }

    fn ipv6(next: u8, ports: [u8; 4]) -> Packet {
        let mut network = vec![0; 40];
        network[6] = next;
        network.extend(ports);
        Packet { network, protocol: 0x86dd, hardware: 1, outgoing: false }
    }

    #[test]
    fn excluded_ports_and_second_copies_are_dropped() {
        let many: Vec<u16> = (5_000..5_000 + PORTS_MAX as u16 - 1).chain([443]).collect();
        let check = |packet: Packet, passes: bool| {
            let program = program(&many, 96, &FullCapturePorts::default(), &[]);
            assert_eq!(run(&program, &packet), if passes { 96 } else { 0 });
        };
        let (own, other) = ([0x01, 0xbb, 0, 1], [0, 1, 0, 2]);
        check(ipv4(0, 6, 0, own), false);
        check(ipv4(8, 17, 0, [0, 1, 0x01, 0xbb]), false);
        check(ipv4(0, 6, 0, [0x13, 0x88, 0, 1]), false);
        check(ipv4(0, 6, 0, other), true);
        check(ipv4(0, 6, 1, own), true);
        check(ipv4(0, 1, 0, own), true);
        check(ipv6(6, own), false);
        check(ipv6(17, [0, 1, 0x01, 0xbb]), false);
        check(ipv6(6, other), true);
        check(ipv6(58, own), true);
        check(Packet { protocol: 0x0806, ..ipv4(0, 6, 0, own) }, true);
        check(Packet { hardware: LOOPBACK, outgoing: true, ..ipv4(0, 6, 0, other) }, false);
        check(Packet { hardware: LOOPBACK, ..ipv4(0, 6, 0, other) }, true);
        check(Packet { outgoing: true, ..ipv4(0, 6, 0, other) }, true);
        assert_eq!(run(&program(&[], 7, &FullCapturePorts::default(), &[]), &ipv4(0, 6, 0, own)), 7);
    }

    #[test]
    fn selected_ports_are_captured_in_full() {
        let many = |first: u16| (first..).take(32).collect();
        let whole = FullCapturePorts { to: many(0x100), from: many(0x110) };
        let excluded: Vec<u16> = (5_000..).take(PORTS_MAX).collect();
        let busy: Vec<u16> = (6_000..).take(LocalConnections::PORTS_MAX).collect();
        let check = |ports: [u8; 4], expected: u32| {
            let program = program(&excluded, 96, &whole, &busy);
            assert_eq!(run(&program, &ipv4(0, 6, 0, ports)), expected, "{ports:?}");
            assert_eq!(run(&program, &ipv6(6, ports)), expected, "{ports:?}");
        };
        check([9, 9, 1, 0], PACKET_BYTES_MAX);
        check([1, 0, 9, 9], 96);
        check([1, 0x2f, 9, 9], PACKET_BYTES_MAX);
        check([9, 9, 1, 0x2f], 96);
        check([0x13, 0x88, 1, 0], 0);
    }

    #[test]
    fn tunnels_are_captured_as_far_as_their_inner_packets() {
        let many = |first: u16| (first..).take(32).collect();
        let whole = FullCapturePorts { to: many(0x100), from: many(0x110) };
        let excluded: Vec<u16> = (5_000..).take(PORTS_MAX).collect();
        let busy: Vec<u16> = (6_000..).take(LocalConnections::PORTS_MAX).collect();
        let program = program(&excluded, 96, &whole, &busy);
        let in_udp = |port: u16, header: &[u8]| [&[9, 9][..], &port.to_be_bytes(), &[0; 4], header].concat();
        let (vxlan, geneve) = (in_udp(8_472, &[8; 8 + 14]), in_udp(6_081, &[63; 8 + 252 + 14]));
        for (protocol, header) in [(17, &vxlan[..]), (17, &geneve), (4, &[]), (41, &[]), (GRE, &[0; 4])] {
            for (ports, is_whole) in [([9, 9, 1, 0], protocol != GRE), ([1, 0, 9, 9], false)] {
                let mut inner_v6 = ipv6(6, ports);
                inner_v6.network[0] = 0x60;
                let outers = [ipv4(40, protocol, 0, [0; 4]), ipv6(protocol, [0; 4])];
                for (mut outer, inner) in outers.into_iter().zip([inner_v6, ipv4(40, 6, 0, ports)]) {
                    let start = outer.network.len() - 4;
                    outer.network.splice(start.., [header, &inner.network, &[0; 500]].concat());
                    let expected = if is_whole { PACKET_BYTES_MAX } else { 96 + TUNNEL_BYTES };
                    assert_eq!(run(&program, &outer), expected, "{protocol} {ports:?}");
                    // The interpreter panics where the kernel would drop the packet.
                    while outer.network.len() > start + 4 {
                        outer.network.pop();
                        assert_ne!(run(&program, &outer), 0);
                    }
                }
            }
        }
    }

    #[test]
    fn local_tcp_on_busy_ports_is_dropped() {
        let busy: Vec<u16> = (0x100..).take(LocalConnections::PORTS_MAX).collect();
        let excluded: Vec<u16> = (5_000..).take(PORTS_MAX).collect();
        let passes =
            |packet: &Packet| run(&program(&excluded, 7, &FullCapturePorts::default(), &busy), packet) == 7;
        let check = |mut packet: Packet, is_dropped: bool| {
            assert!(passes(&packet), "it is on another interface");
            packet.hardware = LOOPBACK;
            assert_eq!(passes(&packet), !is_dropped, "{:?}", packet.network);
        };
        let between = |mut packet: Packet, first: usize, ends: [&[u8]; 2]| {
            packet.network[first..][..ends[0].len()].copy_from_slice(ends[0]);
            packet.network[first + ends[0].len()..][..ends[1].len()].copy_from_slice(ends[1]);
            packet
        };
        let ports =
            [([1, 0, 9, 9], true), ([9, 9, 1, 15], true), ([9, 9, 1, 16], false), ([0, 1, 0, 2], false)];
        for (ports, is_busy) in ports {
            for (ends, is_within) in [
                ([[127, 0, 0, 1], [127, 0, 0, 1]], true),
                ([[127, 0, 0, 1], [127, 1, 0, 53]], true),
                ([[10, 0, 0, 1], [10, 0, 0, 1]], true),
                ([[10, 0, 0, 1], [10, 0, 0, 2]], false),
                ([[127, 0, 0, 1], [10, 0, 0, 2]], false),
                ([[10, 0, 0, 2], [127, 0, 0, 1]], false),
            ] {
                for (protocol, is_tcp) in [(6, true), (17, false)] {
                    let packet = between(ipv4(0, protocol, 0, ports), 12, [&ends[0], &ends[1]]);
                    check(packet, is_busy && is_tcp && is_within);
                }
            }
            let own: [u8; 16] = std::array::from_fn(|at| at as u8);
            for changed in [None, Some(0), Some(5), Some(10), Some(15)] {
                let mut other = own;
                changed.into_iter().for_each(|at| other[at] ^= 1);
                check(between(ipv6(6, ports), 8, [&own, &other]), is_busy && changed.is_none());
                check(between(ipv6(17, ports), 8, [&own, &other]), false);
            }
        }
    }
}
