//! Reasons for skipping a frame, with a counter for each.

macro_rules! skips {
    ($( $(#[$doc:meta])* $variant:ident $name:literal, )+) => {
        /// Why a frame was not decoded into a packet.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Skip { $( $(#[$doc])* $variant, )+ }

        impl Skip {
            /// All reasons.
            pub const ALL: &'static [Skip] = &[$( Skip::$variant, )+];

            /// Metric label value.
            pub const fn name(self) -> &'static str {
                match self { $( Skip::$variant => $name, )+ }
            }
        }
    };
}

skips! {
    /// The link type of the interface or file is unsupported.
    UnknownLink "unknown_link",
    /// The capture ends inside the link header.
    TruncatedLink "truncated_link",
    /// Not IP: ARP, LLDP, IEEE 802.3 frames...
    NotIp "not_ip",
    /// The capture ends inside the IP header.
    TruncatedNetwork "truncated_network",
    /// The IP header's version, header length or total length is invalid or inconsistent with the frame.
    BadNetwork "bad_network",
    /// A non-initial fragment, which has no ports.
    LaterFragment "later_fragment",
    /// ICMP or ICMPv6.
    Icmp "icmp",
    /// IP, but neither TCP, UDP nor ICMP.
    OtherTransport "other_transport",
    /// The capture ends inside the transport header.
    TruncatedTransport "truncated_transport",
    /// The transport header is invalid or inconsistent with the IP header.
    BadTransport "bad_transport",
}

/// Number of skipped frames by reason.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Skips {
    counts: [u64; Skip::ALL.len()],
}

impl Skips {
    pub fn count(&mut self, skip: Skip) {
        self.counts[skip as usize] += 1;
    }

    pub fn of(&self, skip: Skip) -> u64 {
        self.counts[skip as usize]
    }

    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Iterates over all reasons and their counts.
    pub fn iter(&self) -> impl Iterator<Item = (Skip, u64)> + '_ {
        Skip::ALL.iter().map(|skip| (*skip, self.of(*skip)))
    }
}
