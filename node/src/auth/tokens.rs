//! Bearer tokens that authorize HTTP requests and agent ingestion.
//!
//! A token is either in this node's tokens file or in the replicated settings ([`cluster`]). Both hold names,
//! scopes and digests: a token is shown once, on creation, and is never stored or logged. When it is deleted
//! or expires, the streams that were opened with it are closed. While the file is missing or invalid, none of
//! its tokens are accepted, since the edit that broke it may have been a revocation.

pub(crate) mod cluster;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use futures::{Stream, StreamExt as _};
use metaflow_actors::metadata::records::settings::SettingsMap;
use metaflow_api::admin::{self, Scope, TokenSource};
use metaflow_api::session::Role;
use metaflow_join::{authority, protocol};
use metaflow_quota::Principal;
use metaflow_tls::{Error, Reloading};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::auth::secrets::{self, Digest};
use crate::auth::sessions::{self, Logouts, Session, Subject};
use crate::clock;

/// Maximum tokens per file and per cluster, since every request is compared against all of them.
const TOKENS_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 64;
/// Makes tokens recognizable to people and secret scanners.
const PREFIX: &str = "mf_";
/// How often the watcher polls the tokens. `Reloading` decides when the file is read.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Tokens shared by the HTTP and gRPC servers. Reloaded when the file changes.
#[derive(Debug, Clone)]
pub(crate) struct SharedTokens {
    current: watch::Receiver<Sources>,
    updates: watch::Sender<Sources>,
}

#[derive(Debug)]
struct Sources {
    file: Arc<Tokens>,
    /// `None` until the node has opened its local state.
    cluster: Option<Tokens>,
    logouts: Logouts,
}

impl Sources {
    fn check_session(&self, principal: &Principal, session: &Session) -> Result<(), AuthError> {
        // The logouts are loaded with the cluster's tokens.
        self.cluster.as_ref().ok_or(AuthError::Starting)?;
        let is_logged_out = session.started_ms <= self.logouts.last_ms(principal);
        if is_logged_out || session.expires <= clock::seconds() {
            Err(AuthError::SessionEnded)
        } else {
            Ok(())
        }
    }

    /// The name of the token with this digest, if it grants `scope`.
    fn allows(&self, presented: &Digest, scope: Scope) -> Result<&str, AuthError> {
        let cluster =
            self.cluster.as_ref().map_or(Err(AuthError::Starting), |it| it.allows(presented, scope));
        match self.file.allows(presented, scope) {
            Err(AuthError::UnknownToken) => match cluster {
                Err(AuthError::UnknownToken) if self.file.is_locked && Scope::Ingest.includes(scope) => {
                    Err(AuthError::Locked)
                }
                cluster => cluster,
            },
            file => file,
        }
    }
}

impl SharedTokens {
    /// Watches the file in one task, so that open streams need no timers. The task exits when the last clone
    /// is dropped.
    pub(crate) fn watch(file: Reloading<Tokens>) -> Self {
        let (sender, current) =
            watch::channel(Sources { file: file.get(), cluster: None, logouts: Logouts::default() });
        let updates = sender.clone();
        tokio::spawn(async move {
            while tokio::time::timeout(WATCH_INTERVAL, sender.closed()).await.is_err() {
                let current = file.get();
                sender
                    .send_if_modified(|it| !Arc::ptr_eq(&std::mem::replace(&mut it.file, current), &it.file));
            }
        });
        Self { current, updates }
    }

    /// Loads the cluster's tokens now. The returned future applies their changes and expiry.
    pub(crate) fn follow(
        &self,
        mut settings: watch::Receiver<SettingsMap>,
    ) -> impl Future<Output = ()> + use<> {
        let updates = self.updates.clone();
        let apply = move |settings: &mut watch::Receiver<SettingsMap>| {
            let tokens = cluster::from_settings(&settings.borrow_and_update(), clock::seconds());
            let logouts = sessions::logouts(&settings.borrow());
            // Every open stream checks its token after a change.
            updates.send_if_modified(|sources| {
                let is_same = |(old, new): (&Token, &Token)| {
                    (&old.name, &old.stored, old.is_expired) == (&new.name, &new.stored, new.is_expired)
                };
                let is_changed = sources.cluster.as_ref().is_none_or(|Tokens { tokens: old, .. }| {
                    old.len() != tokens.len() || !old.iter().zip(&tokens).all(is_same)
                });
                sources.cluster = Some(Tokens { tokens, is_locked: false });
                std::mem::replace(&mut sources.logouts, logouts) != sources.logouts || is_changed
            });
        };
        apply(&mut settings);
        async move {
            while !matches!(tokio::time::timeout(WATCH_INTERVAL, settings.changed()).await, Ok(Err(_))) {
                apply(&mut settings);
            }
        }
    }

