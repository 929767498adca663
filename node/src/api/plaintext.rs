//! Responds to plaintext clients on a TLS listener. The response uses the client's protocol and explains what
//! to change.

use tokio::{io::AsyncWriteExt as _, net::TcpStream};

const GRPC_MESSAGE: &[u8] =
    b"this node requires TLS: set tls.ca (and tls.certificate, tls.key) in the configuration of the \
        agent";

/// Responds to an HTTP/1 client and closes the connection.
pub(crate) async fn reject_http(stream: TcpStream) {
    let body = "{\"OPT_STATUS\":\"INVALID_PARAMETERS\",\"DESCRIPTION\":\"this node requires TLS: use \
         https://, and the authority of its certificate (metaflow ctl: --ca FILE)\",\"result\":null}";
    let head =
        "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\nconnection: close\r\ncontent-length: ";
    send_and_close(stream, format!("{head}{}\r\n\r\n{body}", body.len()).as_bytes()).await;
}

/// Responds to an HTTP/2 client and closes the connection.
pub(crate) async fn reject_grpc(stream: TcpStream) {
    send_and_close(stream, &go_away()).await;
}

/// An empty SETTINGS frame, which must come first, then GOAWAY with code INADEQUATE_SECURITY and the message
/// (RFC 9113, 6.5, 6.8, 7).
fn go_away() -> Vec<u8> {
    let mut bytes = vec![0, 0, 0, 4, 0, 0, 0, 0, 0];
    // Last stream ID (0 for none), then the error code.
    let payload = [&[0, 0, 0, 0, 0, 0, 0, 0xc], GRPC_MESSAGE].concat();
    let length = u32::try_from(payload.len()).unwrap_or(0).to_be_bytes();
    bytes.extend_from_slice(&length[1..]);
    bytes.extend_from_slice(&[7, 0, 0, 0, 0, 0]);
    bytes.extend_from_slice(&payload);
    bytes
}

async fn send_and_close(mut stream: TcpStream, bytes: &[u8]) {
    // The response is small enough to fit in any socket buffer.
    if let Err(error) = stream.write_all(bytes).await {
        tracing::debug!(%error, "plaintext client closed the connection before the response was sent");
        return;
    }
    metaflow_tls::close_gracefully(stream).await;
}
