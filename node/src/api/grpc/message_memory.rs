//! Admission control for agent messages: only the length prefix is read until memory is reserved for the
//! whole message.
//!
//! The gRPC server buffers each message in full before passing it on, so a thousand agents sending at once
//! would exhaust memory before any budget was checked. This layer sits in front of it and reads the lengths.
//! A waiting message stays with the sender, because HTTP/2 flow control lets a stream send only one window
//! ahead. Memory is bounded by the budgets in [`AdmissionPolicy`] plus one window per stream.
//!
//! A sender can announce a message and then stall. So messages that have not arrived in full hold at most
//! half of a budget, one per connection at a time, and must keep arriving while others wait. Small messages
//! arrive in one frame and never queue behind them.

use std::{
    ops::ControlFlow,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll, ready},
    time::Duration,
};

use hyper::body::{Body as HttpBody, Bytes, Frame};
use metaflow_actors::ingester;
use metaflow_actors::runtime::memory::{Budget, Permit};
use metaflow_wire::MESSAGE_BYTES_MAX;
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, Sleep, sleep_until},
};
use tonic::{Status, body::Body, codegen::http::Request, server::NamedService};
use tower_service::Service;

use super::caller::Caller;

#[cfg(test)]
mod tests;

/// The gRPC message prefix: a compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;
/// Streams slower than this may lose their memory reservation.
const BYTES_PER_SECOND_MIN: usize = 64 << 10;
const SLOW_SENDER_GRACE: Duration = Duration::from_secs(3);
/// Control messages up to this size, such as heartbeats and Hello, need no permit.
const CONTROL_BYTES_FREE: usize = 4 << 10;
/// Worst-case memory per wire byte: an empty inventory process is two bytes on the wire, but far more in a
/// growing list.
const MEMORY_PER_CONTROL_BYTE: usize = 200;
/// Budget for all larger control messages, such as the inventory of one large host or many small ones.
const CONTROL_BUDGET: usize = 64 << 20;
/// The path of the ingest stream.
const INGEST: &str = "/metaflow.v1.AgentService/Ingest";

/// The budget and cost function for a stream's messages.
#[derive(Debug)]
struct AdmissionPolicy {
    budget: Budget,
    /// The part of `budget` that incomplete messages may hold.
    incomplete: Budget,
    /// The memory needed for a message of a given length.
    cost: fn(usize) -> usize,
    grace: Duration,
}

/// Lets one stream of a connection at a time hold memory for an incomplete message.
pub(super) type ConnectionLock = Arc<tokio::sync::Mutex<()>>;

/// What a message holds while it is still arriving.
struct Arrival {
    _lock: OwnedMutexGuard<()>,
    _share: Permit,
    /// When the sender counts as slow. Every byte that arrives postpones it.
    deadline: Instant,
    timer: Pin<Box<Sleep>>,
}

type Admission = (Permit, Option<Box<Arrival>>);

impl AdmissionPolicy {
    fn new(budget: Budget, cost: fn(usize) -> usize, grace: Duration) -> Arc<Self> {
        Arc::new(Self { incomplete: Budget::new(budget.capacity() / 2), budget, cost, grace })
    }

    /// `lock` is given if the message has not arrived in full.
    async fn admit(self: Arc<Self>, length: usize, lock: Option<ConnectionLock>) -> Admission {
        let cost = (self.cost)(length);
        // An oversized message is rejected by its length alone and needs no permit.
        if cost == 0 || length > MESSAGE_BYTES_MAX {
            return (Permit::default(), None);
        }
        let Some(lock) = lock else { return (self.budget.acquire(cost).await, None) };
        let lock = lock.lock_owned().await;
        let share = self.incomplete.acquire(cost).await;
        let permit = self.budget.acquire(share.bytes()).await;
        let deadline = Instant::now() + self.grace;
        let timer = Box::pin(sleep_until(deadline));
        (permit, Some(Box::new(Arrival { _lock: lock, _share: share, deadline, timer })))
    }

