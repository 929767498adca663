//! The data model of groups and agent assignments in the replicated settings.

use std::collections::BTreeMap;

use metaflow_api::groups::ROOT;
use metaflow_api::groups::{MatchRules, Rollout, Share, Version};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::metadata::placement::string_hash;

/// Key prefixes of the replicated settings.
pub(super) const GROUP_KEY: &str = "group/";
pub(super) const AGENT_KEY: &str = "agent/";

/// Maximum versions kept per group.
pub(super) const VERSIONS_MAX: usize = 10;

/// A stored group. Unknown fields from a newer release are ignored rather than rejected.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    /// Empty means the root.
    pub parent: String,
    pub matches: MatchRules,
    /// Oldest first.
    pub versions: Vec<Version>,
    /// Number of the current version; 0 if none.
    pub current: u64,
    pub rollout: Option<Rollout>,
    /// The kill switch.
    pub is_off: bool,
}

impl Group {
    pub fn version(&self, number: u64) -> Option<&Version> {
        self.versions.iter().find(|version| version.number == number)
    }

    pub fn parent(&self) -> &str {
        if self.parent.is_empty() { ROOT } else { &self.parent }
    }
}

/// Whether an agent is in a share of its group. Selection is deterministic, and a larger share includes every
/// smaller one.
pub(super) fn is_in_share(share: Share, group: &str, machine_id: &str) -> bool {
    string_hash(string_hash(0, group), machine_id) % u64::from(Share::ALL.0) < u64::from(share.0)
}

/// An operator's overrides for one agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assignment {
    pub group: Option<String>,
    pub is_off: bool,
}

impl Assignment {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The agent properties that group rules match on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentIdentity {
    pub machine_id: String,
    pub hostname: String,
    pub region: String,
    pub zone: String,
    pub labels: BTreeMap<String, String>,
}

impl AgentIdentity {
    pub(super) fn matches(&self, rules: &MatchRules) -> bool {
        let MatchRules { hostname, region, zone, labels } = rules;
        let one_of = |wanted: &[String], is: &str| wanted.is_empty() || wanted.iter().any(|one| one == is);
        !rules.is_empty()
            && (hostname.is_empty() || hostname.iter().any(|glob| glob_matches(&self.hostname, glob)))
            && one_of(region, &self.region)
            && one_of(zone, &self.zone)
            && labels.iter().all(|(name, value)| self.labels.get(name) == Some(value))
    }
}

impl From<&metaflow_wire::Hello> for AgentIdentity {
    fn from(hello: &metaflow_wire::Hello) -> Self {
        Self {
            machine_id: hello.machine_id.clone(),
            hostname: hello.hostname.clone(),
            region: hello.region.clone(),
            zone: hello.zone.clone(),
            labels: hello.labels.clone().into_iter().collect(),
        }
    }
}

pub(super) fn read<T: DeserializeOwned>(key: &str, body: &str) -> Option<T> {
    let read = serde_json::from_str(body);
    if let Err(error) = &read {
        tracing::warn!(key, %error, "failed to parse a replicated setting");
    }
    read.ok()
}

/// Glob matching: `*` matches any string and `?` one character. Linear in practice, O(n * m) at worst.
fn glob_matches(text: &str, pattern: &str) -> bool {
    let (text, pattern): (Vec<char>, Vec<char>) = (text.chars().collect(), pattern.chars().collect());
    let (mut at, mut of, mut star) = (0, 0, None);
    while at < text.len() {
        if pattern.get(of) == Some(&'*') {
            star = Some((of, at));
            of += 1;
        } else if pattern.get(of).is_some_and(|wanted| *wanted == '?' || *wanted == text[at]) {
            (at, of) = (at + 1, of + 1);
        } else if let Some((star_of, taken)) = star {
            star = Some((star_of, taken + 1));
            (at, of) = (taken + 1, star_of + 1);
        } else {
            return false;
        }
    }
    pattern[of..].iter().all(|left| *left == '*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_shells_do() {
        let check = |pattern: &str, text: &str, expected| {
            assert_eq!(glob_matches(text, pattern), expected, "{pattern} {text}");
        };
        check("web-*", "web-1", true);
        check("web-*", "web-", true);
        check("web-*", "aweb-1", false);
        check("*.eu.*", "a.b.eu.c", true);
        check("w?b", "wéb", true);
        check("w?b", "wb", false);
        check("*a*b*c", "xxaxxbxxbxxc", true);
        check("*a*b*c", "xxaxxcxxb", false);
        check("", "", true);
        check("", "a", false);
        check(&"*a".repeat(50), &"a".repeat(5_000), true);
    }

    #[test]
    fn shares_parse_and_display_as_percentages() {
        for (text, share) in [("10%", 1_000), ("0.5 %", 50), ("100", 10_000), ("0.01%", 1)] {
            assert_eq!(text.parse(), Ok(Share(share)), "{text}");
        }
        assert_eq!((Share(1_000).to_string(), Share(50).to_string()), ("10%".to_owned(), "0.5%".to_owned()));
        for text in ["", "0%", "101%", "-1%", "ten", "NaN"] {
            assert!(text.parse::<Share>().is_err(), "{text}");
        }
    }

    #[test]
    fn shares_are_nested_and_proportional() {
        let agents: Vec<String> = (0..10_000).map(|at| format!("machine-{at}")).collect();
        let of = |share: Share| agents.iter().filter(|agent| is_in_share(share, "web", agent)).count();
        assert!((900..1_100).contains(&of(Share(1_000))), "{}", of(Share(1_000)));
        assert_eq!(of(Share::ALL), agents.len());
        assert!(
            agents.iter().all(
                |agent| !is_in_share(Share(100), "web", agent) || is_in_share(Share(1_000), "web", agent)
            )
        );
        let others = |agent: &&String| {
            is_in_share(Share(1_000), "web", agent) != is_in_share(Share(1_000), "db", agent)
        };
        assert!(agents.iter().filter(others).count() > 1_000, "each group picks different agents");
    }
}
