//! Cluster-wide tokens: each is a replicated setting with its digest, scopes and expiry. No I/O.

use metaflow_actors::metadata::records::settings::{self, SettingsMap, Write};
use metaflow_api::admin::CreateToken;
use metaflow_api::admin::Scope;
use serde::{Deserialize, Serialize};

use super::{Digest, TOKENS_MAX, Token, check_name};

const KEY_PREFIX: &str = "token/";
/// Followed by a name: the digests of its revoked tokens, newest first and separated by spaces.
const REVOKED_PREFIX: &str = "token-revoked/";
/// Followed by a region and a name: the list that the region's backup location has.
const SAVED_PREFIX: &str = "token-saved/";
/// A digest is needed only until it is saved, which normally takes a second.
const REVOKED_MAX: usize = 64;

#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("{0}")]
    Invalid(String),
    #[error("there is no token named {0:?}: `metaflow ctl token list` shows them")]
    Unknown(String),
    #[error(transparent)]
    Settings(#[from] settings::Error),
}

/// The body of a setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stored {
    sha256: String,
    scopes: Vec<Scope>,
    pub(super) created: u32,
    pub(super) created_by: String,
    pub(super) expires: Option<u32>,
}

/// The tokens in the settings. One that only a newer release can parse grants nothing.
pub(super) fn from_settings(settings: &SettingsMap, now: u32) -> Vec<Token> {
    let token = |(name, body): (&str, &String)| {
        let stored: Stored = serde_json::from_str(body).ok()?;
        Some(Token {
            name: name.to_owned(),
            scopes: stored.scopes.clone(),
            digest: Digest::from_hex(&stored.sha256)?,
            is_expired: stored.expires.is_some_and(|end| end <= now),
            file_expiry: None,
            stored: Some(stored),
        })
    };
    named(settings, KEY_PREFIX).filter_map(token).collect()
}

/// The write that adds `token`. It may replace an expired one.
pub(crate) fn plan_create(
    settings: &SettingsMap,
    request: &CreateToken,
    token: &str,
    who: &str,
    now: u32,
) -> Result<Vec<Write>, TokenError> {
    let CreateToken { name, scopes, expires_in_seconds } = request;
    let invalid = |text: &str| TokenError::Invalid(text.to_owned());
    check_name(name).map_err(|error| invalid(&error.to_string()))?;
    if scopes.is_empty() {
        return Err(invalid("a token needs one or more scopes, such as agent, ingest, read or admin"));
    }
    if *expires_in_seconds == Some(0) {
        return Err(invalid("a token must last for at least one second"));
    }
    let joins = scopes.iter().filter(|scope| scope.is_join()).count();
    if joins > 0 && (joins < scopes.len() || expires_in_seconds.is_none()) {
        return Err(invalid("a join token must expire (--expires-in), and cannot have other scopes"));
    }
    let known = from_settings(settings, now);
    match known.iter().find(|known| known.name == *name) {
        Some(known) if !known.is_expired => {
            return Err(invalid(&format!("a token named {name} exists: choose another name or revoke it")));
        }
        None if known.len() >= TOKENS_MAX => {
            return Err(invalid(&format!(
                "the cluster has {TOKENS_MAX} tokens: revoke some, expired or not"
            )));
        }
        _ => {}
    }
    let stored = Stored {
        sha256: Digest::of(token.as_bytes()).to_hex(),
        scopes: Scope::ALL.iter().copied().filter(|scope| scopes.contains(scope)).collect(),
        created: now,
        created_by: who.to_owned(),
        expires: expires_in_seconds.map(|seconds| now.saturating_add(seconds)),
    };
    let body = serde_json::to_string(&stored).expect("strings and numbers serialize to JSON");
    Ok(vec![(key(name), Some(body))])
}

pub(crate) fn plan_revoke(settings: &SettingsMap, name: &str) -> Result<Vec<Write>, TokenError> {
    let body = settings.get(&key(name)).ok_or_else(|| TokenError::Unknown(name.to_owned()))?;
    let (list, digest) = (format!("{REVOKED_PREFIX}{name}"), digest(body));
    let earlier = settings.get(&list).into_iter().flat_map(|list| list.split_whitespace());
    let digests = Vec::from_iter(digest.as_deref().into_iter().chain(earlier).take(REVOKED_MAX));
    Ok(vec![(key(name), None), (list, Some(digests.join(" ")))])
}

/// The key of a token's setting.
pub(crate) fn key(name: &str) -> String {
    format!("{KEY_PREFIX}{name}")
}

