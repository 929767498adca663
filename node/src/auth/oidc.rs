//! The relying party of OpenID Connect: the authorization code flow, with PKCE.
//!
//! The state of a login travels with the browser, so any node can complete it. The provider is contacted only
//! for a login: nodes start and sessions last without it.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures::future::BoxFuture;
use metaflow_tls::{ClientFiles, HTTP_1, http};
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreGenderClaim, CoreProviderMetadata,
};
use openidconnect::{
    AdditionalClaims, AsyncHttpClient, AuthType, AuthorizationCode, ClientId, ClientSecret, CsrfToken,
    EndpointMaybeSet, EndpointNotSet, EndpointSet, HttpRequest, HttpResponse, IssuerUrl, Nonce,
    OAuth2TokenResponse as _, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, Scope, TokenResponse as _,
    UserInfoClaims,
};
use reqwest::redirect::Policy;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::{sync::Mutex, time::Instant};

use super::sessions::User;
use crate::config::{self, Config};

pub(crate) const START_PATH: &str = "/login/oidc";
pub(crate) const CALLBACK_PATH: &str = "/login/oidc/callback";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Anyone can start a login, so discovery is cached, even if it failed. New signing keys wait this long.
const DISCOVERY_TTL: Duration = Duration::from_secs(5);

type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

pub(crate) struct Provider {
    config: config::Oidc,
    issuer: IssuerUrl,
    /// Without a trailing slash.
    pub(crate) public_url: String,
    secret: Option<ClientSecret>,
    http: HttpClient,
    discovered: Mutex<Option<(Instant, Result<CoreProviderMetadata, String>)>>,
}

/// The secrets that tie the provider's response to the browser that started the login.
#[derive(Serialize, Deserialize)]
pub(crate) struct Challenge {
    pub(crate) state: String,
    nonce: Nonce,
    verifier: PkceCodeVerifier,
}

/// The library has types for the standard claims, but the configuration may name any.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct OtherClaims(Map<String, Value>);

impl AdditionalClaims for OtherClaims {}

struct HttpClient {
    client: reqwest::Client,
    insecure: bool,
}

impl Provider {
    /// Reads the files. `None` if no provider is configured.
    pub(crate) fn load(Config { oidc, http, insecure, .. }: &Config) -> anyhow::Result<Option<Self>> {
        let (Some(issuer), Some(public_url)) = (&oidc.issuer, &http.public_url) else { return Ok(None) };
        let secret = oidc.client_secret_file.as_ref().map(|file| {
            let context = || format!("failed to read oidc.client_secret_file {}", file.display());
            std::fs::read_to_string(file).with_context(context)
        });
        let issuer = IssuerUrl::new(issuer.clone()).context("invalid oidc.issuer")?;
        let builder = if issuer.url().scheme() == "https" {
            let ca = oidc.ca.clone().or_else(metaflow_tls::system_ca_bundle);
            let ca = ca.context("no CA bundle found: install ca-certificates, or set oidc.ca")?;
            metaflow_tls::Client::load(ClientFiles { ca, identity: None }, HTTP_1)?.http_builder()?
        } else {
            http::direct(http::builder())
        };
        let client = builder.redirect(Policy::none()).timeout(REQUEST_TIMEOUT).build()?;
        Ok(Some(Self {
            config: oidc.clone(),
            issuer,
            public_url: public_url.trim_end_matches('/').to_owned(),
            secret: secret.transpose()?.map(|text| ClientSecret::new(text.trim().to_owned())),
            http: HttpClient { client, insecure: *insecure },
            discovered: Mutex::default(),
        }))
    }

    /// Where to send the browser, and what it has to bring back.
    pub(crate) async fn start(&self) -> anyhow::Result<(String, Challenge)> {
        let client = self.client().await?;
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let (url, state, nonce) = client
            .authorize_url(
                CoreAuthenticationFlow::AuthorizationCode,
                CsrfToken::new_random,
                Nonce::new_random,
            )
            .add_scopes(self.config.scopes.iter().filter(|it| *it != "openid").cloned().map(Scope::new))
            .set_pkce_challenge(challenge)
            .url();
        Ok((url.into(), Challenge { state: state.into_secret(), nonce, verifier }))
    }