    /// Whether memory is low enough that a message may have to wait.
    fn is_contended(&self) -> bool {
        let largest = (self.cost)(MESSAGE_BYTES_MAX).min(self.incomplete.capacity());
        self.budget.available() < largest || self.incomplete.available() == 0
    }
}

fn control_cost(length: usize) -> usize {
    if length <= CONTROL_BYTES_FREE { 0 } else { length * MEMORY_PER_CONTROL_BYTE }
}

/// The permit for the most recently read message, to be taken by its handler.
#[derive(Debug, Clone, Default)]
pub(super) struct MessagePermit(Arc<Mutex<Permit>>);

impl MessagePermit {
    pub(super) fn take(&self) -> Permit {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn put(&self, permit: Permit) {
        // The server only polls for more after passing on the previous message, so there is one permit at a
        // time.
        self.0.lock().unwrap_or_else(PoisonError::into_inner).merge(permit);
    }
}

/// The agent service with admission control. Each stream finds its [`MessagePermit`] in the request
/// extensions.
#[derive(Debug, Clone)]
pub(super) struct Gated<S> {
    service: S,
    batches: Arc<AdmissionPolicy>,
    control: Arc<AdmissionPolicy>,
}

impl<S> Gated<S> {
    /// `intake` is the budget for batches on their way to the WAL.
    pub(super) fn new(service: S, intake: Budget) -> Self {
        let batches = AdmissionPolicy::new(intake, ingester::intake, SLOW_SENDER_GRACE);
        let control = AdmissionPolicy::new(Budget::new(CONTROL_BUDGET), control_cost, SLOW_SENDER_GRACE);
        Self { service, batches, control }
    }
}

impl<S: NamedService> NamedService for Gated<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for Gated<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, ctx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(ctx)
    }

    fn call(&mut self, request: Request<Body>) -> S::Future {
        let (mut head, body) = request.into_parts();
        let Caller { batch_lock, control_lock, .. } = head.extensions.get().cloned().unwrap_or_default();
        let (policy, lock) = if head.uri.path() == INGEST {
            (&self.batches, batch_lock)
        } else {
            (&self.control, control_lock)
        };
        let admitted = MessagePermit::default();
        head.extensions.insert(admitted.clone());
        let gate = Gate::new(body, Arc::clone(policy), lock, admitted);
        self.service.call(Request::from_parts(head, Body::new(gate)))
    }
}

/// A body frame, or `None` at the end.
type NextFrame = Option<Result<Frame<Bytes>, Status>>;

/// A request body that forwards each message once memory is reserved for it.
struct Gate {
    body: Body,
    policy: Arc<AdmissionPolicy>,
    lock: ConnectionLock,
    admitted: MessagePermit,
    /// Received bytes that have not been forwarded yet.
    buffered: Bytes,
    stage: Stage,
}

enum Stage {
    /// The next message's prefix, and how many of its bytes have arrived.
    Prefix([u8; PREFIX_BYTES], usize),
    Waiting([u8; PREFIX_BYTES], usize, Pin<Box<dyn Future<Output = Admission> + Send>>),
    Message(InFlight),
}

/// A message that is being forwarded.
struct InFlight {
    remaining: usize,
    permit: Permit,
    /// `None` if the message is complete or holds no memory.
    arrival: Option<Box<Arrival>>,
}

impl Stage {
    const NEXT: Self = Self::Prefix([0; PREFIX_BYTES], 0);
}

impl Gate {
    fn new(body: Body, policy: Arc<AdmissionPolicy>, lock: ConnectionLock, admitted: MessagePermit) -> Self {
        Self { body, policy, lock, admitted, buffered: Bytes::new(), stage: Stage::NEXT }
    }

