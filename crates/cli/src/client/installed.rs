//! The admin token that the node's package creates, which only root can read.

use std::{fs, os::unix::fs::MetadataExt as _};

use reqwest::Url;

const TOKEN_FILE: &str = "/etc/metaflow/admin.token";
/// It belongs to the node's user.
const STATE_DIRECTORY: &str = "/var/lib/metaflow";
const LISTENING: &str = "0A";

/// `None` unless the installed node listens at the URL. Any local user can bind a port that it does not.
pub(super) fn token(url: &Url) -> Option<String> {
    let port = url.port().filter(|_| url.host_str() == Some("127.0.0.1"))?;
    let token = fs::read_to_string(TOKEN_FILE).ok()?;
    let sockets =
        ["/proc/net/tcp", "/proc/net/tcp6"].map(|file| fs::read_to_string(file).unwrap_or_default());
    is_only_listener(&sockets.concat(), port, fs::metadata(STATE_DIRECTORY).ok()?.uid()).then_some(token)
}

fn is_only_listener(sockets: &str, port: u16, user: u32) -> bool {
    let port = format!(":{port:04X}");
    let owner = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, _, LISTENING, _, _, _, uid, ..] if local.ends_with(&port) => uid.parse().ok(),
        _ => None,
    };
    let owners: Vec<u32> = sockets.lines().filter_map(owner).collect();
    !owners.is_empty() && owners.iter().all(|owner| *owner == user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_of_a_listening_socket_is_trusted() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (port, user) = (listener.local_addr().unwrap().port(), fs::metadata("/proc/self").unwrap().uid());
        let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
        assert!(is_only_listener(&sockets, port, user));
        assert!(!is_only_listener(&sockets, port, user + 1) && !is_only_listener(&sockets, 0, user));
    }
}
