//! Registers concurrently connecting agents in groups, with one dictionary request per group.
//!
//! A new tag value costs a request to its owner and an fsync, so thousands of agents that lost their node
//! would wait minutes if registered one by one. Agents that arrive during a registration, or shortly after
//! one with several agents ([`GROUP_INTERVAL`]), join the next group. IDs are resolved outside the actor,
//! which keeps handling heartbeats. The queue is bounded by [`WAITING_MAX`], and agents that gave up waiting
//! are skipped.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_blocking,
    time::{Instant, sleep_until},
};

use super::{
    Admission, AgentRejection, Error, Msg,
    agents::{HelloRequest, ResolvedHello},
};
use crate::metadata::dictionary::Dictionary;
use crate::runtime::supervisor::Mailbox;

/// Maximum agents per group, which costs one request to an owner and a moment of the actor's time. On a
/// saturated node, a group takes seconds whatever its size, so this determines how fast the node catches up.
const GROUP_MAX: usize = 1_024;
/// Maximum waiting agents. The channel holds as many again, and the rest wait at their sockets.
const WAITING_MAX: usize = 4_096;

/// Minimum interval between groups. At fifty agents per second, this cuts requests to other nodes by a factor
/// of five.
const GROUP_INTERVAL: Duration = Duration::from_millis(100);

type RegistrationResult = Result<Admission, Error>;

struct PendingHello {
    introduction: HelloRequest,
    reply: oneshot::Sender<RegistrationResult>,
}

/// Handle for registering agents. Clones share one queue.
#[derive(Clone)]
pub(super) struct Registrar {
    calls: mpsc::Sender<PendingHello>,
}

impl Registrar {
    /// Starts the task, which exits when the last clone is dropped.
    pub(super) fn start(dictionary: Dictionary, controller: Mailbox<Msg>) -> Self {
        let (calls, queue) = mpsc::channel(WAITING_MAX);
        tokio::spawn(run(queue, dictionary, controller));
        Self { calls }
    }

    pub(super) async fn hello(&self, introduction: HelloRequest) -> RegistrationResult {
        let (reply, response) = oneshot::channel();
        self.calls.send(PendingHello { introduction, reply }).await.map_err(|_| Error::Stopped)?;
        response.await.unwrap_or(Err(Error::Stopped))
    }
}

async fn run(mut queue: mpsc::Receiver<PendingHello>, dictionary: Dictionary, controller: Mailbox<Msg>) {
    let mut waiting: Vec<PendingHello> = Vec::new();
    loop {
        if waiting.is_empty() && queue.recv_many(&mut waiting, WAITING_MAX).await == 0 {
            return;
        }
        while waiting.len() < WAITING_MAX
            && let Ok(call) = queue.try_recv()
        {
            waiting.push(call);
        }
        // Agents that timed out have moved on to another node.
        waiting.retain(|call| !call.reply.is_closed());
        // Serve the newest first: they are the most likely to still be waiting when the IDs are resolved.
        let calls = waiting.split_off(waiting.len().saturating_sub(GROUP_MAX));
        // Do not delay after a lone agent: the next one may well be waiting for this one to finish.
        let next = Instant::now() + if calls.len() > 1 { GROUP_INTERVAL } else { Duration::ZERO };
        let (introductions, replies): (Vec<_>, Vec<_>) =
            calls.into_iter().map(|call| (call.introduction, call.reply)).unzip();
        match register_group(introductions, &dictionary, &controller).await {
            Ok(responses) => {
                for (reply, response) in replies.into_iter().zip(responses) {
                    // An agent that gave up in the meantime would otherwise count as connected forever.
                    if let Err(Ok(Admission { welcome, connection })) =
                        reply.send(response.map_err(Error::from))
                    {
                        controller.send(Msg::Disconnected(welcome.agent_id, connection));
                    }
                }
            }
            Err(error) => {
                let error = Arc::new(error);
                for reply in replies {
                    reply.send(Err(Error::GroupFailed(Arc::clone(&error)))).ok();
                }
            }
        }
        sleep_until(next).await;
    }
}

async fn register_group(
    introductions: Vec<HelloRequest>,
    dictionary: &Dictionary,
    controller: &Mailbox<Msg>,
) -> Result<Vec<Result<Admission, AgentRejection>>, Error> {
    let dictionary = dictionary.clone();
    let greetings = spawn_blocking(move || ResolvedHello::resolve_all(&dictionary, introductions));
    let greetings = greetings.await.map_err(|_| Error::Stopped)??;
    controller.call(|reply| Msg::Hello(greetings, reply)).await.unwrap_or(Err(Error::Stopped))
}