    pub(crate) fn list(&self) -> Vec<admin::Token> {
        let sources = self.current.borrow();
        let all = sources.file.tokens.iter().chain(sources.cluster.iter().flat_map(|it| &it.tokens));
        let describe =
            |Token { name, scopes, digest: _, is_expired, file_expiry, stored }: &Token| admin::Token {
                name: name.clone(),
                scopes: scopes.clone(),
                source: if stored.is_some() { TokenSource::Cluster } else { TokenSource::File },
                created: stored.as_ref().map(|it| it.created),
                created_by: stored.as_ref().map(|it| it.created_by.clone()),
                expires: stored.as_ref().map_or(*file_expiry, |it| it.expires),
                is_expired: *is_expired || has_passed(*file_expiry),
            };
        all.map(describe).collect()
    }

    pub(crate) fn is_in_file(&self, name: &str) -> bool {
        self.current.borrow().file.tokens.iter().any(|token| token.name == name)
    }

    /// Checks an `Authorization` header for a scope.
    pub(crate) fn authorize(&self, authorization: Option<&[u8]>, scope: Scope) -> Result<Grant, AuthError> {
        let digest = presented(authorization)?;
        let principal = Principal::token(self.current.borrow().allows(&digest, scope)?);
        Ok(Grant { principal, session: None, tokens: self.current.clone(), digest: Some(digest), scope })
    }

    /// Checks that a session has not ended, and that its token has a scope. The caller checks roles.
    pub(crate) fn resume(&self, session: Session, scope: Scope) -> Result<Grant, AuthError> {
        let sources = self.current.borrow();
        let (principal, digest) = match &session.subject {
            Subject::User(user) => (Principal::user(&user.name), None),
            Subject::Token { sha256 } => {
                let digest = Digest::from_hex(sha256).ok_or(AuthError::UnknownToken)?;
                (Principal::token(sources.allows(&digest, scope)?), Some(digest))
            }
        };
        sources.check_session(&principal, &session)?;
        Ok(Grant { principal, session: Some(session), tokens: self.current.clone(), digest, scope })
    }

    pub(crate) fn last_logout_ms(&self, principal: &Principal) -> u64 {
        self.current.borrow().logouts.last_ms(principal)
    }
}

/// A token or a session that was accepted for a scope.
#[derive(Clone)]
pub(crate) struct Grant {
    pub(crate) principal: Principal,
    pub(crate) session: Option<Session>,
    tokens: watch::Receiver<Sources>,
    /// `None` in a user's session.
    digest: Option<Digest>,
    scope: Scope,
}

impl Grant {
    /// Ends a stream with an error as soon as the token is revoked.
    pub(crate) fn limit<T, E, S>(self, stream: S, error: impl Fn() -> E) -> impl Stream<Item = Result<T, E>>
    where
        S: Stream<Item = Result<T, E>> + Unpin,
    {
        let mut open = Some((stream, Box::pin(self.revoked())));
        futures::stream::poll_fn(move |ctx| {
            let Some((stream, revoked)) = &mut open else { return Poll::Ready(None) };
            if revoked.as_mut().poll(ctx).is_pending() {
                return stream.poll_next_unpin(ctx);
            }
            open = None;
            Poll::Ready(Some(Err(error())))
        })
    }

    /// Resolves when the session ends, or the token is deleted, expires or loses the scope.
    pub(crate) async fn revoked(self) {
        let Self { principal, session, mut tokens, digest, scope } = self;
        let is_revoked = |sources: &Sources| {
            digest.is_some_and(|digest| sources.allows(&digest, scope).is_err())
                || session.as_ref().is_some_and(|it| sources.check_session(&principal, it).is_err())
        };
        // The watcher only ends with the runtime, and then no token is valid either.
        let revoked = async { drop(tokens.wait_for(is_revoked).await) };
        match session.as_ref().map(|session| session.expires.saturating_sub(clock::seconds())) {
            Some(left) => tokio::time::timeout(Duration::from_secs(left.into()), revoked).await.unwrap_or(()),
            None => revoked.await,
        }
    }

    /// The highest role whose scope the token has.
    pub(crate) fn token_role(&self) -> Option<Role> {
        let (digest, sources) = (self.digest?, self.tokens.borrow());
        Role::ALL.iter().copied().take_while(|role| sources.allows(&digest, role.scope()).is_ok()).last()
    }

