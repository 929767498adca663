//! Connection states, their idle timeouts, and the close types reported for them.

use metaflow_protocols::Direction;
use metaflow_schema::enums::CloseType;

use crate::network::packet::flags::{ACK, FIN, RST, SYN};

/// Connection state of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// SYN seen.
    Opening,
    /// The server replied to the SYN on behalf of an earlier connection from the same port.
    PortReused,
    /// SYN-ACK seen, not yet acknowledged.
    SynAckSeen,
    /// The client acknowledged the SYN-ACK, but the server is retransmitting it.
    AcceptQueueFull,
    Established,
    /// The client sent FIN.
    ClientClosed,
    /// The server sent FIN.
    ServerClosed,
    /// Both sent FIN.
    Finished,
    /// One side sent RST.
    Reset(CloseType),
    /// Datagrams in one direction.
    DatagramsOneWay,
    /// Datagrams in both directions.
    Datagrams,
}

/// Idle timeouts by state, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// Handshake in progress. Long enough for the first three SYN retransmissions.
    pub opening_s: u32,
    pub established_s: u32,
    /// One side has closed.
    pub half_closed_s: u32,
    /// Closed or reset. The flow is kept so that final ACKs and late packets do not start a new one.
    pub ended_s: u32,
    /// UDP in one direction only.
    pub datagrams_one_way_s: u32,
    /// UDP in both directions.
    pub datagrams_s: u32,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            opening_s: 10,
            established_s: 300,
            half_closed_s: 120,
            ended_s: 2,
            datagrams_one_way_s: 30,
            datagrams_s: 60,
        }
    }
}

impl State {
    /// Initial state of a flow, given its first TCP packet.
    pub(super) fn first(tcp_flags: u8, direction: Direction) -> Self {
        match tcp_flags & (SYN | ACK) {
            SYN => Self::Opening,
            flags if flags == SYN | ACK => Self::SynAckSeen,
            _ => Self::Established.next(tcp_flags, direction),
        }
    }

    /// State after a TCP packet.
    #[inline]
    pub(super) fn next(self, tcp_flags: u8, direction: Direction) -> Self {
        use Direction::{ToClient, ToServer};
        if tcp_flags & (SYN | FIN | RST) == 0 {
            return match self {
                // A client ACK completes the handshake. Data from the server means that this ACK was not
                // captured.
                Self::Opening | Self::SynAckSeen if tcp_flags & ACK != 0 => match (self, direction) {
                    (Self::Opening, ToClient) => self,
                    _ => Self::Established,
                },
                Self::AcceptQueueFull if direction == ToClient => Self::Established,
                _ => self,
            };
        }
        if tcp_flags & RST != 0 {
            return match self {
                Self::Finished | Self::Reset(_) => self,
                _ => Self::Reset(self.reset_by(direction)),
            };
        }
        if tcp_flags & SYN != 0 {
            return match self {
                Self::Opening | Self::PortReused if tcp_flags & ACK != 0 => Self::SynAckSeen,
                _ => self,
            };
        }
        match (self, direction) {
            (Self::Finished | Self::Reset(_) | Self::AcceptQueueFull, _) => self,
            (Self::ServerClosed, ToServer) | (Self::ClientClosed, ToClient) => Self::Finished,
            (_, ToServer) => Self::ClientClosed,
            (_, ToClient) => Self::ServerClosed,
        }
    }

    fn reset_by(self, direction: Direction) -> CloseType {
        match (self, direction) {
            (Self::PortReused, _) => CloseType::ClientPortReuse,
            (Self::AcceptQueueFull, _) => CloseType::ServerQueueFull,
            (Self::Opening, Direction::ToClient) => CloseType::ServerReset,
            (Self::SynAckSeen, Direction::ToClient) => CloseType::ServerEstablishReset,
            (Self::Opening | Self::SynAckSeen, Direction::ToServer) => CloseType::ClientEstablishReset,
            (_, Direction::ToClient) => CloseType::ServerReset,
            (_, Direction::ToServer) => CloseType::ClientReset,
        }
    }

    /// Whether the connection is closed, so that only late packets may follow.
    #[inline]
    pub(super) fn has_ended(self) -> bool {
        matches!(self, Self::Finished | Self::Reset(_))
    }

