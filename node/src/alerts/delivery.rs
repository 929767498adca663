//! Sends notifications over HTTP, and remembers the last attempt for each receiver.
//!
//! Readers see the errors. So they contain neither a URL, which is a secret, nor a response body, which may
//! come from an internal service. Redirects are not followed.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use metaflow_actors::metadata::records::settings::Error as SettingsError;
use metaflow_alerts::settings::{self, Config};
use metaflow_api::alerts::{Receiver, ReceiverKind, ReceiverStatus};
use metaflow_tls::{ClientFiles, HTTP_1, http};
use reqwest::{
    Url,
    header::{CONTENT_TYPE, USER_AGENT},
};
use tokio::sync::{OnceCell, Semaphore};

use super::lock;
use crate::clock;
use crate::cluster::fleet::Fleet;
use crate::inspect::Inspector;

/// Includes the wait for a free connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Concurrent requests to one receiver.
const REQUESTS_MAX: usize = 4;
const ALERTMANAGER_PATH: &str = "/api/v2/alerts";

#[derive(Default)]
pub(crate) struct Deliveries {
    /// By name.
    receivers: Mutex<BTreeMap<String, (ReceiverStatus, Arc<Semaphore>)>>,
    plain: OnceCell<reqwest::Client>,
    tls: OnceCell<metaflow_tls::Client>,
    sent: AtomicU64,
    failed: AtomicU64,
}

impl Deliveries {
    /// Makes one attempt.
    pub(crate) async fn send(&self, receiver: &Receiver, body: Vec<u8>) -> Result<(), String> {
        let name = &receiver.name;
        let first = || {
            let status = ReceiverStatus { name: name.clone(), ..ReceiverStatus::default() };
            (status, Arc::new(Semaphore::new(REQUESTS_MAX)))
        };
        let permits = Arc::clone(&lock(&self.receivers).entry(name.clone()).or_insert_with(first).1);
        let request = async {
            let _permit = permits.acquire().await;
            self.post(receiver, body).await
        };
        let result = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
        let result = result.unwrap_or_else(|_| Err("the request timed out".to_owned()));
        let counter = if result.is_ok() { &self.sent } else { &self.failed };
        counter.fetch_add(1, Relaxed);
        if let Some((status, _)) = lock(&self.receivers).get_mut(name) {
            let error = result.clone().err().unwrap_or_default();
            if !error.is_empty() && status.error.is_empty() {
                tracing::warn!(receiver = name, error, "failed to send a notification");
            }
            (status.attempted_at, status.error) = (Some(clock::seconds()), error);
        }
        result
    }

    pub(super) fn report(&self) -> Vec<ReceiverStatus> {
        lock(&self.receivers).values().map(|(status, _)| status.clone()).collect()
    }

    /// Replicates that receivers have begun to fail, or have recovered.
    pub(super) async fn store(&self, fleet: &Fleet) {
        let records = fleet.dictionary.records().clone();
        let writes = settings::record_deliveries(&records.settings().borrow(), &self.report());
        if writes.is_empty() {
            return;
        }
        let write = move || records.update_settings(|_| Ok::<_, SettingsError>(writes));
        // The notifier reports a disk that fails, and the next call tries again.
        if let Ok(Ok(written)) = tokio::task::spawn_blocking(write).await {
            fleet.peers.broadcast(written).await;
        }
    }

    /// The numbers of successful and failed requests.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.sent.load(Relaxed), self.failed.load(Relaxed))
    }

    /// Forgets the receivers that were removed.
    pub(super) fn retain(&self, config: &Config) {
        lock(&self.receivers).retain(|name, _| config.routes.iter().any(|it| it.receiver.name == *name));
    }

    async fn post(&self, receiver: &Receiver, body: Vec<u8>) -> Result<(), String> {
        let url = check_url(receiver)?;
        let client = self.client(url.scheme() == "https").await.map_err(|error| format!("{error:#}"))?;
        let request = client
            .post(url)
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, concat!("metaflow/", env!("CARGO_PKG_VERSION")));
        let response = request.body(body).send().await.map_err(|error| {
            let text = http::Error::from(error).to_string();
            // The rest of this message names the host.
            text.split(" for name").next().unwrap_or_default().to_owned()
        })?;
        let status = response.status();
        if status.is_success() { Ok(()) } else { Err(format!("the receiver responded with {status}")) }
    }

    async fn client(&self, is_https: bool) -> anyhow::Result<reqwest::Client> {
        if !is_https {
            return Ok(self
                .plain
                .get_or_try_init(async || http::direct(http::builder()).build())
                .await?
                .clone());
        }
        let load = || {
            let ca = metaflow_tls::system_ca_bundle();
            let ca = ca.ok_or_else(|| anyhow::anyhow!("no CA bundle found: install ca-certificates"))?;
            anyhow::Ok(metaflow_tls::Client::load(ClientFiles { ca, identity: None }, HTTP_1)?)
        };
        Ok(self.tls.get_or_try_init(|| std::future::ready(load())).await?.http()?)
    }
}

/// The URL to post to. Errors do not quote it.
pub(crate) fn check_url(receiver: &Receiver) -> Result<Url, String> {
    let mut url: Url = receiver.url.parse().map_err(|error| format!("the URL is invalid: {error}"))?;
    match url.scheme() {
        "https" => {}
        "http" if receiver.plaintext || url.host_str().is_some_and(metaflow_tls::is_local) => {}
        "http" => {
            let advice = "use https://, or allow it with --plaintext";
            return Err(format!("notifications would be sent to another machine unencrypted: {advice}"));
        }
        _ => return Err("the URL must start with https:// or http://".to_owned()),
    }
    if receiver.kind == ReceiverKind::Alertmanager {
        let base = url.path().trim_end_matches('/').trim_end_matches(ALERTMANAGER_PATH);
        url.set_path(&format!("{base}{ALERTMANAGER_PATH}"));
    }
    Ok(url)
}

/// Where the links in notifications lead.
pub(crate) fn base_url(Inspector { config, cluster, .. }: &Inspector) -> String {
    if let Some(url) = &config.http.public_url {
        return url.trim_end_matches('/').to_owned();
    }
    let view = cluster.view();
    let address = view.member(view.own).and_then(|own| own.metadata.http).unwrap_or(config.http.listen);
    format!("{}://{address}", if config.tls.certificate.is_some() { "https" } else { "http" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_completed_and_errors_do_not_quote_them() {
        use ReceiverKind::{Alertmanager, Webhook};
        for (kind, url, plaintext, expected) in [
            (Webhook, "https://far/secret", false, Ok("https://far/secret")),
            (Alertmanager, "http://localhost:9093", false, Ok("http://localhost:9093/api/v2/alerts")),
            (Alertmanager, "http://far/am/api/v2/alerts/", true, Ok("http://far/am/api/v2/alerts")),
            (Webhook, "http://far/secret", false, Err("unencrypted")),
            (Webhook, "file:///secret", true, Err("must start with")),
            (Webhook, "secret", true, Err("is invalid")),
        ] {
            match (
                check_url(&Receiver { kind, url: url.to_owned(), plaintext, ..Receiver::default() }),
                expected,
            ) {
                (Ok(url), Ok(expected)) => assert_eq!(url.as_str(), expected),
                (Err(error), Err(part)) => {
                    assert!(error.contains(part) && !error.contains("secret"), "{error}")
                }
                (result, _) => panic!("{url}: {result:?}"),
            }
        }
    }
}
