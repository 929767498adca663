//! The sandbox's network links. All traffic between two peers passes through a link, which can be cut, be
//! slow, or drop a response.
//!
//! Each direction is a separate link. On a cut link, stream data is held back, as if being retransmitted, and
//! datagrams are lost. Content is not inspected, so TLS connections get the same faults.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::watch,
};

/// Index of a peer: first the nodes, then the agents, then ClickHouse.
pub type PeerIndex = usize;

#[derive(Debug, Clone, Copy, Default)]
struct Link {
    is_cut: bool,
    delay: Duration,
    /// Whether to drop the next response on this link and close the connection.
    drops_response: bool,
}

#[derive(Debug)]
pub struct Links {
    links: Mutex<BTreeMap<(PeerIndex, PeerIndex), Link>>,
    changes: watch::Sender<u64>,
}

impl Links {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { links: Mutex::default(), changes: watch::channel(0).0 })
    }

    pub fn cut(&self, from: PeerIndex, to: PeerIndex) {
        self.change(from, to, |link| link.is_cut = true);
    }

    pub fn slow(&self, from: PeerIndex, to: PeerIndex, delay: Duration) {
        self.change(from, to, |link| link.delay = delay);
    }

    /// Drops the next response from `to` to `from`.
    pub fn drop_response(&self, from: PeerIndex, to: PeerIndex) {
        self.change(to, from, |link| link.drops_response = true);
    }

    pub fn repair(&self, from: PeerIndex, to: PeerIndex) {
        self.change(from, to, |link| *link = Link::default());
    }

    pub fn repair_all(&self) {
        self.lock().clear();
        self.changes.send_modify(|changes| *changes += 1);
    }

    fn change(&self, from: PeerIndex, to: PeerIndex, change: impl FnOnce(&mut Link)) {
        change(self.lock().entry((from, to)).or_default());
        self.changes.send_modify(|changes| *changes += 1);
    }

    fn link(&self, from: PeerIndex, to: PeerIndex) -> Link {
        self.lock().get(&(from, to)).copied().unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(PeerIndex, PeerIndex), Link>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the link is not cut.
    async fn pass(&self, from: PeerIndex, to: PeerIndex) {
        let mut changes = self.changes.subscribe();
        // This never fails, because the sender lives as long as `self`.
        changes.wait_for(|_| !self.link(from, to).is_cut).await.ok();
        let delay = self.link(from, to).delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }

    fn should_drop_response(&self, from: PeerIndex, to: PeerIndex) -> bool {
        let mut links = self.lock();
        links.get_mut(&(from, to)).is_some_and(|link| std::mem::take(&mut link.drops_response))
    }

    /// Opens a forwarded port from one peer to another. Returns the address to connect to.
    pub async fn connect(
        self: &Arc<Self>,
        from: PeerIndex,
        to: PeerIndex,
        target: SocketAddr,
    ) -> Result<SocketAddr> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("failed to listen")?;
        let begin = listener.local_addr()?;
        let links = Arc::clone(self);
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&links).serve(from, to, near, target));
            }
        });
        Ok(begin)
    }

    async fn serve(self: Arc<Self>, from: PeerIndex, to: PeerIndex, near: TcpStream, target: SocketAddr) {
        self.pass(from, to).await;
        // If nothing is listening at the target, close the connection.
        let Ok(far) = TcpStream::connect(target).await else { return };
        let (near_read, near_write) = near.into_split();
        let (far_read, far_write) = far.into_split();
        tokio::select! {
            () = self.pump(from, to, near_read, far_write) => {}
            () = self.pump(to, from, far_read, near_write) => {}
        }
    }

    /// Forwards bytes until one side closes or a response is dropped.
    async fn pump(
        &self,
        from: PeerIndex,
        to: PeerIndex,
        mut read: impl AsyncRead + Unpin,
        mut write: impl AsyncWrite + Unpin,
    ) {
        let mut bytes = vec![0; 32 << 10];
        while let Ok(length @ 1..) = read.read(&mut bytes).await {
            self.pass(from, to).await;
            if self.should_drop_response(from, to) || write.write_all(&bytes[..length]).await.is_err() {
                return;
            }
        }
    }

    /// Forwards gossip. Each node listens on its entry's address, but is known to the others by the address
    /// of its entry's socket.
    pub fn gossip(self: &Arc<Self>, nodes: Vec<(UdpSocket, SocketAddr)>) {
        let nodes = Arc::new(nodes);
        for to in 0..nodes.len() {
            let (links, nodes) = (Arc::clone(self), Arc::clone(&nodes));
            tokio::spawn(async move {
                let mut bytes = vec![0; 64 << 10];
                loop {
                    // An error here means that an earlier datagram hit a closed port.
                    let Ok((length, sender)) = nodes[to].0.recv_from(&mut bytes).await else { continue };
                    let Some(from) = nodes.iter().position(|(_, listens)| *listens == sender) else {
                        continue;
                    };
                    if !links.link(from, to).is_cut {
                        nodes[from].0.send_to(&bytes[..length], nodes[to].1).await.ok();
                    }
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn echo() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut read, mut write) = stream.split();
                    tokio::io::copy(&mut read, &mut write).await.ok();
                });
            }
        });
        address
    }

    async fn round_trip(stream: &mut TcpStream) -> std::io::Result<u8> {
        stream.write_u8(7).await?;
        stream.read_u8().await
    }

    #[tokio::test]
    async fn link_holds_drops_and_forwards_as_configured() {
        let links = Links::new();
        let begin = links.connect(0, 1, echo().await).await.unwrap();
        let mut stream = TcpStream::connect(begin).await.unwrap();
        assert_eq!(round_trip(&mut stream).await.unwrap(), 7);
        // Cutting either direction delays a response until the link is repaired.
        for (from, to) in [(0, 1), (1, 0)] {
            links.cut(from, to);
            let held = tokio::time::timeout(Duration::from_millis(150), round_trip(&mut stream)).await;
            assert!(held.is_err(), "{from} {to}: {held:?}");
            links.repair_all();
            assert_eq!(stream.read_u8().await.unwrap(), 7);
        }
        links.drop_response(0, 1);
        assert!(round_trip(&mut stream).await.is_err(), "the answer came");
        let mut stream = TcpStream::connect(begin).await.unwrap();
        assert_eq!(round_trip(&mut stream).await.unwrap(), 7, "one answer was to be lost");
    }
}
