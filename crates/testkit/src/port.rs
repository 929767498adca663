//! Reserves ports for servers that a test starts later, possibly more than once.

use std::{
    net::{TcpListener, UdpSocket},
    os::{linux::net::SocketAddrExt as _, unix::net::SocketAddr, unix::net::UnixListener},
    sync::atomic::{AtomicU32, Ordering},
};

/// Stay below the ephemeral port range (32768 to 60999, RFC 6056). Otherwise, an outgoing connection could
/// take the port of a server that is briefly down.
const FIRST: u32 = 12_000;
const COUNT: u32 = 20_000;

/// A loopback port that no other test gets until this process exits.
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    for _ in 0..COUNT {
        // Tests run in parallel as processes with adjacent PIDs, so each starts its search at a different
        // port.
        let at = std::process::id().wrapping_mul(997).wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let port = u16::try_from(FIRST + at % COUNT).expect("the highest port is below 32768");
        // This abstract socket reserves the port. The kernel releases it however the process exits.
        let name = SocketAddr::from_abstract_name(format!("metaflow-test-port-{port}"));
        let Ok(taken) = UnixListener::bind_addr(&name.expect("the name is short enough")) else { continue };
        if TcpListener::bind(("127.0.0.1", port)).is_ok() && UdpSocket::bind(("127.0.0.1", port)).is_ok() {
            std::mem::forget(taken);
            return port;
        }
    }
    panic!("no free port at or above {FIRST}");
}
