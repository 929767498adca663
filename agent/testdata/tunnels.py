"""Writes tunnels.pcap with Scapy: one HTTP request for /NAME in each kind of tunnel.

All connections have the same inner addresses and ports. tunnels.txt is Wireshark's reading of the requests:

    tshark -r tunnels.pcap -o tcp.analyze_sequence_numbers:FALSE -d udp.port==8472,vxlan -Y http.request \\
        -T fields -E occurrence=f -e http.request.uri -e vxlan.vni -e geneve.vni -e gre.key -e erspan.spanid
"""

from pathlib import Path

from scapy.all import GRE, IP, TCP, UDP, VXLAN, Dot1Q, Ether, IPv6, raw, wrpcap
from scapy.contrib.erspan import ERSPAN_II, ERSPAN_III, ERSPAN_PlatformSpecific
from scapy.contrib.geneve import GENEVE, GeneveOptions

ETHERNET = Ether(src="02:00:00:00:00:01", dst="02:00:00:00:00:02")
OPTION = GeneveOptions(classid=0x102, type=0x80, data=b"port")
# The outer and inner IP versions, and the headers between them.
TUNNELS = {
    "vxlan": (4, 4, UDP(dport=4789) / VXLAN(flags=8, vni=1) / ETHERNET),
    "vxlan-linux": (6, 6, UDP(dport=8472) / VXLAN(flags=8, vni=0xFFFFFF) / ETHERNET / Dot1Q(vlan=5)),
    "vxlan-tenant": (4, 4, UDP(dport=4789) / VXLAN(flags=8, vni=3) / ETHERNET),
    "geneve": (4, 4, UDP(dport=6081) / GENEVE(vni=4, proto=0x6558, options=[OPTION]) / ETHERNET),
    "geneve-ip": (6, 6, UDP(dport=6081) / GENEVE(vni=5, proto=0x86DD)),
    "gre": (4, 4, GRE()),
    "gre-key": (6, 6, GRE(chksum_present=1, key_present=1, seqnum_present=1, key=0x80000007)),
    "gre-ethernet": (4, 4, GRE(proto=0x6558, key_present=1, key=8) / ETHERNET),
    "erspan-1": (4, 4, GRE(proto=0x88BE) / ETHERNET),
    "erspan-2": (4, 4, GRE(proto=0x88BE, seqnum_present=1) / ERSPAN_II(session_id=10, cos=7, t=1) / ETHERNET),
    "erspan-3": (4, 6, GRE(proto=0x22EB, seqnum_present=1) / ERSPAN_III(session_id=11) / ETHERNET),
    "erspan-3-platform": (
        4,
        4,
        GRE(proto=0x22EB) / ERSPAN_III(session_id=12, o=1) / ERSPAN_PlatformSpecific() / ETHERNET,
    ),
    "ipip-4-4": (4, 4, None),
    "ipip-4-6": (4, 6, None),
    "ipip-6-4": (6, 4, None),
    "ipip-6-6": (6, 6, None),
}


def ip(version, network, is_response):
    source, destination = (2, 1) if is_response else (1, 2)
    if version == 4:
        return IP(src=f"10.{network}.0.{source}", dst=f"10.{network}.0.{destination}")
    return IPv6(src=f"fd00:{network}::{source}", dst=f"fd00:{network}::{destination}")


frames = []
for is_response in [False, True]:
    for number, (name, (outer, inner, headers)) in enumerate(TUNNELS.items()):
        ports = dict(sport=80, dport=40000) if is_response else dict(sport=40000, dport=80)
        text = "HTTP/1.1 204 No Content" if is_response else f"GET /{name} HTTP/1.1\r\nHost: shop"
        packet = ip(inner, 2, is_response) / TCP(flags="PA", seq=1000 * number + 1, **ports)
        packet /= f"{text}\r\n\r\n"
        if headers:
            packet = headers / packet
            if UDP in packet:
                packet[UDP].sport = 50000 + number
        frame = Ether(raw(ETHERNET / ip(outer, 1, is_response and "erspan" not in name) / packet))
        frame.time = 1_700_000_000 + len(frames) / 1000
        frames.append(frame)
wrpcap(str(Path(__file__).with_suffix(".pcap")), frames)
