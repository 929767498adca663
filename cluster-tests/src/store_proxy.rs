//! A proxy between a node and ClickHouse that can hold back an insert or its response.
//!
//! Bytes pass through unchanged. A client sends its next request only after the previous response, so the
//! first bytes after a response are a request header, which shows what is being inserted.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
};

/// Which part of an insert to hold back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// ClickHouse executes the insert, but the response is lost.
    Response,
    /// The insert does not reach ClickHouse.
    All,
    /// ClickHouse receives part of the insert and waits for the rest. It executes nothing yet, because it
    /// needs the whole block.
    Remainder,
}

/// Number of bytes forwarded before the rest is held back: the header and the start of the body.
const PREFIX_BYTES: usize = 512 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Pass,
    /// The next insert will be held back.
    Armed(Hold),
    Held,
}

/// A proxy that runs until the test ends.
#[derive(Debug)]
pub struct Proxy {
    url: String,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    target: String,
    /// Substring that identifies the header of inserts that can be held back.
    table: String,
    stage: watch::Sender<Stage>,
    /// Number of upcoming insert responses to drop by closing the connection.
    cuts: AtomicU32,
    last_error: Mutex<Option<String>>,
}

impl Proxy {
    /// Starts a proxy to the ClickHouse server at `target`. Inserts into `table` can be held back.
    pub async fn start(target: &str, table: &str) -> Result<Self> {
        Self::start_on("127.0.0.1:0", target, table).await
    }

    /// Like `start`, but listens on the given address.
    pub async fn start_on(address: &str, target: &str, table: &str) -> Result<Self> {
        let listener = TcpListener::bind(address).await.context("failed to listen")?;
        let url = format!("http://{}", listener.local_addr()?);
        let shared = Arc::new(Shared {
            target: target.to_owned(),
            table: table.to_owned(),
            stage: watch::channel(Stage::Pass).0,
            cuts: AtomicU32::new(0),
            last_error: Mutex::default(),
        });
        let serving = Arc::clone(&shared);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve(client, Arc::clone(&serving)));
            }
        });
        Ok(Self { url, shared })
    }

    /// The ClickHouse URL for the node to use.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Holds back the next insert, and waits until it arrives.
    pub async fn hold(&self, hold: Hold, deadline: Duration) -> Result<()> {
        self.shared.stage.send_replace(Stage::Armed(hold));
        let mut stage = self.shared.stage.subscribe();
        let held = stage.wait_for(|stage| *stage == Stage::Held);
        tokio::time::timeout(deadline, held).await.with_context(|| {
            let last_error = self.shared.last_error.lock().unwrap_or_else(PoisonError::into_inner);
            format!("no insert into {} arrived within {deadline:?}; {last_error:?}", self.shared.table)
        })??;
        Ok(())
    }

    /// For the next `inserts` inserts, closes the connection after ClickHouse has executed them but before
    /// the response arrives.
    pub fn drop_responses(&self, inserts: u32) {
        self.shared.cuts.store(inserts, Ordering::Relaxed);
    }

    /// Lets a held insert continue, if both sides are still connected. A lost response stays lost.
    pub fn release(&self) {
        self.shared.stage.send_replace(Stage::Pass);
    }
}

impl Shared {
    /// Consumes the armed hold, if there is one and `wanted` accepts it.
    fn take(&self, wanted: impl Fn(Hold) -> bool) -> Option<Hold> {
        let mut taken = None;
        self.stage.send_if_modified(|stage| match *stage {
            Stage::Armed(hold) if wanted(hold) => {
                taken = Some(hold);
                *stage = Stage::Held;
                true
            }
            _ => false,
        });
        taken
    }

    fn cuts(&self) -> bool {
        let less = |cuts: u32| cuts.checked_sub(1);
        self.cuts.try_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }

    async fn released(&self) {
        // This never fails, because the sender lives as long as `self`.
        self.stage.subscribe().wait_for(|stage| *stage != Stage::Held).await.ok();
    }
}

async fn serve(mut client: TcpStream, shared: Arc<Shared>) {
    let mut server = match TcpStream::connect(&shared.target).await {
        Ok(server) => server,
        Err(error) => {
            *shared.last_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(error.to_string());
            // An HTTP client may not notice a connection that closes before it has sent its request.
            client.readable().await.ok();
            return;
        }
    };
    let (mut up, mut down) = ([0; 65_536], [0; 65_536]);
    let (mut is_head, mut is_insert) = (true, false);
    let mut passed = 0;
    loop {
        tokio::select! {
                    read = client.read(&mut up) => match read {
                        Ok(length) if length > 0 => {
                            if is_head {
                                let head = String::from_utf8_lossy(&up[..length]);
                                is_insert = head.contains("INSERT") && head.contains(&shared.table);
                                passed = 0;
                                is_head = false;
                            }
                            if is_insert {
                                let is_past_prefix = passed >= PREFIX_BYTES;
        let held = |hold| hold == Hold::All || hold == Hold::Remainder && is_past_prefix;
                                if shared.take(held).is_some() {
                                    shared.released().await;
                                }
                            }
                            passed += length;
                            if server.write_all(&up[..length]).await.is_err() { return }
                        }
                        _ => return,
                    },
                    read = server.read(&mut down) => match read {
                        Ok(length) if length > 0 => {
                            is_head = true;
                            if is_insert && shared.cuts() {
                                return;
                            }
                            if is_insert && shared.take(|hold| hold == Hold::Response).is_some() {
                                shared.released().await;
                                return;
                            }
                            if client.write_all(&down[..length]).await.is_err() { return }
                        }
                        _ => return,
                    },
                }
    }
}
