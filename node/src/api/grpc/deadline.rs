//! Enforces call deadlines (`grpc-timeout`). When one expires, the call ends with a status and its work is
//! dropped, even if a response stream has started: nobody is waiting for it, and a partitioned caller cannot
//! cancel it.
//!
//! tonic's own server only times out calls that have not responded yet, and ignores a malformed header.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use hyper::body::{Bytes, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep_until, timeout_at};
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderMap, Response},
};

const HEADER: &str = "grpc-timeout";
/// Maximum number of digits in the header, per the gRPC specification.
const DIGITS_MAX: usize = 8;

type CallResult = Result<Response<Body>, Infallible>;

/// Parses the timeout from a call's headers.
pub(super) fn requested_timeout(head: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = head.get(HEADER) else { return Ok(None) };
    let time = value.to_str().ok().and_then(parse);
    let time = time.ok_or_else(|| {
        Status::invalid_argument(format!(
            "invalid {HEADER} {value:?}: expected up to {DIGITS_MAX} digits followed by H, M, S, m, u or n"
        ))
    });
    time.map(Some)
}

/// Runs a call with its timeout. If `requested_timeout` is an error, the call is rejected without being
/// started.
pub(super) async fn enforce(
    requested_timeout: Result<Option<Duration>, Status>,
    call: impl Future<Output = CallResult>,
) -> CallResult {
    let deadline = match requested_timeout {
        Ok(Some(time)) => Instant::now() + time,
        Ok(None) => return call.await,
        Err(status) => return Ok(status.into_http()),
    };
    let Ok(reply) = timeout_at(deadline, call).await else { return Ok(expired_status().into_http()) };
    reply.map(|response| {
        response.map(|body| {
            Body::new(DeadlineBody { body, deadline: Box::pin(sleep_until(deadline)), is_expired: false })
        })
    })
}

fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > DIGITS_MAX || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3_600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

fn expired_status() -> Status {
    Status::deadline_exceeded("deadline exceeded")
}

/// A response body that ends at its deadline.
struct DeadlineBody {
    body: Body,
    deadline: Pin<Box<Sleep>>,
    is_expired: bool,
}

impl hyper::body::Body for DeadlineBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        ctx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_expired {
            return Poll::Ready(None);
        }
        // Check the deadline first, so that a stream that is always ready ends too.
        if self.deadline.as_mut().poll(ctx).is_pending() {
            return Pin::new(&mut self.body).poll_frame(ctx);
        }
        self.is_expired = true;
        self.body = Body::empty();
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(expired_status().add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_expired || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.is_expired { SizeHint::with_exact(0) } else { SizeHint::default() }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn timeouts_parse_per_specification() {
        for (text, expected) in [
            ("2H", Some(Duration::from_secs(7_200))),
            ("3M", Some(Duration::from_secs(180))),
            ("99999999S", Some(Duration::from_secs(99_999_999))),
            ("250m", Some(Duration::from_millis(250))),
            ("7u", Some(Duration::from_micros(7))),
            ("0n", Some(Duration::ZERO)),
            ("100000000S", None),
            ("S", None),
            ("", None),
            ("5", None),
            ("+5S", None),
            ("5s", None),
            ("5 S", None),
            ("5µ", None),
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
    }

    fn head(value: &'static str) -> HeaderMap {
        [(HEADER.parse().unwrap(), value.parse().unwrap())].into_iter().collect()
    }

    fn status(response: &Response<Body>) -> Code {
        Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code())
    }

    #[tokio::test]
    async fn expired_call_ends_and_drops_its_work() {
        let (work, mut ended) = tokio::sync::mpsc::channel::<()>(1);
        let response = enforce(requested_timeout(&head("300m")), async move {
            let _work = work;
            std::future::pending().await
        });
        let begun = Instant::now();
        let response = response.await.unwrap();
        assert_eq!(status(&response), Code::DeadlineExceeded);
        assert!(begun.elapsed() >= Duration::from_millis(300));
        assert!(ended.recv().await.is_none(), "the work goes on");
    }

    #[tokio::test]
    async fn invalid_timeout_is_rejected_before_the_call() {
        let response =
            enforce(requested_timeout(&head("soon")), async { panic!("the call was made") }).await.unwrap();
        assert_eq!(status(&response), Code::InvalidArgument);
    }
}
