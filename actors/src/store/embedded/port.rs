//! Reserves the engine's port, so that no other user can listen on it and collect the node's password.
//!
//! The port is visible in `ps` before the engine listens, and clients keep using it after a crash. A socket
//! that is bound with `SO_REUSEPORT` and never listens closes both gaps: Linux shares such a port only with
//! processes of the same user.

use std::{io, net::Ipv4Addr};

use tokio::net::TcpSocket;

use crate::store::Error;

/// A port on 127.0.0.1, reserved until this is dropped.
#[derive(Debug)]
pub(super) struct Port {
    pub(super) number: u16,
    _socket: TcpSocket,
}

impl Port {
    /// Reserves the given port, or any free one.
    pub(super) fn reserve(wanted: Option<u16>) -> Result<Self, Error> {
        Self::bind(wanted.unwrap_or(0)).map_err(|error| {
            Error::Setup(match wanted {
                Some(port) => format!("port {port} is not available for the engine: {error}"),
                None => format!("failed to find a free port for the engine: {error}"),
            })
        })
    }

    fn bind(wanted: u16) -> io::Result<Self> {
        let (socket, address) = (TcpSocket::new_v4()?, (Ipv4Addr::LOCALHOST, wanted).into());
        if wanted != 0 {
            // Connections of a previous engine may be in TIME_WAIT, so the reservation must bind as shared.
            // That would also succeed next to a running engine of this user, which the probe rules out.
            let probe = TcpSocket::new_v4()?;
            probe.set_reuseaddr(true)?;
            probe.bind(address)?;
            socket.set_reuseport(true)?;
        }
        socket.bind(address)?;
        socket.set_reuseport(true)?;
        Ok(Self { number: socket.local_addr()?.port(), _socket: socket })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_port_cannot_be_taken_although_nothing_listens() {
        let port = Port::reserve(None).unwrap();
        let other = TcpSocket::new_v4().unwrap();
        other.set_reuseaddr(true).unwrap();
        let taken = other.bind((Ipv4Addr::LOCALHOST, port.number).into());
        assert_eq!(taken.unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert!(Port::reserve(Some(port.number)).is_err());
    }
}
