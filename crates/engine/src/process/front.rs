//! Keeps clients without a password away from the library's HTTP server.
//!
//! That server parses a request before it authenticates it, and gives every connection a thread. It can only
//! listen on TCP, which every local user can reach.
//!
//! So this front shares its port through `SO_REUSEPORT`, with a steering program that
//! gives the library only connections from a source port that this process holds. All others arrive here, and
//! are relayed once their first request has a valid password.
//!
//! The library's native port, which only a region's store has, is steered in the same way. Its clients
//! connect to the HTTP port too, and are recognized by their first byte.
#![allow(unsafe_code, reason = "no safe crate sets SO_ATTACH_REUSEPORT_CBPF")]

use std::{
    collections::VecDeque,
    io,
    net::{Ipv4Addr, SocketAddr},
    os::fd::AsRawFd as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy_buf},
    net::{TcpListener, TcpSocket, TcpStream},
    sync::watch,
    task::JoinHandle,
};

use super::opening::{Opening, Passwords, native_error};

/// Connections that have not authenticated yet. Beyond this, the oldest is closed.
const PENDING_MAX: usize = 256;
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const RELAY_BUFFER_BYTES: usize = 64 << 10;
const BACKLOG: u32 = 4_096;

const PING_OK: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4\r\n\r\nOk.\n";
const STARTING: &str = "HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n\r\nstarting\n";
/// With ClickHouse's own error code, which clients recognize.
const FORBIDDEN: &str = "HTTP/1.1 403 Forbidden\r\nConnection: close\r\n\r\n\
    Code: 516. Authentication failed: send the password in the X-ClickHouse-Key header\n";
const AUTHENTICATION_FAILED: u32 = 516;

struct Front {
    http_port: u16,
    native_port: Option<u16>,
    /// The source port of connections to the library. Linux shares it only with sockets of this user.
    source_port: u16,
    _source_reservation: TcpSocket,
    connections: AtomicU32,
    passwords: Passwords,
    is_ready: AtomicBool,
    /// Closes when the engine is to stop.
    running: watch::Receiver<()>,
}

/// Serves the ports on a new thread. Must be called before the library listens, and outside the sandbox.
pub(super) fn start(
    directory: &Path,
    http_port: u16,
    native_port: Option<u16>,
    running: watch::Receiver<()>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let context = runtime.enter();
    let reservation = TcpSocket::new_v4()?;
    reservation.bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
    reservation.set_reuseport(true)?;
    let front = Front {
        http_port,
        native_port,
        source_port: reservation.local_addr()?.port(),
        _source_reservation: reservation,
        connections: AtomicU32::new(0),
        passwords: Passwords::load(directory)?,
        is_ready: AtomicBool::new(false),
        running,
    };
    let listen = |port: u16| {
        let listener = shared_socket((Ipv4Addr::LOCALHOST, port).into())?.listen(BACKLOG)?;
        steer(&listener, front.source_port).map(|()| listener)
    };
    let listener = listen(http_port)?;
    if let Some(port) = native_port {
        runtime.spawn(close_all(listen(port)?));
    }
    drop(context);
    let serve = move || runtime.block_on(Arc::new(front).serve(listener));
    std::thread::Builder::new().name("front".to_owned()).spawn(serve).map(drop)
}

