//! Closes the gossip library's loopback socket to other programs on this machine.
//!
//! The library decodes whatever its socket receives, and a few compressed bytes can make it allocate
//! gigabytes. A connected UDP socket only receives from its peer, but the library does not expose its socket.
//! So this file finds it among the file descriptors of the process.

#![allow(unsafe_code, reason = "borrows a file descriptor that a library owns")]

use std::{
    io,
    net::SocketAddr,
    os::fd::{BorrowedFd, RawFd},
};

use rustix::net::{RecvFlags, SocketType, connect, getsockname, recv, sockopt::socket_type};

/// Connects this process's UDP socket at `address` to `peer`, and discards what it has received so far. The
/// caller must keep that socket open during the call.
pub(super) fn restrict(address: SocketAddr, peer: SocketAddr) -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let name = entry?.file_name();
        let Some(number) = name.to_str().and_then(|name| name.parse::<RawFd>().ok()) else { continue };
        // SAFETY: the number is not -1. Another thread may close or reuse it, but the two calls that identify
        // the socket change nothing, and the one descriptor that they match stays open.
        let socket = unsafe { BorrowedFd::borrow_raw(number) };
        let bound = getsockname(socket).ok().and_then(|bound| SocketAddr::try_from(bound).ok());
        if bound == Some(address) && socket_type(socket) == Ok(SocketType::DGRAM) {
            connect(socket, &peer)?;
            while recv(socket, &mut [0_u8; 1], RecvFlags::DONTWAIT).is_ok() {}
            return Ok(());
        }
    }
    Err(io::Error::other(format!("no socket in /proc/self/fd is bound to {address}")))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn only_the_peer_reaches_a_restricted_socket() {
        let [socket, peer, stranger] = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let address = socket.local_addr().unwrap();
        stranger.send_to(b"before", address).unwrap();
        socket.peek(&mut [0]).unwrap();
        restrict(address, peer.local_addr().unwrap()).unwrap();
        stranger.send_to(b"after", address).unwrap();
        peer.send_to(b"peer", address).unwrap();
        assert_eq!(socket.recv_from(&mut [0; 8]).unwrap(), (4, peer.local_addr().unwrap()));
    }
}
