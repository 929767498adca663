//! Logging in and out. A session is a cookie that every node of the cluster accepts.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::admin::Scope;
use crate::names::named_enum;

/// Who the client is, and how it can log in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SessionStatus {
    /// `token:NAME` or `user:NAME`. Missing without a login.
    pub who: Option<String>,
    /// Missing if the client has to log in. On a node without tokens, everybody is an administrator.
    pub role: Option<Role>,
    /// When the session cookie expires, in Unix seconds. Missing without one.
    pub expires: Option<u32>,
    /// Where a browser logs in through OpenID Connect. The parameter `next` is the page to return to.
    pub oidc_url: Option<String>,
}

#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// A token that may read, or the code of a login link.
    pub token: String,
}

#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct LoginLink {
    /// To be appended to the UI's URL. It works for ten minutes.
    pub path: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeSessions {
    /// `user:NAME` or `token:NAME`.
    pub who: String,
}

named_enum! {
    /// What a person may do. Each role includes those before it.
    Role {
        Viewer = "viewer",
        Editor = "editor",
        Admin = "admin",
    }
}

impl Role {
    pub fn scope(self) -> Scope {
        match self {
            Self::Viewer => Scope::Read,
            Self::Editor => Scope::Edit,
            Self::Admin => Scope::Admin,
        }
    }
}