async fn close_all(listener: TcpListener) {
    loop {
        if listener.accept().await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

fn shared_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Gives connections from `source_port` to the second listener on this port, and all others to `first`.
fn steer(first: &TcpListener, source_port: u16) -> io::Result<()> {
    use libc::{BPF_B, BPF_H, BPF_IND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET};
    let op = |code: u32, k: u32, jf: u8| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let ip_header = libc::SKF_NET_OFF as u32;
    let mut program = [
        // The source port is the first field after the IP header, whose length varies.
        op(BPF_LDX | BPF_B | BPF_MSH, ip_header, 0),
        op(BPF_LD | BPF_H | BPF_IND, ip_header, 0),
        op(BPF_JMP | BPF_JEQ | BPF_K, source_port.into(), 1),
        op(BPF_RET | BPF_K, 1, 0),
        op(BPF_RET | BPF_K, 0, 0),
    ];
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    let (value, length) = ((&raw const program).cast(), size_of_val(&program) as libc::socklen_t);
    let option = libc::SO_ATTACH_REUSEPORT_CBPF;
    // SAFETY: the value is a `sock_fprog` of that length whose instructions outlive the call, which copies
    // them.
    match unsafe { libc::setsockopt(first.as_raw_fd(), libc::SOL_SOCKET, option, value, length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

impl Front {
    async fn serve(self: Arc<Self>, listener: TcpListener) {
        tokio::spawn(Arc::clone(&self).wait_for_library());
        let mut pending: VecDeque<JoinHandle<_>> = VecDeque::new();
        loop {
            let Ok((client, peer)) = listener.accept().await else {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            // Until the library listens, connections to it arrive here.
            if peer.port() == self.source_port {
                continue;
            }
            pending.retain(|task| !task.is_finished());
            if pending.len() >= PENDING_MAX
                && let Some(oldest) = pending.pop_front()
            {
                oldest.abort();
            }
            pending
                .push_back(tokio::spawn(tokio::time::timeout(HEAD_TIMEOUT, Arc::clone(&self).admit(client))));
            // Let a client whose request has arrived authenticate before a flood can evict it.
            tokio::task::yield_now().await;
        }
    }

    async fn wait_for_library(self: Arc<Self>) {
        let ping = async || {
            let (mut library, mut response) = (self.connect(self.http_port).await?, Vec::new());
            library.write_all(b"GET /ping HTTP/1.0\r\n\r\n").await?;
            library.read_to_end(&mut response).await.map(|_| response)
        };
        while !ping().await.is_ok_and(|response| response.ends_with(b"Ok.\n")) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        self.is_ready.store(true, Relaxed);
    }

    /// Reads the first message, and either responds or starts relaying.
    async fn admit(self: Arc<Self>, mut client: TcpStream) -> io::Result<()> {
        let Opening { received, is_native, has_password } =
            Opening::read(&mut client, &self.passwords).await?;
        let is_ready = self.is_ready.load(Relaxed);
        let port = if is_native { self.native_port } else { Some(self.http_port) };
        let response = match port {
            Some(port) if is_ready && has_password => {
                tokio::spawn(self.relay(client, received, port));
                return Ok(());
            }
            None => native_error(AUTHENTICATION_FAILED, "that engine is not a `metaflow store`"),
            _ if is_native && !has_password => {
                native_error(AUTHENTICATION_FAILED, "that store has a different --query-password-file")
            }
            _ if is_native => return Ok(()),
            _ if !is_ready => STARTING.into(),
            _ if received.starts_with(b"GET /ping ") => PING_OK.into(),
            _ => FORBIDDEN.into(),
        };
        client.write_all(&response).await?;
        client.shutdown().await?;
        // Closing with an unread body would reset the connection and could discard the response.
        tokio::io::copy(&mut client, &mut tokio::io::sink()).await.map(drop)
    }

    async fn relay(self: Arc<Self>, mut client: TcpStream, received: Vec<u8>, port: u16) -> io::Result<()> {
        let mut library = self.connect(port).await?;
        client.set_nodelay(true)?;
        library.set_nodelay(true)?;
        library.write_all(&received).await?;
        let ((from_client, mut to_client), (from_library, mut to_library)) =
            (client.split(), library.split());
        let [mut from_client, mut from_library] =
            [from_client, from_library].map(|half| BufReader::with_capacity(RELAY_BUFFER_BYTES, half));
        let mut running = self.running.clone();
        let requests = async {
            // At its stop, the library would wait five seconds for idle connections to close.
            tokio::select! {
                copied = copy_buf(&mut from_client, &mut to_library) => copied.map(drop)?,
                _ = running.changed() => {}
            }
            to_library.shutdown().await
        };
        let responses = async {
            copy_buf(&mut from_library, &mut to_client).await?;
            to_client.shutdown().await
        };
        tokio::try_join!(requests, responses).map(drop)
    }

    /// All connections have the same source port, so each takes the next address of 127.64.0.0/10.
    async fn connect(&self, port: u16) -> io::Result<TcpStream> {
        let number = self.connections.fetch_add(1, Relaxed) % (1 << 21);
        let source = Ipv4Addr::from_bits(Ipv4Addr::new(127, 64, 0, 1).to_bits() + number);
        shared_socket((source, self.source_port).into())?.connect((Ipv4Addr::LOCALHOST, port).into()).await
    }
}
