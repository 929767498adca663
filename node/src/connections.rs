//! Connections of the node's two servers, gRPC for agents and HTTP for people: a bounded number of them,
//! encrypted where the node has a certificate.
//!
//! A client that does not read what it is sent is cut off after [`UNREAD_MAX`]. Leaves out what is said over
//! a connection (`grpc::connection`, `http::connection`).

mod slots;
#[cfg(test)]
mod tests;

use std::{io, pin::pin, sync::Arc, time::Duration};

use metaflow_tls::{AcceptError, Server, ServerStream};
use rustix::{
    event::{PollFd, PollFlags, Timespec},
    net::sockopt::set_tcp_user_timeout,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::Instant,
};
use tokio_util::{either::Either, sync::CancellationToken, task::TaskTracker};

use crate::{
    metrics::{Connections, Listener},
    plain_text_clients,
};
use slots::{Lease, Policy, Slots};
pub(crate) use slots::{Rank, Slot};

/// A client that takes nothing of what waits for it is cut off after this time: until then its answer takes
/// memory.
pub(crate) const UNREAD_MAX: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 30 });
/// After an error of `accept` (no file descriptors left), which does not go away by asking at once again.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// TLS handshakes at one time; more wait for their turn. Each has its own time limit.
const HANDSHAKES_MAX: usize = 512;
/// A slower handshake continues without its turn. Turns limit CPU work, and stalled clients must not use them
/// up.
const HANDSHAKE_TURN: Duration = Duration::from_millis(20);
/// Time between two warnings about the connection limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// An accepted connection, in plain text or encrypted.
pub(crate) type Stream = Either<TcpStream, Box<ServerStream>>;

/// How connections are made ready for a server.
#[derive(Clone)]
pub(crate) struct Door {
    pub(crate) listener: Listener,
    /// None: plain text.
    pub(crate) tls: Option<Server>,
    pub(crate) connections_max: usize,
    pub(crate) metrics: Connections,
}

impl Door {
    fn policy(&self) -> Policy {
        match self.listener {
            // Short, so that 512 slots drain the kernel's queue at 10,000 connections a second. One of the
            // three ranks always exceeds its quarter.
            Listener::Http => Policy { grace: Duration::from_millis(50), reserve: self.connections_max / 4 },
            // An agent needs several round trips to authenticate.
            Listener::Grpc => Policy { grace: Duration::from_millis(250), reserve: 0 },
        }
    }
}

/// Hands connections to `talk` until `stop`, then waits until each has ended. At the bound, a new connection
/// evicts another one, or waits if none may be evicted.
pub(crate) async fn serve<T, F>(listener: TcpListener, door: Door, stop: CancellationToken, talk: T)
where
    T: Fn(Stream, Slot) -> F + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let slots = Slots::new(door.connections_max, door.policy());
    let entrance = Arc::new(Entrance { door, handshakes: Semaphore::new(HANDSHAKES_MAX), stop, talk });
    let connections = TaskTracker::new();
    let mut warned = None;
    loop {
        let next = entrance.stop.run_until_cancelled(entrance.next(&listener, &slots, &mut warned));
        let Some((stream, lease)) = next.await else { break };
        let entrance = Arc::clone(&entrance);
        connections.spawn(async move {
            tokio::select! {
                () = entrance.open(stream, lease.slot.clone()) => {}
                () = lease.evicted.cancelled() => {
                    entrance.door.metrics.refuse(entrance.door.listener, "evicted");
                }
            }
            drop(lease);
        });
    }
    // Who comes now is refused, and not left waiting.
    drop(listener);
    connections.close();
    connections.wait().await;
}

async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                if let Err(error) = configure(&stream) {
                    tracing::debug!(%error, "a socket could not be configured");
                }
                return stream;
            }
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    // Answers are whole when they are written: waiting to fill a segment only delays them.
    stream.set_nodelay(true)?;
    // hyper waits for ever until it can write, also to say that it closes the connection. The kernel gives
    // up.
    Ok(set_tcp_user_timeout(stream, UNREAD_MAX.as_millis() as u32)?)
}