    /// Idle timeout in this state, in seconds.
    #[inline]
    pub(super) fn timeout_s(self, timeouts: &Timeouts) -> u32 {
        match self {
            Self::Opening | Self::PortReused | Self::SynAckSeen => timeouts.opening_s,
            Self::Established => timeouts.established_s,
            Self::AcceptQueueFull | Self::ClientClosed | Self::ServerClosed => timeouts.half_closed_s,
            Self::Finished | Self::Reset(_) => timeouts.ended_s,
            Self::DatagramsOneWay => timeouts.datagrams_one_way_s,
            Self::Datagrams => timeouts.datagrams_s,
        }
    }

    /// Close type of a flow that timed out in this state.
    pub(super) fn close_type(self) -> CloseType {
        match self {
            Self::Opening => CloseType::ClientSynRepeat,
            Self::PortReused => CloseType::ClientPortReuse,
            Self::SynAckSeen => CloseType::ServerSynAckRepeat,
            Self::AcceptQueueFull => CloseType::ServerQueueFull,
            Self::Established => CloseType::Timeout,
            Self::ClientClosed => CloseType::ServerHalfClose,
            Self::ServerClosed => CloseType::ClientHalfClose,
            Self::Finished => CloseType::Finish,
            Self::Reset(close_type) => close_type,
            // A UDP exchange always ends by timing out.
            Self::DatagramsOneWay | Self::Datagrams => CloseType::Finish,
        }
    }

    /// Close type of a flow still in the table at the end of input. It may well continue, unless it had
    /// closed or was never established.
    pub(super) fn close_type_at_end_of_input(self) -> CloseType {
        match self {
            Self::Established | Self::ClientClosed | Self::ServerClosed => CloseType::ForcedReport,
            other => other.close_type(),
        }
    }

    /// Close type of a flow whose ports are reused by a new connection.
    pub(super) fn close_type_at_reuse(self) -> CloseType {
        match self {
            Self::Established => CloseType::Unknown,
            other => other.close_type(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metaflow_protocols::Direction::{ToClient, ToServer};

    fn check(packets: &[(Direction, u8)], expected: CloseType) {
        let (direction, tcp_flags) = packets[0];
        let mut state = State::first(tcp_flags, direction);
        for (direction, tcp_flags) in &packets[1..] {
            state = state.next(*tcp_flags, *direction);
        }
        assert_eq!(state.close_type(), expected, "{packets:?}");
    }

    #[test]
    fn packet_sequences_map_to_close_types() {
        const SA: u8 = SYN | ACK;
        const FA: u8 = FIN | ACK;
        let open = [(ToServer, SYN), (ToClient, SA), (ToServer, ACK)];
        let after = |rest: &[(Direction, u8)]| [&open[..], rest].concat();
        check(&[(ToServer, SYN)], CloseType::ClientSynRepeat);
        check(&[(ToServer, SYN), (ToServer, SYN), (ToServer, RST)], CloseType::ClientEstablishReset);
        check(&[(ToServer, SYN), (ToClient, RST | ACK)], CloseType::ServerReset);
        check(&[(ToClient, SA), (ToClient, SA)], CloseType::ServerSynAckRepeat);
        check(&[(ToServer, SYN), (ToClient, SA), (ToClient, RST)], CloseType::ServerEstablishReset);
        check(&[(ToServer, SYN), (ToClient, SA), (ToServer, RST)], CloseType::ClientEstablishReset);
        check(&after(&[]), CloseType::Timeout);
        check(&after(&[(ToServer, RST)]), CloseType::ClientReset);
        check(&after(&[(ToClient, RST)]), CloseType::ServerReset);
        check(&after(&[(ToServer, FA), (ToClient, ACK)]), CloseType::ServerHalfClose);
        check(&after(&[(ToClient, FA), (ToServer, ACK)]), CloseType::ClientHalfClose);
        check(&after(&[(ToServer, FA), (ToClient, FA), (ToServer, ACK)]), CloseType::Finish);
        check(&after(&[(ToServer, FA), (ToClient, FA), (ToClient, RST)]), CloseType::Finish);
        check(&after(&[(ToServer, FA), (ToClient, RST)]), CloseType::ServerReset);
        check(&[(ToServer, ACK)], CloseType::Timeout);
        check(&[(ToClient, RST)], CloseType::ServerReset);
        check(&[(ToServer, FA)], CloseType::ServerHalfClose);
    }
}
