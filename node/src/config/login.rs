//! Login through OpenID Connect, and the roles of the people who log in through it or through a proxy.

use std::path::PathBuf;

use anyhow::ensure;
use metaflow_api::session::Role;
use reqwest::Url;
use serde::Deserialize;

use super::Config;

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Oidc {
    /// Setting this enables the login.
    pub issuer: Option<String>,
    pub client_id: String,
    pub client_secret_file: Option<PathBuf>,
    /// Default: the system's CA bundle.
    pub ca: Option<PathBuf>,
    /// In addition to `openid`.
    pub scopes: Vec<String>,
    pub user_claim: String,
    pub groups_claim: String,
}

/// The members of each role: `user:NAME`, `group:NAME`, or `*` for everybody who has logged in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Roles {
    pub admin: Vec<String>,
    pub editor: Vec<String>,
    pub viewer: Vec<String>,
}

impl Default for Oidc {
    fn default() -> Self {
        Self {
            issuer: None,
            client_id: "metaflow".to_owned(),
            client_secret_file: None,
            ca: None,
            scopes: vec!["email".to_owned(), "profile".to_owned()],
            user_claim: "email".to_owned(),
            groups_claim: "groups".to_owned(),
        }
    }
}

impl Roles {
    /// The highest role of a user in these groups.
    pub(crate) fn of(&self, user: &str, groups: &[String]) -> Option<Role> {
        let matches = |member: &str| match member.split_once(':') {
            Some(("user", name)) => name == user,
            Some(("group", name)) => groups.iter().any(|group| group == name),
            _ => member == "*",
        };
        self.members().filter(|(_, member)| matches(member)).map(|(role, _)| role).max()
    }

    /// The groups that have a role, highest role first.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &str> {
        self.members().filter_map(|(_, member)| member.strip_prefix("group:"))
    }

    fn members(&self) -> impl Iterator<Item = (Role, &str)> {
        let Self { admin, editor, viewer } = self;
        let lists = [(Role::Admin, admin), (Role::Editor, editor), (Role::Viewer, viewer)];
        lists.into_iter().flat_map(|(role, members)| members.iter().map(move |it| (role, it.as_str())))
    }
}

/// Whether credentials may be sent to a URL.
pub(crate) fn is_protected(url: &Url) -> bool {
    url.scheme() == "https" || url.scheme() == "http" && url.host_str().is_some_and(metaflow_tls::is_local)
}

pub(super) fn check(Config { http, oidc, roles, proxy_login, insecure, .. }: &Config) -> anyhow::Result<()> {
    for (role, member) in roles.members() {
        let is_named = matches!(member.split_once(':'), Some(("user" | "group", name)) if !name.is_empty());
        ensure!(is_named || member == "*", "roles.{role}: {member:?} must be user:NAME, group:NAME or *");
    }
    ensure!(
        roles.groups().next().is_none() || oidc.issuer.is_some() || proxy_login.groups_header.is_some(),
        "a group in [roles] requires oidc.issuer or proxy_login.groups_header"
    );
    ensure!(
        (60..=366 * 86_400).contains(&http.session_lifetime.as_secs()),
        "http.session_lifetime must be 1m to 1y"
    );
    if let Some(issuer) = &oidc.issuer {
        ensure!(
            issuer.parse().is_ok_and(|url| is_protected(&url) || *insecure),
            "oidc.issuer must be an https:// URL"
        );
        ensure!(!oidc.client_id.is_empty(), "oidc.issuer requires oidc.client_id");
        ensure!(http.public_url.is_some(), "oidc.issuer requires http.public_url, to which browsers return");
        ensure!(
            http.tokens_file.is_some(),
            "oidc.issuer requires http.tokens_file: without it, nobody has to log in"
        );
    }
    ensure!(
        roles.members().next().is_some() || oidc.issuer.is_none() && proxy_login.trusted_addresses.is_empty(),
        "nobody who logs in has a role: set roles.admin, roles.editor or roles.viewer"
    );
    Ok(())
}
