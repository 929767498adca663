//! The data model of groups and agent assignments in the replicated settings.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::metadata::placement::string_hash;

/// The root group. It always exists and contains the agents that no other group matches.
pub const ROOT: &str = "default";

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

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Version {
    pub number: u64,
    /// The TOML as submitted.
    pub settings: String,
    /// Unix time in seconds.
    pub at: u32,
    pub note: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollout {
    pub version: u64,
    pub share: Share,
    pub at: u32,
    /// Why the rollout was stopped, if it was. Its agents are back on the current version.
    pub stopped: Option<String>,
}

/// A share of agents, in hundredths of a percent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Share(pub u16);

impl Share {
    pub const ALL: Self = Self(10_000);

    /// Whether an agent is in this share of the group. Selection is deterministic, and a larger share
    /// includes every smaller one.
    pub fn includes(self, group: &str, machine_id: &str) -> bool {
        let place = string_hash(string_hash(0, group), machine_id) % u64::from(Self::ALL.0);
        place < u64::from(self.0)
    }
}

impl std::str::FromStr for Share {
    type Err = String;

    /// Parses a percentage such as `10%` or `0.5%`.
    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            || format!("{text:?} is not a valid share of agents: expected a percentage such as 10% or 0.5%");
        let percent: f64 = text.trim().trim_end_matches('%').trim().parse().map_err(|_| wrong())?;
        let is_share = (0.01..=100.0).contains(&percent);
        if is_share { Ok(Self((percent * 100.0).round() as u16)) } else { Err(wrong()) }
    }
}

impl std::fmt::Display for Share {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}%", f64::from(self.0) / 100.0)
    }
}

/// A group's matching rules. An agent must match one entry of every rule. A group without rules only has
/// assigned agents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MatchRules {
    /// Glob patterns: `*` matches any string and `?` any character.
    pub hostname: Vec<String>,
    pub region: Vec<String>,
    pub zone: Vec<String>,
    /// All labels must match.
    pub labels: BTreeMap<String, String>,
}

impl MatchRules {
    pub fn is_empty(&self) -> bool {
        let Self { hostname, region, zone, labels } = self;
        hostname.is_empty() && region.is_empty() && zone.is_empty() && labels.is_empty()
    }

    pub fn matches(&self, who: &AgentIdentity) -> bool {
        let Self { hostname, region, zone, labels } = self;
        let one_of = |wanted: &[String], is: &str| wanted.is_empty() || wanted.iter().any(|one| one == is);
        !self.is_empty()
            && (hostname.is_empty() || hostname.iter().any(|glob| glob_matches(&who.hostname, glob)))
            && one_of(region, &who.region)
            && one_of(zone, &who.zone)
            && labels.iter().all(|(name, value)| who.labels.get(name) == Some(value))
    }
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
        let of = |share: Share| agents.iter().filter(|agent| share.includes("web", agent)).count();
        assert!((900..1_100).contains(&of(Share(1_000))), "{}", of(Share(1_000)));
        assert_eq!(of(Share::ALL), agents.len());
        assert!(
            agents
                .iter()
                .all(|agent| !Share(100).includes("web", agent) || Share(1_000).includes("web", agent))
        );
        let others =
            |agent: &&String| Share(1_000).includes("web", agent) != Share(1_000).includes("db", agent);
        assert!(agents.iter().filter(others).count() > 1_000, "each group picks different agents");
    }
}