    /// The subject of a session with this token.
    pub(crate) fn subject(&self) -> Subject {
        Subject::Token { sha256: self.digest.map(Digest::to_hex).unwrap_or_default() }
    }
}

/// The tokens of the file or of the cluster.
#[derive(Debug)]
pub(crate) struct Tokens {
    tokens: Vec<Token>,
    /// The file is missing or invalid.
    is_locked: bool,
}

#[derive(Debug)]
struct Token {
    name: String,
    scopes: Vec<Scope>,
    digest: Digest,
    is_expired: bool,
    /// Of a join token in the file, which opens no streams that would have to be closed.
    file_expiry: Option<u32>,
    /// `None` for a token in the file.
    stored: Option<cluster::Stored>,
}

/// Why a request failed authorization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthError {
    NoToken,
    UnknownToken,
    Expired,
    SessionEnded,
    /// The token is not in the file, and the cluster's tokens are not loaded yet.
    Starting,
    /// A sender's token may be in the file, which is missing or invalid. The sender must keep its data.
    Locked,
    Scope,
}

impl AuthError {
    /// The metric label value.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::NoToken => "no_token",
            Self::UnknownToken => "unknown_token",
            Self::Expired => "expired_token",
            Self::SessionEnded => "session_ended",
            Self::Starting => "starting",
            Self::Locked => "locked",
            Self::Scope => "scope",
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    token: Vec<Entry>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: String,
    scopes: Vec<Scope>,
    sha256: String,
    /// In Unix seconds.
    expires: Option<u32>,
}

impl Tokens {
    /// Loads `http.tokens_file` and reloads it whenever it changes.
    pub(crate) fn load(file: PathBuf) -> Result<Reloading<Self>, Error> {
        let path = file.clone();
        let tokens = Reloading::load(vec![file], move |contents| {
            let content = contents.first().map(Vec::as_slice).unwrap_or_default();
            let failed = |reason: String| Error::Content { path: path.clone(), reason };
            let text = std::str::from_utf8(content).map_err(|error| failed(error.to_string()))?;
            Self::parse(text).map_err(|error| failed(format!("{error:#}")))
        })?;
        Ok(tokens.with_fallback(Self { tokens: Vec::new(), is_locked: true }))
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        // The parser's full error quotes the line, which may contain a digest or a token pasted by mistake.
        let file: File = toml::from_str(text)
            .map_err(|error| anyhow::anyhow!("not a list of tokens: {}", error.message()))?;
        ensure!(file.token.len() <= TOKENS_MAX, "more than {TOKENS_MAX} tokens");
        let mut tokens: Vec<Token> = Vec::new();
        for Entry { name, scopes, sha256, expires } in file.token {
            check_name(&name)?;
            ensure!(!tokens.iter().any(|token| token.name == name), "two tokens are named {name}");
            ensure!(!scopes.is_empty(), "token {name} has no scope");
            ensure!(
                scopes.iter().all(|scope| scope.is_join() == expires.is_some()),
                "token {name}: in a file, join tokens must expire, and others cannot"
            );
            let digest = Digest::from_hex(&sha256)
                .with_context(|| format!("sha256 of token {name} is not 64 hexadecimal digits"))?;
            tokens.push(Token {
                name,
                scopes,
                digest,
                is_expired: false,
                file_expiry: expires,
                stored: None,
            });
        }
        Ok(Self { tokens, is_locked: false })
    }

    /// Checks that the `Authorization` header grants `scope`.
    #[cfg(test)]
    fn check(&self, authorization: Option<&[u8]>, scope: Scope) -> Result<&str, AuthError> {
        self.allows(&presented(authorization)?, scope)
    }

    fn allows(&self, presented: &Digest, scope: Scope) -> Result<&str, AuthError> {
        // Compare against every token so that timing does not reveal which one matched.
        let mut found = None;
        for token in &self.tokens {
            if token.digest.equals(presented) {
                found = Some(token);
            }
        }
        let Token { name, scopes, is_expired, file_expiry, .. } = found.ok_or(AuthError::UnknownToken)?;
        if *is_expired || has_passed(*file_expiry) {
            return Err(AuthError::Expired);
        }
        if scopes.iter().any(|granted| granted.includes(scope)) { Ok(name) } else { Err(AuthError::Scope) }
    }
}

fn has_passed(expiry: Option<u32>) -> bool {
    expiry.is_some_and(|end| end <= clock::seconds())
}