    /// Redeems the code, verifies the ID token, and reads the user from it.
    pub(crate) async fn finish(&self, code: String, challenge: Challenge) -> anyhow::Result<User> {
        let client = self.client().await?;
        let exchange =
            client.exchange_code(AuthorizationCode::new(code))?.set_pkce_verifier(challenge.verifier);
        let tokens = exchange.request_async(&self.http).await.context("failed to redeem the code")?;
        let id_token = tokens.id_token().context("the provider sent no ID token")?;
        let verified = id_token.claims(&client.id_token_verifier(), &challenge.nonce);
        let subject = verified.context("the ID token is invalid")?.subject().clone();
        let payload = URL_SAFE_NO_PAD.decode(id_token.to_string().split('.').nth(1).unwrap_or_default())?;
        let mut sources = vec![serde_json::from_slice(&payload)?];
        // The standard puts the claims of scopes into the UserInfo response, and some providers only there.
        if (user(&self.config, &sources).is_err() || claim(&sources, &self.config.groups_claim).is_none())
            && let Ok(request) = client.user_info(tokens.access_token().clone(), Some(subject))
        {
            let info: UserInfoClaims<OtherClaims, CoreGenderClaim> =
                request.request_async(&self.http).await.context("failed to fetch the user's claims")?;
            sources.push(serde_json::to_value(info)?);
        }
        user(&self.config, &sources)
    }

    async fn client(&self) -> anyhow::Result<Client> {
        let mut cached = self.discovered.lock().await;
        let metadata = match cached.clone().filter(|(at, _)| at.elapsed() < DISCOVERY_TTL) {
            Some((_, result)) => result,
            None => {
                let result = CoreProviderMetadata::discover_async(self.issuer.clone(), &self.http).await;
                let result = result.map_err(|error| format!("{:#}", anyhow::Error::from(error)));
                cached.insert((Instant::now(), result)).1.clone()
            }
        };
        let metadata = metadata.map_err(|error| anyhow!("failed to discover oidc.issuer: {error}"))?;
        let methods = metadata.token_endpoint_auth_methods_supported();
        let has_basic = methods.is_none_or(|all| all.contains(&CoreClientAuthMethod::ClientSecretBasic));
        let id = ClientId::new(self.config.client_id.clone());
        Ok(CoreClient::from_provider_metadata(metadata, id, self.secret.clone())
            .set_auth_type(if has_basic { AuthType::BasicAuth } else { AuthType::RequestBody })
            .set_redirect_uri(RedirectUrl::new(format!("{}{CALLBACK_PATH}", self.public_url))?))
    }
}

impl<'c> AsyncHttpClient<'c> for HttpClient {
    type Error = http::Error;
    type Future = BoxFuture<'c, Result<HttpResponse, http::Error>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let request = reqwest::Request::try_from(request)?;
            if !self.insecure && !config::is_protected(request.url()) {
                return Err(http::Error::Transport("the provider names an endpoint without TLS".to_owned()));
            }
            let mut received = self.client.execute(request).await?;
            let mut response = HttpResponse::new(http::read_body(&mut received, RESPONSE_BYTES_MAX).await?);
            (*response.status_mut(), *response.headers_mut()) =
                (received.status(), received.headers().clone());
            Ok(response)
        })
    }
}

fn user(
    config::Oidc { user_claim, groups_claim, .. }: &config::Oidc,
    sources: &[Value],
) -> anyhow::Result<User> {
    let name = claim(sources, user_claim).and_then(Value::as_str).filter(|name| User::is_name(name));
    let name = name.with_context(|| {
        format!("the provider sent no usable claim {user_claim:?}: check oidc.scopes and oidc.user_claim")
    })?;
    // At many providers, users can enter any address. Cognito sends Booleans as strings.
    let is_verified =
        |it: &Value| it["email"] == name && (it["email_verified"] == true || it["email_verified"] == "true");
    ensure!(
        user_claim != "email" || sources.iter().any(is_verified),
        "the provider has not verified {name}: if it never sends email_verified, set oidc.user_claim"
    );
    let groups = match claim(sources, groups_claim) {
        Some(Value::Array(groups)) => groups.as_slice(),
        one => one.map(std::slice::from_ref).unwrap_or_default(),
    };
    Ok(User {
        name: name.to_owned(),
        groups: groups.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
    })
}

/// A claim by its name, or by a path such as Keycloak's `realm_access.roles`.
fn claim<'a>(sources: &'a [Value], name: &str) -> Option<&'a Value> {
    sources
        .iter()
        .find_map(|claims| claims.get(name).or_else(|| name.split('.').try_fold(claims, Value::get)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn users_need_a_verified_name_and_groups_may_be_nested() {
        let check = |groups_claim: &str, claims: Value, expected: Option<&str>| {
            let config = config::Oidc { groups_claim: groups_claim.to_owned(), ..Default::default() };
            let found =
                user(&config, &[claims, json!({ "email": "ada@a.example", "email_verified": "true" })]);
            assert_eq!(found.ok().map(|user| user.groups.join(" ")).as_deref(), expected, "{groups_claim}");
        };
        check("realm.roles", json!({ "realm": { "roles": ["a", 7, "b"] } }), Some("a b"));
        check("https://a.example/group", json!({ "https://a.example/group": "a" }), Some("a"));
        check("groups", json!({}), Some(""));
        check("groups", json!({ "email": "bob@a.example", "email_verified": false }), None);
        check("groups", json!({ "email": "bob@a.example" }), None);
        check("groups", json!({ "email": "a\nb" }), None);
    }
}
