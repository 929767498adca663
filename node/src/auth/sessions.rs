//! Sessions: signed statements of who has logged in, which browsers keep in a cookie. No I/O.
//!
//! Nodes store nothing for a login, so every node accepts it at once, also behind a partition. Logging out is
//! a replicated setting that ends all earlier sessions of a principal, which bounds their number.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use metaflow_actors::metadata::records::settings::{SettingsMap, Write};
use metaflow_quota::Principal;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::cluster_secret::{Purpose, Secret};

const KEY_PREFIX: &str = "logout/";
/// The logout that applies to every principal.
const KEY_OF_ALL: &str = "logout/*";

/// The Unix time in milliseconds up to which each principal's sessions have ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Logouts(BTreeMap<String, u64>);

impl Logouts {
    pub(super) fn last_ms(&self, principal: &Principal) -> u64 {
        self.0.get(&key(principal)).max(self.0.get(KEY_OF_ALL)).copied().unwrap_or(0)
    }
}

/// An administrator may not know how the provider capitalizes a name.
fn key(principal: &Principal) -> String {
    format!("{KEY_PREFIX}{principal}").to_lowercase()
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Session {
    pub(crate) subject: Subject,
    /// Unix time.
    pub(crate) started_ms: u64,
    /// Unix seconds.
    pub(crate) expires: u32,
}

/// Who has logged in. The role is looked up for each request, so that a change applies at once.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Subject {
    Token { sha256: String },
    User(User),
}

/// A person, as an identity provider or a proxy names them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) groups: Vec<String>,
}

impl User {
    pub(crate) fn is_name(name: &str) -> bool {
        // Longer than any email address.
        (1..=256).contains(&name.len()) && !name.contains(char::is_control)
    }
}

/// Signs a value, in characters that are safe in cookies and URLs. It is not encrypted.
pub(crate) fn sign(secret: &Secret, purpose: Purpose, value: &impl Serialize) -> String {
    let json = serde_json::to_vec(value).expect("strings and numbers serialize to JSON");
    format!("{}.{}", URL_SAFE_NO_PAD.encode(&json), URL_SAFE_NO_PAD.encode(secret.sign(purpose, &json)))
}

pub(crate) fn verify<T: DeserializeOwned>(secret: &Secret, purpose: Purpose, text: &str) -> Option<T> {
    let (json, tag) = text.split_once('.')?;
    let (json, tag) = (URL_SAFE_NO_PAD.decode(json).ok()?, URL_SAFE_NO_PAD.decode(tag).ok()?);
    secret.verify(purpose, &json, &tag).then(|| serde_json::from_slice(&json).ok())?
}

pub(super) fn logouts(settings: &SettingsMap) -> Logouts {
    let bodies = settings.range(KEY_PREFIX.to_owned()..);
    let own = bodies.take_while(|(key, _)| key.starts_with(KEY_PREFIX));
    Logouts(own.filter_map(|(key, body)| Some((key.clone(), body.parse().ok()?))).collect())
}

/// The write that ends the sessions that have started until `time_ms`.
pub(crate) fn plan_logout(settings: &SettingsMap, principal: &Principal, time_ms: u64) -> Write {
    let key = key(principal);
    // A node whose clock is behind starts sessions just after the previous logout.
    let previous: u64 = settings.get(&key).and_then(|body| body.parse().ok()).unwrap_or(0);
    (key, Some(time_ms.max(previous + 1).to_string()))
}

/// The write that ends everybody's sessions that have started until `time_ms`.
pub(crate) fn plan_logout_of_all(time_ms: u64) -> Write {
    (KEY_OF_ALL.to_owned(), Some(time_ms.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_value_for_the_same_purpose_and_cluster_verifies() {
        let secret = Secret::of(&["a"]);
        let [signed, other] = [1, 2].map(|value| sign(&secret, Purpose::Session, &value));
        assert_eq!(verify(&Secret::of(&["b", "a"]), Purpose::Session, &signed), Some(1));
        assert_eq!(verify::<u8>(&Secret::of(&["b"]), Purpose::Session, &signed), None);
        assert_eq!(verify::<u8>(&secret, Purpose::LoginLink, &signed), None);
        for forged in [&format!("{}{}", &other[..2], &signed[2..]), &signed[..3], ""] {
            assert_eq!(verify::<u8>(&secret, Purpose::Session, forged), None, "{forged}");
        }
    }
}
