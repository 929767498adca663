//! Registers agents that connect at the same time together, with one question for their new names.
//!
//! A name that is new costs a question to its owner and a disk sync, so thousands of agents that lost their
//! node would wait for minutes if each was taken alone. Whoever comes while others are taken, or soon after
//! several that came together ([`BETWEEN`]), is in the next group. Naming happens beside the actor, which
//! answers heartbeats meanwhile. Bound: [`WAITING_MAX`]; who gave up waiting costs nothing any more.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_blocking,
    time::{Instant, sleep_until},
};

use super::{
    Admission, Error, Msg, Refusal,
    agents::{Greeting, Introduction},
};
use crate::{dictionary::Dictionary, supervisor::Mailbox};

/// Agents that are taken at one time: a question to an owner and a moment of the actor's. With ten times as
/// many, a node that is busy would take longer than they wait, and all of it would be in vain.
const GROUP_MAX: usize = 128;
/// Agents that wait; as many again wait in the channel, and more at their sockets.
const WAITING_MAX: usize = 4_096;

/// Groups begin so far apart: at fifty agents a second, a node asks others a fifth as often as if it asked
/// for each.
const BETWEEN: Duration = Duration::from_millis(100);

type Answer = Result<Admission, Error>;

struct Call {
    introduction: Introduction,
    reply: oneshot::Sender<Answer>,
}

/// Takes agents; clones are the same one.
#[derive(Clone)]
pub(super) struct Greeter {
    calls: mpsc::Sender<Call>,
}

impl Greeter {
    /// Ends when the last clone is gone.
    pub(super) fn start(dictionary: Dictionary, controller: Mailbox<Msg>) -> Self {
        let (calls, queue) = mpsc::channel(WAITING_MAX);
        tokio::spawn(run(queue, dictionary, controller));
        Self { calls }
    }

    pub(super) async fn hello(&self, introduction: Introduction) -> Answer {
        let (reply, answer) = oneshot::channel();
        self.calls.send(Call { introduction, reply }).await.map_err(|_| Error::Stopped)?;
        answer.await.unwrap_or(Err(Error::Stopped))
    }
}

async fn run(mut queue: mpsc::Receiver<Call>, dictionary: Dictionary, controller: Mailbox<Msg>) {
    let mut waiting: Vec<Call> = Vec::new();
    loop {
        if waiting.is_empty() && queue.recv_many(&mut waiting, WAITING_MAX).await == 0 {
            return;
        }
        while waiting.len() < WAITING_MAX
            && let Ok(call) = queue.try_recv()
        {
            waiting.push(call);
        }
        // Agents that waited too long are somewhere else by now.
        waiting.retain(|call| !call.reply.is_closed());
        // Who came last is the most likely to be there still when it is named.
        let calls = waiting.split_off(waiting.len().saturating_sub(GROUP_MAX));
        // After one that came alone there is nobody to wait for: the next comes when this one is served, as
        // likely as not.
        let next = Instant::now() + if calls.len() > 1 { BETWEEN } else { Duration::ZERO };
        let (introductions, replies): (Vec<_>, Vec<_>) =
            calls.into_iter().map(|call| (call.introduction, call.reply)).unzip();
        match take(introductions, &dictionary, &controller).await {
            Ok(answers) => {
                for (reply, answer) in replies.into_iter().zip(answers) {
                    // An agent that gave up meanwhile would count as connected for ever.
                    if let Err(Ok(Admission { welcome, connection })) =
                        reply.send(answer.map_err(Error::from))
                    {
                        controller.send(Msg::Went(welcome.agent_id, connection));
                    }
                }
            }
            Err(error) => {
                let error = Arc::new(error);
                for reply in replies {
                    reply.send(Err(Error::Together(Arc::clone(&error)))).ok();
                }
            }
        }
        sleep_until(next).await;
    }
}

async fn take(
    introductions: Vec<Introduction>,
    dictionary: &Dictionary,
    controller: &Mailbox<Msg>,
) -> Result<Vec<Result<Admission, Refusal>>, Error> {
    let dictionary = dictionary.clone();
    let greetings = spawn_blocking(move || Greeting::find_all(&dictionary, introductions));
    let greetings = greetings.await.map_err(|_| Error::Stopped)??;
    controller.ask(|reply| Msg::Hello(greetings, reply)).await.unwrap_or(Err(Error::Stopped))
}
