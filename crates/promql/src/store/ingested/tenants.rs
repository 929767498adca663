//! Hides the label in which a series has its tenant, so that queries mean what they do in Mimir.

use std::collections::{HashMap, HashSet};

use metaflow_query::language::{Error, Labels};

use super::{senders::HELD_BYTES_MAX, series::find};
use crate::{
    Fetch, Needed, Series,
    source::{SENDER, TENANT},
    store::{Search, Store, Wanted},
};

/// The labels that the series of several tenants share. Those need their tenant to stay distinct.
pub(crate) struct Namesakes(HashSet<Labels>);

impl Namesakes {
    /// `None` if no series has a tenant.
    pub(super) fn among<'a>(all: impl Iterator<Item = &'a Labels> + Clone) -> Option<Self> {
        let first = all.clone().map(|labels| labels.get(TENANT)).find(|tenant| !tenant.is_empty())?;
        let (mut tenants, mut shared) = (HashMap::new(), HashSet::new());
        if all.clone().any(|labels| labels.get(TENANT) != first) {
            for labels in all {
                let tenant = labels.get(TENANT);
                if *tenants.entry(without_tenant(labels)).or_insert(tenant) != tenant {
                    shared.insert(without_tenant(labels));
                }
            }
        }
        Some(Self(shared))
    }

    /// Those among the stored series of a fetch and the ones that rules have just recorded. `None` if the
    /// latter have no tenant to hide.
    pub(crate) fn with_recorded(
        store: Store<'_>,
        fetch: &Fetch<'_>,
        recorded: &[&Labels],
    ) -> Result<Option<Self>, Error> {
        let Fetch { matchers, start_ms, end_ms, named_labels, .. } = *fetch;
        if named_labels.contains(TENANT) || recorded.iter().all(|labels| labels.get(TENANT).is_empty()) {
            return Ok(None);
        }
        let search = Search { matchers, start_ms, end_ms, named_labels, wanted: Wanted::Series };
        let (mut stored, mut bytes) = (Vec::<Labels>::new(), 0);
        find(store, &search, Needed::All, &mut |page| {
            bytes += page.iter().map(|it| size_of::<Labels>() + it.labels.bytes()).sum::<usize>();
            if bytes > HELD_BYTES_MAX {
                let limit = HELD_BYTES_MAX >> 20;
                return Err(Error::TooLarge(format!("the labels of a selector exceed {limit} MiB")));
            }
            stored.extend(page.into_iter().map(|it| it.labels));
            Ok(())
        })?;
        Ok(Self::among(stored.iter().chain(recorded.iter().copied())))
    }

    pub(crate) fn hide_tenant(&self, series: &mut Series) {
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
