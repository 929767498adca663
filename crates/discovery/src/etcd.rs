//! etcd service discovery. Key layouts differ by framework, but all of them use one key per instance, with
//! the address in the value (or, for Dubbo, in the key). The service name comes from the value if present,
//! otherwise from the key's parent directory.

use std::{
    convert::Infallible,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD as BASE64};
use metaflow_agent_config::{self as config, Registry};
use reqwest::{Client, header::AUTHORIZATION};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    DiscoveryProvider, Report,
    http::Servers,
    registry_snapshot::{RegistrySnapshot, address_and_port, read_credentials},
};

/// How often etcd is polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long an auth token is reused. By default, etcd expires tokens after five minutes.
const TOKEN_REFRESH_INTERVAL: Duration = Duration::from_secs(120);
/// Maximum number of keys per response.
const PAGE_SIZE: usize = 1_000;
/// Maximum number of keys read in total.
const KEYS_MAX: usize = 100_000;

struct Etcd {
    servers: Servers,
    /// File containing the user name and password.
    login: Option<PathBuf>,
    prefix: String,
    name: String,
}

/// Response to an authentication request.
#[derive(Deserialize)]
struct Token {
    token: String,
}

/// An etcd range response. Numbers are strings; keys and values are base64-encoded.
#[derive(Deserialize)]
struct RangeResponse {
    header: Header,
    #[serde(default)]
    kvs: Vec<KeyValue>,
    #[serde(default)]
    more: bool,
}

#[derive(Deserialize)]
struct Header {
    cluster_id: String,
}

#[derive(Deserialize)]
struct KeyValue {
    key: String,
    #[serde(default)]
    value: String,
}

/// Connects to etcd. `setting` lists the servers of one cluster and the key prefix of services:
/// `host:port,host:port/services`.
pub(super) async fn find(
    setting: &str,
    config: &config::Sources,
) -> anyhow::Result<Arc<dyn DiscoveryProvider>> {
    let registry = Registry::new(setting);
    let servers = Servers::new(&registry, &config.tls)?;
    let (login, prefix) = (config.etcd_login_file.clone(), registry.path.to_owned());
    let mut etcd = Etcd { servers, login, prefix, name: String::new() };
    let request =
        async { etcd.range(&etcd.log_in().await?, etcd.prefix.as_bytes(), etcd.prefix.as_bytes(), 1).await };
    let Header { cluster_id } = request.await.context("failed to query etcd")?.header;
    etcd.name = format!("etcd/{cluster_id}/{}", etcd.prefix);
    Ok(Arc::new(etcd))
}

#[tonic::async_trait]
impl DiscoveryProvider for Etcd {
    fn name(&self) -> &str {
        &self.name
    }

    async fn watch(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        let mut logged_in = Instant::now();
        let mut token = self.log_in().await?;
        loop {
            let mut registered = RegistrySnapshot::default();
            // Some frameworks start all keys with a slash.
            for prefix in [self.prefix.clone(), format!("/{}", self.prefix)] {
                self.read(&token, prefix.as_bytes(), &mut registered).await?;
            }
            registered.send_to(&self.name, report).await?;
            tokio::time::sleep(POLL_INTERVAL).await;
            if logged_in.elapsed() >= TOKEN_REFRESH_INTERVAL {
                (logged_in, token) = (Instant::now(), self.log_in().await?);
            }
        }
    }
}

impl Etcd {
    /// Returns an auth token, or an empty string if no credentials are configured.
    async fn log_in(&self) -> anyhow::Result<String> {
        let Some(path) = &self.login else { return Ok(String::new()) };
        let (name, password) = read_credentials("etcd_login_file", path).await?;
        let body = json!({ "name": name, "password": password });
        let request =
            |client: &Client, server: &str| client.post(format!("{server}/v3/auth/authenticate")).json(&body);
        let Token { token } = self.servers.fetch(request).await.context("failed to log in to etcd")?;
        Ok(token)
    }

    async fn read(
        &self,
        token: &str,
        prefix: &[u8],
        registered: &mut RegistrySnapshot,
    ) -> anyhow::Result<()> {
        let (mut first, mut read) = (prefix.to_vec(), 0);
        loop {
            let RangeResponse { kvs, more, .. } = self.range(token, &first, prefix, PAGE_SIZE).await?;
            for KeyValue { key, value } in &kvs {
                let (key, value) = (BASE64.decode(key)?, BASE64.decode(value)?);
                add(&String::from_utf8_lossy(&key), &String::from_utf8_lossy(&value), registered);
                first = key;
            }
            read += kvs.len();
            if !more || kvs.is_empty() {
                return Ok(());
            }
            ensure!(read < KEYS_MAX, "more than {KEYS_MAX} keys have the prefix {:?}", self.prefix);
            // Continue at the smallest possible next key.
            first.push(0);
        }
    }

    /// Fetches keys with `prefix`, starting at `first`.
    async fn range(
        &self,
        token: &str,
        first: &[u8],
        prefix: &[u8],
        limit: usize,
    ) -> anyhow::Result<RangeResponse> {
        // The range ends at the first key without the prefix. UTF-8 never contains the byte 255.
        let mut end = prefix.to_vec();
        if let Some(last) = end.last_mut() {
            *last = last.saturating_add(1);
        }
        let body = json!({ "key": BASE64.encode(first), "range_end": BASE64.encode(end), "limit": limit });
        let request = |client: &Client, server: &str| {
            let request = client.post(format!("{server}/v3/kv/range")).json(&body);
            if token.is_empty() { request } else { request.header(AUTHORIZATION, token) }
        };
        self.servers.fetch(request).await
    }
}

