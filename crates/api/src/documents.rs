//! Dashboards and saved views: versioned documents that every node holds.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::agents::MissingNode;

/// One saved state of a document.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Revision {
    /// Identifies it among the document's revisions.
    pub version: String,
    /// Unix seconds.
    pub saved_at: u32,
    pub saved_by: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DashboardSummary {
    pub uid: String,
    pub title: String,
    /// The latest first. There are several if nodes accepted edits without knowing of each other's.
    pub current: Vec<Revision>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Dashboard {
    #[serde(flatten)]
    pub summary: DashboardSummary,
    /// The revision that `json` is from.
    pub version: String,
    /// Grafana's JSON model, as text.
    pub json: String,
    /// What it has that the UI does not draw or apply.
    pub ignored: Vec<String>,
    /// The replaced revisions that are still kept, the latest first.
    pub history: Vec<Revision>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, utoipa::IntoParams)]
#[serde(default)]
pub struct DashboardParams {
    /// Default: the latest.
    pub version: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum DashboardChange {
    Save {
        /// Grafana's JSON model, as text. Without a `uid`, it gets one from its title.
        json: String,
        /// All current versions, which this one replaces. Empty for a new dashboard.
        #[serde(default)]
        replaces: Vec<String>,
        /// Only validate it, whatever its current versions are.
        #[serde(default)]
        dry_run: bool,
    },
    Delete {
        uid: String,
        /// All current versions.
        replaces: Vec<String>,
    },
}

/// A page of the UI with its parameters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SavedView {
    pub name: String,
    /// The first segment of the page's path, such as `logs`. With the name, it identifies the view.
    pub page: String,
    /// The URL's query string, without `?`.
    pub query: String,
    /// A view is listed once for each revision that nodes accepted without knowing of the others.
    #[serde(flatten)]
    pub revision: Revision,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ViewChange {
    Save {
        name: String,
        page: String,
        query: String,
        /// All current versions, which this one replaces. Empty for a new view.
        #[serde(default)]
        replaces: Vec<String>,
    },
    Delete {
        name: String,
        page: String,
        /// All current versions.
        replaces: Vec<String>,
    },
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DocumentChanged {
    /// A dashboard's `uid`, or a view's `PAGE/NAME`.
    pub id: String,
    /// The new version. After a dry run, it is empty.
    pub version: String,
    /// The other current revisions: after a dry run all, and otherwise those saved at the same time.
    pub others: Vec<Revision>,
    /// The document already had this content, so it keeps its version.
    pub is_unchanged: bool,
    /// What a dashboard has that the UI does not draw or apply.
    pub ignored: Vec<String>,
    /// Nodes that will receive the change later.
    pub missing: Vec<MissingNode>,
}
