//! Reserves the engine's port, so that no other user can listen on it and collect the node's password.
//!
//! The port is visible in `ps` before the engine listens, and clients keep using it after a crash. A socket
//! that is bound with `SO_REUSEPORT` and never listens closes both gaps: Linux shares such a port only with
//! processes of the same user.

use std::{io, net::Ipv4Addr};

use tokio::net::TcpSocket;

use super::Config;
use crate::Error;

/// The ports of one run of the engine.
#[derive(Debug)]
pub(super) struct Ports {
    pub(super) http: Port,
    /// Only a store server serves the native protocol.
    pub(super) native: Option<Port>,
}

/// A port on 127.0.0.1, reserved until this is dropped.
#[derive(Debug)]
pub(super) struct Port {
    pub(super) number: u16,
    _socket: TcpSocket,
}

impl Ports {
    pub(super) fn reserve(config: &Config) -> Result<Self, Error> {
        let reserve = || {
            Port::reserve()
                .map_err(|error| Error(format!("failed to find a free port for the engine: {error}")))
        };
        Ok(Self { http: reserve()?, native: config.peering.is_some().then(reserve).transpose()? })
    }
}

impl Port {
    fn reserve() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        socket.set_reuseport(true)?;
        Ok(Self { number: socket.local_addr()?.port(), _socket: socket })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_port_cannot_be_taken_although_nothing_listens() {
        let port = Port::reserve().unwrap();
        let other = TcpSocket::new_v4().unwrap();
        other.set_reuseaddr(true).unwrap();
        let taken = other.bind((Ipv4Addr::LOCALHOST, port.number).into());
        assert_eq!(taken.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