fn add(key: &str, value: &str, registered: &mut RegistrySnapshot) {
    let (dir, instance) = key.rsplit_once('/').unwrap_or(("", key));
    if let Some(interface) = dir.strip_suffix("/providers").and_then(|path| path.rsplit('/').next()) {
        registered.add_provider(interface, instance);
        return;
    }
    // A value that is not JSON is the address itself.
    let value = serde_json::from_str(value).unwrap_or_else(|_| Value::from(value));
    let name = value.get("name").and_then(Value::as_str).filter(|name| !name.is_empty());
    let name = name.or_else(|| dir.rsplit('/').next()).unwrap_or_default();
    add_addresses(name, &value, registered);
}

/// Adds every string that is an address with a port, such as `10.0.0.7:80` or
/// `grpc://10.0.0.7:80?secure=false`.
fn add_addresses(service: &str, value: &Value, registered: &mut RegistrySnapshot) {
    match value {
        Value::String(text) => {
            if let Some((address, port)) = address_and_port(text) {
                registered.add(service, address, port);
            }
        }
        Value::Array(values) => values.iter().for_each(|value| add_addresses(service, value, registered)),
        Value::Object(fields) => fields.values().for_each(|value| add_addresses(service, value, registered)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::{
        super::{http::serve, registry_snapshot::summarize},
        *,
    };

    #[test]
    fn key_layouts_of_common_frameworks_are_parsed() {
        let check = |key: &str, value: &str, expected: &[&str]| {
            let mut registered = RegistrySnapshot::default();
            add(key, value, &mut registered);
            assert_eq!(summarize(registered.resources("etcd")), expected, "{key}");
        };
        // go-zero, gRPC for Go, Kitex, Kratos, Go Micro, Dubbo.
        check("user.rpc/7587870001", "10.0.0.7:8080", &["user.rpc 10.0.0.7:8080/6"]);
        check(
            "services/bills/10.0.0.7:80",
            r#"{"Op":0,"Addr":"10.0.0.7:80","Metadata":null}"#,
            &["bills 10.0.0.7:80/6"],
        );
        check(
            "kitex/registry-etcd/bills/10.0.0.7:8888",
            r#"{"network":"tcp","address":"10.0.0.7:8888","weight":10,"tags":null}"#,
            &["bills 10.0.0.7:8888/6"],
        );
        check(
            "/microservices/orders/1f",
            r#"{"id":"1f","name":"orders","endpoints":["http://10.0.0.7:80?isSecure=false"]}"#,
            &["orders 10.0.0.7:80/6"],
        );
        check(
            "/micro/registry/users/users-1",
            r#"{"name":"users","nodes":[{"id":"1","address":"10.0.0.7:80"},{"address":"10.0.0.8:80"}]}"#,
            &["users 10.0.0.7:80/6 10.0.0.8:80/6"],
        );
        check(
            "/dubbo/Orders/providers/dubbo%3A%2F%2F10.0.0.7%3A20880%2FOrders%3Fapplication%3Dorders",
            "1",
            &["orders 10.0.0.7:20880/6"],
        );
        check("/services/settings/colour", r#"{"name":"blue"}"#, &[]);
    }

    #[tokio::test]
    async fn keys_are_paginated_after_login() {
        let (address, _serving) = serve(|head, body| {
            if head.contains("/v3/auth/authenticate") {
                assert_eq!(body, r#"{"name":"reader","password":"a:b"}"#);
                return json!({ "header": {}, "token": "t.1" });
            }
            if !head.contains("authorization: t.1") {
                return json!(null);
            }
            let request: Value = serde_json::from_str(body).unwrap();
            let first = BASE64.decode(request["key"].as_str().unwrap()).unwrap();
            let (number, more) = match &*first {
                b"services" => (1, true),
                b"services/a/1\0" => (2, false),
                _ => return json!({ "header": { "cluster_id": "7" }, "count": "0" }),
            };
            let pair = json!({
                "key": BASE64.encode(format!("services/a/{number}")),
                "value": BASE64.encode(format!("10.0.0.{number}:80")),
            });
            json!({ "header": { "cluster_id": "7" }, "kvs": [pair], "more": more })
        })
        .await;
        let login = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(login.path(), "reader:a:b\n").unwrap();
        let setting = format!("{address}/services/");
        let error = format!("{:#}", find(&setting, &config::Sources::default()).await.err().unwrap());
        assert!(error.contains("403"), "{error}");
        let config = config::Sources { etcd_login_file: Some(login.path().to_owned()), ..Default::default() };
        let source = find(&setting, &config).await.unwrap();
        assert_eq!(source.name(), "etcd/7/services");
        let (node, mut reported) = mpsc::channel(10);
        let mut report = Report::new(source.name().to_owned(), node, Arc::default());
        let task = tokio::spawn(async move { source.watch(&mut report).await });
        assert_eq!(summarize(reported.recv().await.unwrap().resources), ["a 10.0.0.1:80/6 10.0.0.2:80/6"]);
        task.abort();
    }
}
