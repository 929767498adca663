//! One agent's control stream: who it is, what runs on its host, that it lives; identity and configuration
//! come back.
//!
//! The stream of answers reads what the agent says when it is asked for the next answer.

use std::{collections::VecDeque, pin::Pin, sync::Arc, time::Duration};

use futures::Stream;
use metaflow_actors::{
    controller::{self, Admission, Asked, Controller, FactsReply},
    groups::{Groups, Who},
};
use metaflow_wire::{
    Config, Heartbeat, HeartbeatReply, Hello, ResendFacts, Servers, Sources, SyncRequest, SyncResponse,
    sync_request, sync_response::Body,
};
use tokio::{
    sync::watch,
    time::{Instant, Sleep, sleep_until},
};
use tonic::{Status, Streaming};

use super::{
    Admitted, Agents,
    caller::Caller,
    proofs,
    sessions::{Beat, Entered, Verdict},
};
use crate::{
    agent_sums::Told,
    node::{Guide, Guides},
};

/// Time for the first message; who says nothing is no agent.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Heartbeats come every few seconds.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The same for an agent that asks a source on behalf of all: another one takes its place. That is three of
/// the longest pauses between heartbeats. If it was only slow, it comes back at once. For all agents this
/// would be too short: a node that is busy for a while would have to greet thousands of them, too.
const ASKING_SILENCE_MAX: Duration = Duration::from_secs(9);
/// A heartbeat that says what the one before said, but for the load of the agent, is told to the controller
/// so often. It is answered at once in any case.
const TOLD_EVERY: Duration = Duration::from_secs(5);

pub(super) type Answers = Pin<Box<dyn Stream<Item = Result<SyncResponse, Status>> + Send>>;

/// The answers to an agent.
pub(super) fn answers(
    agents: Arc<Agents>,
    requests: Streaming<SyncRequest>,
    admitted: Admitted,
    caller: Caller,
) -> Answers {
    Box::pin(futures::stream::unfold(Stage::New(agents, Box::new(requests), admitted, caller), step))
}

enum Stage {
    New(Arc<Agents>, Box<Streaming<SyncRequest>>, Admitted, Caller),
    Open(Box<Control>),
    Ended,
}

/// A stream whose agent is known.
struct Control {
    agents: Arc<Agents>,
    caller: Caller,
    requests: Box<Streaming<SyncRequest>>,
    /// Holds the memory of the message that is being handled.
    admitted: Admitted,
    guides: Guides,
    /// The one that the agent's servers were last told from.
    guide: Arc<Guide>,
    /// Which sources agents ask, and which this one was told to ask.
    asked: watch::Receiver<Asked>,
    sources: Vec<String>,
    /// What agents are to run with.
    groups: watch::Receiver<Arc<Groups>>,
    /// The configuration that the agent has, or was sent on this stream: what it does not take is not sent
    /// twice.
    config_version: u64,
    agent_id: u32,
    who: Box<Who>,
    /// The region whose nodes serve it, if its configuration names one.
    region: Box<str>,
    /// Answers that are ready.
    ready: VecDeque<Body>,
    heard: Instant,
    /// Looks whether the agent is silent; it is set anew only when it rings, because heartbeats are many.
    alarm: Pin<Box<Sleep>>,
    /// What the controller was told last, and when.
    told: Option<(Heartbeat, Instant)>,
    /// What the agent lost and did not read, as part of the node's sums.
    sums: Told,
    /// Counts as connected while it is kept.
    session: Entered,
    _connection: Connection,
}

/// Tells the controller when it is dropped that a connection has ended.
struct Connection {
    controller: Controller,
    agent_id: u32,
    number: u64,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.controller.went(self.agent_id, self.number);
    }
}