/// What every new connection passes.
struct Entrance<T> {
    door: Door,
    handshakes: Semaphore,
    stop: CancellationToken,
    talk: T,
}

impl<T, F> Entrance<T>
where
    T: Fn(Stream, Slot) -> F,
    F: Future<Output = ()>,
{
    /// The next connection and its slot. `warned` is when the limit was last logged.
    async fn next(
        &self,
        listener: &TcpListener,
        slots: &Slots,
        warned: &mut Option<Instant>,
    ) -> (TcpStream, Lease) {
        // The runtime must not interrupt this in favour of other tasks: after the death of a node its agents
        // come faster than the kernel's queue is long, and who does not fit into it tries again a second
        // later.
        let stream = tokio::task::unconstrained(accept(listener)).await;
        if slots.is_full() && warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL) {
            *warned = Some(Instant::now());
            let setting = match self.door.listener {
                Listener::Grpc => "grpc.connections_max",
                Listener::Http => "http.connections_max",
            };
            tracing::warn!(setting, "connection limit reached: new connections evict idle ones, or wait");
        }
        (stream, slots.acquire().await)
    }

    /// Encrypts a connection where that is asked for, and serves it.
    async fn open(&self, stream: TcpStream, slot: Slot) {
        if self.has_left(&stream) {
            return;
        }
        let Some(tls) = &self.door.tls else { return (self.talk)(Either::Left(stream), slot).await };
        // Boxed: a handshake takes 8 KB, which are free again when the connection is served.
        let encrypting = Box::pin(self.stop.run_until_cancelled(self.encrypt(tls, stream)));
        if let Some(Some(stream)) = encrypting.await {
            (self.talk)(Either::Right(stream), slot).await;
        }
    }

    /// None when the connection is refused, or its client has left.
    async fn encrypt(&self, tls: &Server, stream: TcpStream) -> Option<Box<ServerStream>> {
        let turn = self.handshakes.acquire().await.ok()?;
        if self.has_left(&stream) {
            return None;
        }
        let mut handshake = pin!(tls.accept(stream));
        let early = tokio::time::timeout(HANDSHAKE_TURN, &mut handshake).await;
        drop(turn);
        let accepted = match early {
            Ok(accepted) => accepted,
            Err(_) => handshake.await,
        };
        match accepted {
            Ok(stream) => Some(Box::new(stream)),
            // It only looked whether somebody is there.
            Err(AcceptError::Silent) => None,
            Err(error) => {
                let listener = self.door.listener;
                self.door.metrics.refuse(listener, error.reason());
                tracing::debug!(
                    ?listener,
                    error = &error as &dyn std::error::Error,
                    "a connection was refused"
                );
                if let AcceptError::PlainText(stream) = error {
                    match listener {
                        Listener::Grpc => plain_text_clients::answer_grpc(stream).await,
                        Listener::Http => plain_text_clients::answer_http(stream).await,
                    }
                }
                None
            }
        }
    }

    /// Whether an agent has closed the connection. A node that has more to do than it can must not work for
    /// agents that have gone on to another one, and reading would first return what they said before. A
    /// client of HTTP may close its half of the connection and wait for the answer.
    fn has_left(&self, stream: &TcpStream) -> bool {
        if self.door.listener == Listener::Http {
            return false;
        }
        let mut state = [PollFd::new(stream, PollFlags::RDHUP)];
        let has_left =
            rustix::event::poll(&mut state, Some(&Timespec::default())).is_ok_and(|count| count > 0);
        // Who sent nothing only looked whether somebody is there, and does not count.
        if has_left && rustix::io::ioctl_fionread(stream).is_ok_and(|bytes| bytes > 0) {
            self.door.metrics.refuse(Listener::Grpc, "gave_up");
        }
        has_left
    }
}
