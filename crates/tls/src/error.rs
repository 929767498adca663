//! Certificate and handshake errors.

use std::{io, path::PathBuf};

use tokio::net::TcpStream;

/// A file is unusable, or a client failed to connect.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to read {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{path} is larger than {max} bytes")]
    TooLarge { path: PathBuf, max: u64 },
    #[error("{path} is not valid PEM: {reason}")]
    Pem { path: PathBuf, reason: String },
    #[error("{path} contains no certificate")]
    NoCertificate { path: PathBuf },
    #[error("{path} cannot be used with {key}")]
    Identity {
        path: PathBuf,
        key: PathBuf,
        #[source]
        source: rustls::Error,
    },
    #[error("{path} is not a usable CA certificate: {reason}")]
    Authority { path: PathBuf, reason: String },
    #[error("every certificate in {path} has expired")]
    CaExpired { path: PathBuf },
    #[error("{path}: {reason}")]
    Content { path: PathBuf, reason: String },
    #[error("{0:?} is not a valid host name or IP address")]
    Name(String),
    #[error("failed to connect")]
    Connect(#[source] io::Error),
    #[error("TLS handshake failed")]
    Handshake(#[source] io::Error),
}

/// Why a connection was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The client is not using TLS. The connection is still open, so that an error can be sent.
    #[error("the client is not using TLS")]
    PlainText(TcpStream),
    /// The client closed the connection without sending anything.
    #[error("the client sent nothing")]
    Silent,
    /// No client can be accepted until the CA certificate is renewed.
    #[error("every client CA certificate has expired")]
    CaExpired,
    #[error("the handshake timed out")]
    TimedOut,
    #[error("the handshake failed")]
    Handshake(#[source] io::Error),
}

impl AcceptError {
    /// A short reason for metric labels.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::PlainText(_) => "plain_text",
            Self::Silent => "silent",
            Self::CaExpired => "ca_expired",
            Self::TimedOut => "handshake_timeout",
            Self::Handshake(_) => "handshake",
        }
    }
}
