//! Closes streams whose client stops reading the responses.
//!
//! HTTP/2 lets a client stall one stream indefinitely while still responding to pings on the connection.
//! Neither the kernel nor hyper times out such a stream, so its resources (an agent's session, part of a
//! response) would leak.

use std::{
    cell::Cell,
    pin::Pin,
    task::{Context, Poll},
};

use hyper::{
    body::{Body as HttpBody, Bytes, Frame, SizeHint},
    rt::Executor,
};
use tokio::time::{Sleep, sleep};
use tonic::{Status, body::Body};

use crate::api::connections::WRITE_TIMEOUT;

tokio::task_local! {
    /// Whether the server took a response chunk and has not polled for the next, which means that the chunk
    /// is waiting for the client.
    static IS_STALLED: Cell<bool>;
}

/// Spawns each of a connection's streams as its own task.
#[derive(Debug, Clone, Copy)]
pub(super) struct StreamExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let guard = StallGuard { stream: Box::pin(stream), timer: None };
        tokio::spawn(IS_STALLED.scope(Cell::new(false), guard));
    }
}

/// A stream that is closed if its client reads nothing for too long.
struct StallGuard<F> {
    stream: Pin<Box<F>>,
    /// Set while a response chunk is waiting.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<F: Future<Output = ()>> Future for StallGuard<F> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<()> {
        if self.stream.as_mut().poll(ctx).is_ready() {
            return Poll::Ready(());
        }
        if !IS_STALLED.with(Cell::get) {
            self.timer = None;
            return Poll::Pending;
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        let is_over = timer.as_mut().poll(ctx);
        if is_over.is_ready() {
            tracing::debug!("closed a stream because its client stopped reading");
        }
        is_over
    }
}

/// A response body that records when a chunk is taken.
pub(super) struct TrackedBody(pub(super) Body);

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        ctx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.0).poll_frame(ctx);
        IS_STALLED.with(|is_stalled| is_stalled.set(matches!(&polled, Poll::Ready(Some(Ok(_))))));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
