//! Two real HTTP/2 peers (the h2 crate on both sides) and an observer that joins at any point. Every field
//! that it reports must be either correct or empty.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use anyhow::{Context as _, Result};
use h2::{client, server};
use http::{Request, Response};
use metaflow_protocols::{Config, ConnectionParser, Direction, RequestRecord, Segment, Transport};
use metaflow_schema::enums::ResponseStatus;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

const REQUESTS: usize = 40;

/// All writes in order, with their direction.
type WriteLog = Arc<Mutex<Vec<(Direction, Vec<u8>)>>>;

/// A stream that records what is written to it.
struct Tapped {
    inner: DuplexStream,
    direction: Direction,
    writes: WriteLog,
}

impl AsyncRead for Tapped {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for Tapped {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(cx, buf);
        if let Poll::Ready(Ok(count)) = &written {
            self.writes.lock().expect("no writer panicked").push((self.direction, buf[..*count].to_vec()));
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// Has few distinct values, so that the header tables get used. Status, host and path can be derived from one
/// another.
fn path(request: usize) -> String {
    format!("/orders/{}", request % 7)
}

fn status(path: &str) -> u16 {
    if path.ends_with('3') { 404 } else { 200 }
}

/// Runs a connection between two peers and returns all of their writes.
async fn record_connection() -> Result<Vec<(Direction, Vec<u8>)>> {
    let writes = WriteLog::default();
    let (near, far) = tokio::io::duplex(1 << 20);
    let tap = |inner, direction| Tapped { inner, direction, writes: writes.clone() };
    let serve = async move |io| {
        let mut connection = server::handshake(io).await?;
        while let Some(request) = connection.accept().await {
            let (request, mut respond) = request?;
            let path = request.uri().path().to_owned();
            let response = Response::builder()
                .status(status(&path))
                .header("x-request-id", format!("response-to-{path}"))
                .header("server", "peer");
            let mut body = respond.send_response(response.body(())?, false)?;
            body.send_data(path.into(), true)?;
        }
        anyhow::Ok(())
    };
    let server = tokio::spawn(serve(tap(far, Direction::ToClient)));
    let (mut requests, connection) = client::handshake(tap(near, Direction::ToServer)).await?;
    let connection = tokio::spawn(connection);
    for request in 0..REQUESTS {
        let path = path(request);
        let builder = Request::builder()
            .uri(format!("http://shop{path}"))
            .header("user-agent", "peer/1")
            .header("x-request-id", format!("of-{path}"));
        requests = requests.ready().await?;
        let (response, _) = requests.send_request(builder.body(())?, true)?;
        let mut body = response.await?.into_body();
        while let Some(data) = body.data().await {
            data?;
        }
    }
    drop(requests);
    connection.await??;
    server.await??;
    let writes = Arc::into_inner(writes).context("both ends are closed")?;
    Ok(writes.into_inner().expect("no writer panicked"))
}

/// The sessions seen by an observer that misses all writes before index `first`.
fn observe(writes: &[(Direction, Vec<u8>)], first: usize) -> Vec<RequestRecord> {
    let mut parser = ConnectionParser::new(Transport::Tcp, 40_000, &Arc::new(Config::default()));
    let (mut sessions, mut next) = (Vec::new(), [1u32, 1]);
    for (time, (direction, bytes)) in writes.iter().enumerate() {
        let tcp_seq = next[*direction as usize];
        next[*direction as usize] += bytes.len() as u32;
        if time >= first {
            let segment = Segment {
                timestamp: time as u64,
                direction: *direction,
                tcp_seq,
                payload: bytes,
                payload_length: bytes.len() as u32,
                gap: false,
                is_turn: false,
            };
            parser.segment(&segment, &mut sessions);
        }
    }
    parser.finish(None, &mut sessions);
    sessions.into_iter().map(|session| *session).collect()
}

#[tokio::test]
async fn reported_fields_are_correct_or_empty() -> Result<()> {
    let writes = record_connection().await?;
    let mut known = 0;
    for first in 0..writes.len() {
        let sessions = observe(&writes, first);
        for session in &sessions {
            let nth = (session.request_id as usize - 1) / 2;
            let path = path(nth);
            let truth = |found: &str, expected: &str| found.is_empty() || found == expected;
            assert!(truth(session.texts.request_resource(), &path), "{first} {nth} {session:?}");
            assert!(truth(session.texts.request_domain(), "shop"), "{first} {session:?}");
            assert!(truth(session.texts.user_agent(), "peer/1"), "{first} {session:?}");
            assert!(
                truth(session.texts.x_request_id_request(), &format!("of-{path}")),
                "{first} {session:?}"
            );
            assert!(
                truth(session.texts.x_request_id_response(), &format!("response-to-{path}")),
                "{first} {session:?}"
            );
            let code = session.response_code;
            assert!(code == 0 || code == i32::from(status(&path)), "{first} {session:?}");
            known += usize::from(!session.texts.request_resource().is_empty());
        }
        if first == 0 {
            assert_eq!(sessions.len(), REQUESTS);
            assert_eq!(known, REQUESTS);
            let failed = sessions.iter().filter(|session| session.status == ResponseStatus::ClientError);
            assert_eq!(failed.count(), (0..REQUESTS).filter(|nth| status(&path(*nth)) == 404).count());
        }
    }
    assert!(known > REQUESTS);
    Ok(())
}