async fn step(stage: Stage) -> Option<(Result<SyncResponse, Status>, Stage)> {
    let opened = match stage {
        Stage::New(agents, requests, admitted, caller) => {
            Box::pin(open(agents, requests, admitted, caller)).await
        }
        Stage::Open(control) => Ok(control),
        Stage::Ended => return None,
    };
    let answered = match opened {
        Ok(mut control) => control.next().await.map(|body| body.map(|body| (body, control))),
        Err(status) => Err(status),
    };
    match answered {
        Ok(Some((body, control))) => Some((Ok(SyncResponse { body: Some(body) }), Stage::Open(control))),
        Ok(None) => None,
        Err(status) => {
            tracing::debug!(code = ?status.code(), reason = status.message(), "a control stream ended");
            Some((Err(status), Stage::Ended))
        }
    }
}

async fn open(
    agents: Arc<Agents>,
    mut requests: Box<Streaming<SyncRequest>>,
    admitted: Admitted,
    caller: Caller,
) -> Result<Box<Control>, Status> {
    let first = tokio::select! {
        first = tokio::time::timeout(HELLO_TIMEOUT, requests.message()) => {
            first.map_err(|_| Status::deadline_exceeded("no Hello came"))??
        }
        () = agents.stop.serving.cancelled() => return Err(stopping()),
    };
    let Some(SyncRequest { body: Some(sync_request::Body::Hello(mut hello)) }) = first else {
        return Err(Status::failed_precondition("the first message must be a Hello"));
    };
    let instance = authenticate(&agents, &mut hello)?;
    let mut guides = agents.guides.clone();
    let guide = Arc::clone(&guides.borrow_and_update());
    let (who, config_version) = (Box::new(Who::from(&hello)), hello.config_version);
    // Nodes have names of their own for regions, and most have none.
    let region: Box<str> = if hello.region_is_of_cloud { "" } else { hello.region.as_str() }.into();
    let groups = agents.registry.follow();
    let (connection, ready) = greet(&agents, &caller, hello, &region, &guide).await?;
    let agent_id = connection.agent_id;
    drop(admitted.take());
    let mut asked = agents.controller.asked();
    asked.mark_changed();
    let session =
        agents.sessions.enter(agent_id, &region, &who.machine_id, instance, std::time::Instant::now());
    let now = Instant::now();
    let alarm = Box::pin(sleep_until(now + SILENCE_MAX));
    let sums = agents.metrics.sums.begin();
    let mut control = Box::new(Control {
        agents,
        caller,
        requests,
        admitted,
        guides,
        guide,
        asked,
        sources: Vec::new(),
        groups,
        config_version,
        agent_id,
        who,
        region,
        ready,
        heard: now,
        alarm,
        told: None,
        sums,
        session,
        _connection: connection,
    });
    control.configure();
    Ok(control)
}

/// Establishes the agent's identity, and that no other process is using it. Returns the process's instance.
fn authenticate(agents: &Agents, hello: &mut Hello) -> Result<u64, Status> {
    proofs::identify(hello)?;
    let instance = std::mem::take(&mut hello.instance);
    match agents.sessions.screen(&hello.machine_id, instance, std::time::Instant::now()) {
        Verdict::Admit => Ok(instance),
        Verdict::Retry => Err(Status::aborted("another process is connected with this agent's key: retry")),
        Verdict::IsClone => Err(reject_clone(agents, &hello.machine_id)),
    }
}

fn reject_clone(agents: &Agents, identity: &str) -> Status {
    agents.metrics.reject("cloned_key");
    tracing::warn!(identity, "rejected a second agent with the same key: its data directory was copied");
    Status::already_exists("another agent is connected with this key: generate a new one")
}

/// The agent's connection and the first answers to it.
async fn greet(
    agents: &Agents,
    caller: &Caller,
    hello: Hello,
    region: &str,
    guide: &Guide,
) -> Result<(Connection, VecDeque<Body>), Status> {
    let machine_id = hello.machine_id.clone();
    let introduction = agents.proofs.check(hello);
    let Admission { mut welcome, connection: number } =
        agents.controller.hello(introduction).await.map_err(status)?;
    caller.welcome(&machine_id)?;
    let agent_id = welcome.agent_id;
    agents.proofs.sign(&mut welcome, &machine_id);
    welcome.servers = guide.servers(agent_id, region);
    let connection = Connection { controller: agents.controller.clone(), agent_id, number };
    Ok((connection, VecDeque::from([Body::Welcome(welcome)])))
}

