//! Renews a member's certificate while its program runs.
//!
//! The key stays, so one file changes, which the program's TLS reloads. A member also asks when no renewal is
//! due, to keep its list of nodes current: the signer that it joined through may be gone by then.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, anyhow, ensure};
use metaflow_files::{PRIVATE, replace};
use metaflow_tls::http;

use crate::authority::{Authority, Issued, now, read, signing_request};
use crate::client::{build, post, url};
use crate::files::{CA, KEY, NODES, addresses};
use crate::protocol::{RENEW_PATH, Renew, Renewed};

/// Checks in a certificate's lifetime, so that many may fail before it expires.
const CHECKS: u32 = 20;
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(6 * 3_600);

/// The CA's key and the lifetime of its certificates. A signer needs no other node, so it recovers even if
/// its certificate has expired.
pub type OwnKey = (PathBuf, Duration);

/// Runs forever, unless the certificate is not from a join. Others are renewed by whoever issued them.
pub async fn keep_renewed(certificate: Option<PathBuf>, own_key: Option<OwnKey>) {
    let Some(file) = certificate.filter(|file| file.with_file_name(NODES).exists()) else { return };
    loop {
        if let Err(error) = check(&file, own_key.as_ref()).await {
            let (file, error) = (file.display(), format!("{error:#}"));
            tracing::error!(%file, error, "failed to renew the certificate; retrying later");
        }
        let issued = read(&file).and_then(|certificate| Issued::parse(&certificate));
        let interval = issued.map_or(INTERVAL_MAX, |issued| issued.lifetime() / CHECKS);
        tokio::time::sleep(interval.clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
    }
}

async fn check(file: &Path, own_key: Option<&OwnKey>) -> Result<()> {
    let (certificate, key) = (read(file)?, read(&file.with_file_name(KEY))?);
    let (issued, signing_request) = (Issued::parse(&certificate)?, signing_request(&key)?);
    let is_due = issued.is_due(now());
    let renewed = match own_key {
        Some(_) if !is_due => None,
        Some((key, lifetime)) => {
            let authority = Authority::load(&file.with_file_name(CA), key)?;
            Some(authority.issue(&issued.subject, &signing_request, now(), *lifetime)?)
        }
        None => match ask_nodes(file, &Renew { certificate, signing_request }, is_due).await {
            // The nodes may start after their store server does.
            Err(error) if !is_due => {
                tracing::debug!(error = format!("{error:#}"), "failed to update the list of nodes");
                None
            }
            result => result?,
        },
    };
    let Some(renewed) = renewed else { return Ok(()) };
    ensure!(Issued::parse(&renewed)?.subject == issued.subject, "the new certificate has other names");
    replace(file, &renewed, PRIVATE)?;
    tracing::info!(file = %file.display(), "renewed the certificate");
    Ok(())
}

/// Stops at the first node that responds, or if a renewal is due, at the first signer.
async fn ask_nodes(file: &Path, request: &Renew, is_due: bool) -> Result<Option<String>> {
    let (client, list) =
        (build(http::trusting(&read(&file.with_file_name(CA))?)?)?, file.with_file_name(NODES));
    let known = read(&list)?;
    let mut failure = anyhow!("{} is empty: join again", list.display());
    for address in known.lines() {
        match post::<Renewed>(&client, &url(address)?, RENEW_PATH, None, request).await {
            Ok(Renewed { certificate, nodes }) => {
                let current = addresses(&nodes);
                if current != known && !current.is_empty() {
                    replace(&list, &current, PRIVATE)?;
                }
                if certificate.is_some() || !is_due {
                    return Ok(certificate);
                }
                failure = anyhow!("no node with the CA's key (join.ca_key) has responded");
            }
            Err(error) => failure = error,
        }
    }
    Err(failure)
}