/// The name and the digest of each token.
pub(crate) fn digests(settings: &SettingsMap) -> Vec<(String, String)> {
    named(settings, KEY_PREFIX).filter_map(|(name, body)| Some((name.to_owned(), digest(body)?))).collect()
}

/// The digests of the revoked tokens that a region's backup location lacks, and the writes that confirm that
/// it has them.
pub(crate) fn unsaved_revocations(settings: &SettingsMap, region: &str) -> (Vec<String>, Vec<Write>) {
    let (mut digests, mut confirmations) = (Vec::new(), Vec::new());
    for (name, revoked) in named(settings, REVOKED_PREFIX) {
        let key = format!("{SAVED_PREFIX}{region}/{name}");
        let saved = settings.get(&key).map_or("", String::as_str);
        if saved != revoked {
            digests.extend(revoked.split_whitespace().filter(|it| !saved.contains(it)).map(str::to_owned));
            confirmations.push((key, Some(revoked.clone())));
        }
    }
    (digests, confirmations)
}

/// The settings with this prefix, by the rest of their key.
fn named<'a>(settings: &'a SettingsMap, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a String)> {
    settings.range(prefix.to_owned()..).map_while(move |(key, body)| Some((key.strip_prefix(prefix)?, body)))
}

/// The digest in a token's setting, even if only a newer release can parse its scopes.
fn digest(body: &str) -> Option<String> {
    let body: serde_json::Value = serde_json::from_str(body).ok()?;
    Digest::from_hex(body.get("sha256")?.as_str()?).map(Digest::to_hex)
}

#[cfg(test)]
mod tests {
    use super::super::{AuthError, Tokens};
    use super::*;

    #[test]
    fn each_region_saves_each_revocation_once_even_if_the_name_is_reused() {
        let request = CreateToken { name: "ci".into(), scopes: vec![Scope::Read], expires_in_seconds: None };
        let (mut kept, mut revoked) = (SettingsMap::new(), Vec::new());
        for token in ["mf_1", "mf_2"] {
            let created = plan_create(&kept, &request, token, "", 0).unwrap();
            settings::apply(&mut kept, created);
            let writes = plan_revoke(&kept, "ci").unwrap();
            settings::apply(&mut kept, writes);
            revoked.insert(0, Digest::of(token.as_bytes()).to_hex());
            let (unsaved, confirmations) = unsaved_revocations(&kept, "eu");
            assert_eq!(unsaved, revoked[..1]);
            settings::apply(&mut kept, confirmations);
        }
        assert_eq!(unsaved_revocations(&kept, "eu"), (vec![], vec![]));
        assert_eq!(unsaved_revocations(&kept, "us").0, revoked);
    }

    #[test]
    fn token_lasts_until_its_expiry_and_only_then_frees_its_name() {
        let mut kept = SettingsMap::from([("tags/a".to_owned(), "{}".to_owned())]);
        let request =
            CreateToken { name: "ci".into(), scopes: vec![Scope::Read], expires_in_seconds: Some(10) };
        let writes = plan_create(&kept, &request, "mf_secret", "token:root", 100).unwrap();
        assert!(!format!("{writes:?}").contains("secret"));
        settings::apply(&mut kept, writes);
        let check = |now, scope| {
            let tokens = Tokens { tokens: from_settings(&kept, now), is_locked: false };
            tokens.check(Some(b"Bearer mf_secret"), scope).map(drop)
        };
        assert_eq!(check(109, Scope::Read), Ok(()));
        assert_eq!(check(109, Scope::Admin), Err(AuthError::Scope));
        assert_eq!(check(110, Scope::Read), Err(AuthError::Expired));
        assert!(plan_create(&kept, &request, "mf_2", "", 109).is_err());
        assert!(plan_create(&kept, &request, "mf_2", "", 110).is_ok());
        assert!(serde_json::from_str::<CreateToken>(r#"{"name":"a","scopes":["read","all"]}"#).is_err());
        for wrong in [
            CreateToken { name: "a/b".into(), ..request.clone() },
            CreateToken { scopes: vec![], ..request.clone() },
            CreateToken { scopes: vec![Scope::JoinAgent, Scope::Read], ..request.clone() },
            CreateToken { scopes: vec![Scope::JoinNode], expires_in_seconds: None, ..request.clone() },
            CreateToken { expires_in_seconds: Some(0), ..request },
        ] {
            assert!(plan_create(&kept, &wrong, "mf_2", "", 110).is_err(), "{wrong:?}");
        }
    }
}
