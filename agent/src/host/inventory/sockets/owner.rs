//! Finds the process that owns one connection, without waiting for the next scan.

use std::{
    net::SocketAddr,
    os::unix::ffi::OsStrExt as _,
    time::{Duration, Instant},
};

use crate::host::inventory::netlink;
use crate::observed::proc;

/// Maximum processes that are searched besides the likely ones, and the time for that.
const PROCESSES_MAX: usize = 512;
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum links of one process, so that a busy server does not end the search.
const PROCESS_LINKS_MAX: usize = 2_048;

/// The process that has the TCP socket with these ends in the agent's network namespace. The `likely` ones
/// are searched first, and then the highest PIDs, because the next scan finds all that last.
pub(crate) fn socket_owner(
    local: SocketAddr,
    remote: SocketAddr,
    likely: impl Iterator<Item = u32>,
) -> Option<u32> {
    let inode = netlink::tcp_inode(local, remote)?;
    let all = std::iter::once_with(|| {
        let mut pids: Vec<u32> = proc::pids().collect();
        pids.reverse();
        pids
    });
    let has_socket = |pid: &u32| {
        let search = proc::descriptors(*pid, move |descriptors| {
            let socket = |open: proc::Descriptor| super::parse_link(open.target()?.as_os_str().as_bytes());
            descriptors.take(PROCESS_LINKS_MAX).any(|open| socket(open) == Some(inode))
        });
        search.unwrap_or(false)
    };
    let started = Instant::now();
    let others = all.flatten().take(PROCESSES_MAX).take_while(|_| started.elapsed() < SEARCH_TIMEOUT);
    likely.chain(others).find(has_socket)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_client_of_a_new_connection_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let connection = TcpStream::connect(server).unwrap();
        let own = std::process::id();
        assert_eq!(socket_owner(connection.local_addr().unwrap(), server, [1, own].into_iter()), Some(own));
        // For an unknown connection, the kernel returns the listener.
        assert_eq!(socket_owner(server, ([127, 0, 0, 1], 1).into(), [own].into_iter()), None);
    }
}
