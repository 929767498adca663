//! Remembers for `doctor` whose requests were refused, and why. Principals would be too many for a metric
//! label.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use metaflow_quota::Principal;

use crate::clock;

/// Beyond this, the oldest is forgotten.
const OFFENSES_MAX: usize = 256;
const RECENT_SECONDS: u32 = 3_600;
const PRINCIPALS_NAMED_MAX: usize = 10;

type Offense = (Principal, String);

/// Each with the Unix time of its last occurrence. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Offenses(Arc<Mutex<BTreeMap<Offense, u32>>>);

impl Offenses {
    pub(crate) fn record(&self, principal: &Principal, reason: &str) {
        let mut offenses = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        offenses.insert((principal.clone(), reason.to_owned()), clock::seconds());
        if offenses.len() > OFFENSES_MAX
            && let Some(oldest) = offenses.iter().min_by_key(|(_, seconds)| **seconds).map(|it| it.0.clone())
        {
            offenses.remove(&oldest);
        }
    }

    /// The number of principals in the last hour, if any, and a list of them with their reasons.
    pub(crate) fn recent(&self) -> Option<(usize, String)> {
        self.within(RECENT_SECONDS)
    }

    /// Like [`Self::recent`], for these last seconds.
    pub(crate) fn within(&self, seconds: u32) -> Option<(usize, String)> {
        let (offenses, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), clock::seconds());
        let mut principals: BTreeMap<&Principal, Vec<&str>> = BTreeMap::new();
        for ((principal, reason), _) in offenses.iter().filter(|it| now.abs_diff(*it.1) < seconds) {
            principals.entry(principal).or_default().push(reason);
        }
        // Users and tokens sort after addresses, of which anyone can have many.
        let named = principals.iter().rev().take(PRINCIPALS_NAMED_MAX);
        let named: Vec<_> = named.map(|(who, reasons)| format!("{who} ({})", reasons.join(", "))).collect();
        (!named.is_empty()).then(|| (principals.len(), named.join("; ")))
    }
}