impl Control {
    /// The next answer; none when the agent is done.
    async fn next(&mut self) -> Result<Option<Body>, Status> {
        loop {
            if let Some(body) = self.ready.pop_front() {
                return Ok(Some(body));
            }
            tokio::select! {
                request = self.requests.message() => match request? {
                    // Boxed, so that idle streams do not hold memory for handling a message.
                    Some(SyncRequest { body }) => Box::pin(self.take(body)).await?,
                    None => return Ok(None),
                },
                Ok(()) = self.groups.changed() => self.configure(),
                () = self.agents.stop.serving.cancelled() => return Err(stopping()),
                () = &mut self.alarm => {
                    let silent_at = self.heard + self.silence_max();
                    if silent_at <= Instant::now() {
                        return Err(Status::deadline_exceeded("no heartbeat came"));
                    }
                    self.alarm.as_mut().reset(silent_at);
                }
            }
        }
    }

    fn silence_max(&self) -> Duration {
        if self.sources.is_empty() { SILENCE_MAX } else { ASKING_SILENCE_MAX }
    }

    async fn take(&mut self, body: Option<sync_request::Body>) -> Result<(), Status> {
        self.heard = Instant::now();
        match body {
            Some(sync_request::Body::Hello(_)) => {
                return Err(Status::failed_precondition("a second Hello: one stream is one agent"));
            }
            Some(sync_request::Body::Heartbeat(heartbeat)) => self.heartbeat(heartbeat)?,
            Some(sync_request::Body::Facts(facts)) => {
                match self.agents.controller.facts(self.agent_id, facts).await.map_err(status)? {
                    FactsReply::Kept => self.caller.tell(),
                    FactsReply::Resend => self.ready.push_back(Body::ResendFacts(ResendFacts {})),
                }
            }
            Some(sync_request::Body::Resources(resources)) => {
                self.agents.controller.tell_resources(self.agent_id, resources).await.map_err(status)?;
            }
            // A newer agent may say what this release does not know.
            None => {}
        }
        drop(self.admitted.take());
        Ok(())
    }

    /// Tells the agent its servers and sources when they are others than it knows. It is told when it is
    /// heard, every second or few: when a node dies, all others hear of it, and telling them all at once
    /// would keep those waiting that have lost theirs.
    fn follow(&mut self) {
        if self.asked.has_changed().unwrap_or(false) {
            let sources = self.asked.borrow_and_update().get(&self.agent_id).cloned().unwrap_or_default();
            if sources != self.sources {
                self.sources.clone_from(&sources);
                self.ready.push_back(Body::Sources(Sources { sources }));
                let silent_at = self.heard + self.silence_max();
                self.alarm.as_mut().reset(silent_at);
            }
        }
        if !self.guides.has_changed().unwrap_or(false) {
            return;
        }
        let guide = Arc::clone(&self.guides.borrow_and_update());
        let servers = guide.servers(self.agent_id, &self.region);
        if servers != self.guide.servers(self.agent_id, &self.region) {
            self.ready.push_back(Body::Servers(Servers { servers }));
        }
        self.guide = guide;
    }

    /// Sends what the agent is to run with, where that is another version.
    fn configure(&mut self) {
        let config = self.groups.borrow_and_update().wanted(&self.who).config;
        if config.version != self.config_version {
            self.config_version = config.version;
            self.ready.push_back(Body::Config(Config::clone(&config)));
        }
    }

