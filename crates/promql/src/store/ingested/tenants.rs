//! Hides the label in which a series has its tenant, so that queries mean what they do in Mimir.

use std::collections::{HashMap, HashSet};

use metaflow_query::language::Labels;

use super::series::Found;
use crate::{
    Series,
    source::{SENDER, TENANT},
};

/// The labels that the series of several tenants share. Those need their tenant to stay distinct.
pub(super) struct Namesakes(HashSet<Labels>);

impl Namesakes {
    /// `None` if no series has a tenant.
    pub(super) fn among(all: &[Found]) -> Option<Self> {
        all.iter().find(|series| !series.labels.get(TENANT).is_empty())?;
        let (mut tenants, mut shared) = (HashMap::new(), HashSet::new());
        if all.windows(2).any(|pair| pair[0].labels.get(TENANT) != pair[1].labels.get(TENANT)) {
            for Found { labels, .. } in all {
                let tenant = labels.get(TENANT);
                if *tenants.entry(without_tenant(labels)).or_insert(tenant) != tenant {
                    shared.insert(without_tenant(labels));
                }
            }
        }
        Some(Self(shared))
    }

    pub(super) fn hide_tenant(&self, series: &mut Series) {
        series.has_namesake = !self.0.is_empty() && self.0.contains(&without_tenant(&series.labels));
        if !series.has_namesake {
            series.labels.set(TENANT, "");
        }
    }
}

/// The label of a sender is added later than these are compared.
fn without_tenant(labels: &Labels) -> Labels {
    labels.filtered(|name| name != TENANT && name != SENDER)
}