/// The scope of a role's join tokens.
pub(crate) fn join_scope(role: authority::Role) -> Scope {
    match role {
        authority::Role::Node => Scope::JoinNode,
        authority::Role::Store => Scope::JoinStore,
        authority::Role::Agent => Scope::JoinAgent,
    }
}

/// The digest of the token in an `Authorization` header.
fn presented(authorization: Option<&[u8]>) -> Result<Digest, AuthError> {
    authorization.and_then(bearer).map(Digest::of).ok_or(AuthError::NoToken)
}

pub(crate) fn generate() -> anyhow::Result<String> {
    let secret = secrets::generate().context("failed to get random bytes from the system")?;
    Ok(format!("{PREFIX}{secret}"))
}

/// Extracts the token from `Bearer TOKEN`.
fn bearer(authorization: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = authorization.split_at_checked("Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then(|| token.trim_ascii())
}

fn check_name(name: &str) -> anyhow::Result<()> {
    let is_name = !name.is_empty()
        && name.len() <= NAME_BYTES_MAX
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte));
    ensure!(is_name, "a token name must be 1 to {NAME_BYTES_MAX} letters, digits or ._-@");
    Ok(())
}

/// Generates a token and adds its digest to the file, creating the file if needed. Returns the only copy of
/// the token.
pub(crate) fn create(file: &Path, name: &str, scopes: &[Scope]) -> anyhow::Result<String> {
    ensure!(
        !scopes.iter().any(|scope| scope.is_join()),
        "a join token needs --expires-in instead of --file; `metaflow init` also prints new ones"
    );
    add(file, name, scopes, generate()?, None)
}

/// Like [`create`], for a join token that pins this CA.
pub(crate) fn create_join(
    file: &Path,
    role: authority::Role,
    ca: &str,
    expires: u32,
) -> anyhow::Result<String> {
    let (scope, token) = (join_scope(role), protocol::pinned(&generate()?, ca));
    let name = format!("{scope}-{}", &Digest::of(token.as_bytes()).to_hex()[..8]);
    add(file, &name, &[scope], token, Some(expires))
}

/// A tokens file for a new node. Join tokens stay in one file, from which they can be deleted.
pub(crate) fn without_join_tokens(text: &str) -> anyhow::Result<String> {
    let mut file: File = toml::from_str(text).map_err(|_| anyhow::anyhow!("the tokens file is invalid"))?;
    file.token.retain(|entry| entry.expires.is_none());
    // An empty array could not be extended by `[[token]]`.
    Ok(if file.token.is_empty() { String::new() } else { toml::to_string(&file)? })
}