    fn heartbeat(&mut self, heartbeat: Heartbeat) -> Result<(), Status> {
        match self.session.beat(self.heard.into_std()) {
            Beat::Fine => {}
            Beat::IsClone => return Err(reject_clone(&self.agents, &self.who.machine_id)),
            Beat::IsReplaced => {
                return Err(Status::aborted("another host had this agent's id for a while: say Hello again"));
            }
            Beat::WasCloned => self.ready.push_back(Body::ResendFacts(ResendFacts {})),
        }
        self.sums.tell(&heartbeat);
        let is_news = self.told.as_ref().is_none_or(|(told, at)| {
            self.heard.duration_since(*at) >= TOLD_EVERY || !says_the_same(told, &heartbeat)
        });
        if is_news {
            // When the controller is busy, the next heartbeat tells it.
            if self.agents.controller.try_heartbeat(self.agent_id, &heartbeat) {
                self.told = Some((heartbeat, self.heard));
            }
        }
        self.follow();
        let agents = self.agents.streams.open();
        let reply = HeartbeatReply { spread_ms: spread_ms(agents), next_ms: next_ms(agents) };
        self.ready.push_back(Body::Heartbeat(reply));
        Ok(())
    }
}

/// Whether two heartbeats differ in the load of the agent at most.
fn says_the_same(one: &Heartbeat, other: &Heartbeat) -> bool {
    let load_of_one = |heartbeat: &Heartbeat| {
        let Heartbeat { spool_bytes, memory_bytes, cpu_percent, .. } = *one;
        let mut same = Heartbeat { spool_bytes, memory_bytes, cpu_percent, ..heartbeat.clone() };
        // None: as before.
        if heartbeat.unread.is_empty() {
            same.unread.clone_from(&one.unread);
        }
        same
    };
    *one == load_of_one(other)
}

/// Within which the agents of this node return when it is lost. Each costs the others about a quarter of a
/// millisecond. Where a machine dies without a word, 2 to 4 s of silence come before, and after 10 s all are
/// to be served again.
fn spread_ms(agents: u64) -> u32 {
    const AGENTS_A_MILLISECOND: u64 = 4;
    const SPREAD_MS_MAX: u64 = 3_000;
    u32::try_from((agents / AGENTS_A_MILLISECOND).min(SPREAD_MS_MAX)).unwrap_or(0)
}

/// When the next heartbeat of an agent is wanted, so that there are 10,000 a second, which take a third of a
/// core. Agents send no more than one a second, and no less than one in three, whatever is said here.
fn next_ms(agents: u64) -> u32 {
    const HEARTBEATS_A_MILLISECOND: u64 = 10;
    u32::try_from(agents / HEARTBEATS_A_MILLISECOND).unwrap_or(u32::MAX)
}

fn stopping() -> Status {
    Status::unavailable("the node is stopping")
}

/// What an agent is told: its own faults by name, the node's as something that passes.
fn status(error: controller::Error) -> Status {
    match &error {
        controller::Error::Refused(controller::Refusal::Full(_)) => {
            Status::resource_exhausted(error.to_string())
        }
        controller::Error::Refused(_) => Status::invalid_argument(error.to_string()),
        controller::Error::Disk(_)
        | controller::Error::Dictionary(_)
        | controller::Error::Together(_)
        | controller::Error::Stopped => {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "the controller could not answer an agent"
            );
            Status::unavailable(error.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use metaflow_wire::{Loss, Unread};

    use super::*;

    #[test]
    fn only_the_load_of_an_agent_is_no_news() {
        let said = Heartbeat { config_version: 3, spool_bytes: 5, memory_bytes: 7, ..Heartbeat::default() };
        let check =
            |other: Heartbeat, expected| assert_eq!(says_the_same(&said, &other), expected, "{other:?}");
        check(Heartbeat { spool_bytes: 6, cpu_percent: 9, ..said.clone() }, true);
        check(Heartbeat { config_version: 4, ..said.clone() }, false);
        check(Heartbeat { unread: vec![Unread::default()], ..said.clone() }, false);
        check(Heartbeat { losses: vec![Loss { reason: "full".into(), rows: 1 }], ..said.clone() }, false);
    }
}