    /// Fills `buffered`. Breaks on anything other than a data frame.
    fn poll_more(&mut self, ctx: &mut Context<'_>) -> Poll<ControlFlow<NextFrame>> {
        while self.buffered.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(ctx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.buffered = data,
                    Err(trailers) => return Poll::Ready(ControlFlow::Break(Some(Ok(trailers)))),
                },
                None if matches!(self.stage, Stage::Prefix(_, 1..)) => {
                    let cut = Status::internal("the stream ended in the middle of a message");
                    return Poll::Ready(ControlFlow::Break(Some(Err(cut))));
                }
                end => return Poll::Ready(ControlFlow::Break(end)),
            }
        }
        Poll::Ready(ControlFlow::Continue(()))
    }

    /// Resolves when the current message has timed out.
    fn poll_timeout(&mut self, ctx: &mut Context<'_>) -> Poll<Status> {
        let Stage::Message(InFlight { arrival: Some(arrival), .. }) = &mut self.stage else {
            return Poll::Pending;
        };
        loop {
            ready!(arrival.timer.as_mut().poll(ctx));
            let now = Instant::now();
            if now >= arrival.deadline && self.policy.is_contended() {
                return Poll::Ready(Status::deadline_exceeded(
                    "a message arrived too slowly while other streams were waiting for memory",
                ));
            }
            let next = if now < arrival.deadline { arrival.deadline } else { now + self.policy.grace };
            arrival.timer.as_mut().reset(next);
        }
    }

    /// Requests memory for the next message once its prefix is complete.
    fn reserve(&self, head: [u8; PREFIX_BYTES]) -> Stage {
        let [_, length @ ..] = head;
        let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
        let lock = (self.buffered.len() < length).then(|| Arc::clone(&self.lock));
        Stage::Waiting(head, length, Box::pin(Arc::clone(&self.policy).admit(length, lock)))
    }

    /// Forwards the prefix and starts on the body once memory is reserved.
    fn admit(
        &mut self,
        head: [u8; PREFIX_BYTES],
        length: usize,
        (permit, arrival): Admission,
    ) -> Frame<Bytes> {
        self.stage = Stage::Message(InFlight { remaining: length, permit, arrival });
        self.end_message();
        Frame::data(Bytes::copy_from_slice(&head))
    }

    fn end_message(&mut self) {
        if let Stage::Message(InFlight { remaining: 0, permit, .. }) = &mut self.stage {
            self.admitted.put(std::mem::take(permit));
            self.stage = Stage::NEXT;
        }
    }
}

impl HttpBody for Gate {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<NextFrame> {
        let gate = &mut *self;
        loop {
            match &mut gate.stage {
                Stage::Waiting(head, length, reservation) => {
                    let (head, length) = (*head, *length);
                    let admission = ready!(reservation.as_mut().poll(ctx));
                    return Poll::Ready(Some(Ok(gate.admit(head, length, admission))));
                }
                Stage::Prefix(..) | Stage::Message(_) if gate.buffered.is_empty() => {
                    match gate.poll_more(ctx) {
                        Poll::Ready(ControlFlow::Continue(())) => {}
                        Poll::Ready(ControlFlow::Break(end)) => return Poll::Ready(end),
                        Poll::Pending => return gate.poll_timeout(ctx).map(|status| Some(Err(status))),
                    }
                }
                Stage::Prefix(head, known) => {
                    let chunk = gate.buffered.split_to(gate.buffered.len().min(PREFIX_BYTES - *known));
                    head[*known..*known + chunk.len()].copy_from_slice(&chunk);
                    *known += chunk.len();
                    if *known == PREFIX_BYTES {
                        let head = *head;
                        gate.stage = gate.reserve(head);
                    }
                }
                Stage::Message(message) => {
                    let chunk = gate.buffered.split_to(gate.buffered.len().min(message.remaining));
                    message.remaining -= chunk.len();
                    if let Some(arrival) = &mut message.arrival {
                        // Capped, so that a burst does not buy a long stall.
                        let earned =
                            Duration::from_secs_f64(chunk.len() as f64 / BYTES_PER_SECOND_MIN as f64);
                        arrival.deadline =
                            (arrival.deadline + earned).min(Instant::now() + gate.policy.grace);
                    }
                    gate.end_message();
                    return Poll::Ready(Some(Ok(Frame::data(chunk))));
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.stage, Stage::Prefix(_, 0)) && self.buffered.is_empty() && self.body.is_end_stream()
    }
}