fn add(
    file: &Path,
    name: &str,
    scopes: &[Scope],
    token: String,
    expires: Option<u32>,
) -> anyhow::Result<String> {
    check_name(name)?;
    ensure!(!scopes.is_empty(), "a token needs at least one scope");
    let text = match fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            "# Tokens for users, programs and agents, created by `metaflow ctl token create`. To revoke one, \
             delete its lines.\n"
                .to_owned()
        }
        Err(error) => return Err(error).with_context(|| format!("failed to read {}", file.display())),
    };
    let tokens = Tokens::parse(&text).with_context(|| format!("in {}", file.display()))?;
    if tokens.tokens.iter().any(|token| token.name == name) {
        bail!("{} already has a token named {name}: choose another name or delete its lines", file.display());
    }
    let expires = expires.map(|end| format!("expires = {end}\n")).unwrap_or_default();
    let names: Vec<String> = scopes.iter().map(|scope| format!("\"{}\"", scope.name())).collect();
    let digest = Digest::of(token.as_bytes()).to_hex();
    let text = format!(
        "{}\n\n[[token]]\nname = \"{name}\"\nscopes = [{}]\nsha256 = \"{digest}\"\n{expires}",
        text.trim_end(),
        names.join(", ")
    );
    metaflow_files::replace(file, text, metaflow_files::PRIVATE)?;
    Ok(token)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn check(tokens: &Tokens, authorization: &str, scope: Scope) -> Result<(), AuthError> {
        tokens.check(Some(authorization.as_bytes()), scope).map(drop)
    }

    #[test]
    fn token_grants_its_scopes_and_admin_grants_all() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("tokens.toml");
        let read = create(&file, "grafana", &[Scope::Read]).unwrap();
        let both = create(&file, "tool", &[Scope::Read, Scope::Ingest]).unwrap();
        let admin = create(&file, "me@home", &[Scope::Admin]).unwrap();
        let tokens = Tokens::load(file).unwrap().get();
        let mut allowed = Vec::new();
        for token in [&read, &both, &admin] {
            for scope in [Scope::Ingest, Scope::Read, Scope::Admin] {
                allowed.push(check(&tokens, &format!("Bearer {token}"), scope).is_ok());
            }
        }
        assert_eq!(allowed, [false, true, false, true, true, false, true, true, true]);
        assert_eq!(check(&tokens, &format!("bearer  {read} "), Scope::Read), Ok(()));
        assert_eq!(check(&tokens, &format!("Bearer {read}"), Scope::Admin), Err(AuthError::Scope));
        for wrong in ["Bearer ", "Bearer mf_1", &format!("Bearer {read}0"), "Bearer \u{0}ü"] {
            assert_eq!(check(&tokens, wrong, Scope::Read), Err(AuthError::UnknownToken), "{wrong}");
        }
        for none in ["", "Bear", "Basic dTpw", &read] {
            assert_eq!(check(&tokens, none, Scope::Read), Err(AuthError::NoToken), "{none}");
        }
        assert_eq!(tokens.check(None, Scope::Read).map(drop), Err(AuthError::NoToken));
    }

    #[test]
    fn file_is_private_and_contains_no_token() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("tokens.toml");
        let token = create(&file, "grafana", &[Scope::Read]).unwrap();
        let secret = token.strip_prefix(PREFIX).unwrap();
        assert!(!fs::read_to_string(&file).unwrap().contains(secret));
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        assert_ne!(create(&file, "other", &[Scope::Read]).unwrap(), token);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o640);
        let again = create(&file, "grafana", &[Scope::Admin]).unwrap_err();
        assert!(again.to_string().contains("grafana"), "{again}");
        assert!(create(&file, "a \"b\"", &[Scope::Read]).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn deleted_token_is_rejected_after_reload() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("tokens.toml");
        let token = format!("Bearer {}", create(&file, "a", &[Scope::Read]).unwrap());
        let tokens = Tokens::load(file.clone()).unwrap();
        assert_eq!(check(&tokens.get(), &token, Scope::Read), Ok(()));
        fs::write(&file, "").unwrap();
        tokens.reload();
        assert_eq!(check(&tokens.get(), &token, Scope::Read), Err(AuthError::UnknownToken));
    }

    #[test]
    fn an_invalid_or_deleted_file_grants_nothing_until_it_is_back() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("tokens.toml");
        let digest = Digest::of(create(&file, "a", &[Scope::Admin]).unwrap().as_bytes());
        let (tokens, valid) = (Tokens::load(file.clone()).unwrap(), fs::read(&file).unwrap());
        let verdicts = || {
            tokens.reload();
            let cluster = Some(Tokens::parse("").unwrap());
            let sources = Sources { file: tokens.get(), cluster, logouts: Logouts::default() };
            [Scope::Read, Scope::IngestLoki].map(|scope| sources.allows(&digest, scope).err())
        };
        for broken in [Some("[[token]\n"), None] {
            broken.map_or_else(|| fs::remove_file(&file), |text| fs::write(&file, text)).unwrap();
            assert_eq!(verdicts(), [Some(AuthError::UnknownToken), Some(AuthError::Locked)], "{broken:?}");
            fs::write(&file, &valid).unwrap();
            assert_eq!(verdicts(), [None, None]);
        }
    }

    #[test]
    fn invalid_files_are_rejected_without_leaking_contents() {
        let good = "0".repeat(64);
        for (text, part) in [
            ("mf_secret", "not a list of tokens"),
            ("[[token]]\nname = 'a'\nscopes = ['read']\ntoken = 'mf_secret'", "token"),
            ("[[token]]\nname = 'a'\nscopes = ['read']\nsha256 = 'mf_secret'", "64"),
            (&format!("[[token]]\nname = 'a'\nscopes = []\nsha256 = '{good}'"), "no scope"),
            (&format!("[[token]]\nname = 'a'\nscopes = ['all']\nsha256 = '{good}'"), "all"),
            (&format!("[[token]]\nname = ''\nscopes = ['read']\nsha256 = '{good}'"), "name"),
            (&format!("[[token]]\nname = 'a'\nscopes = ['read']\nsha256 = '{good}'\n").repeat(2), "named a"),
        ] {
            let error = format!("{:#}", Tokens::parse(text).unwrap_err());
            assert!(error.contains(part) && !error.contains("secret"), "{text}: {error}");
        }
    }
}
