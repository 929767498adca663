//! Tests of group changes and the resulting agent configuration.

use super::*;
use crate::local_state::Disk;
use crate::metadata::dictionary::NodeId;
use crate::metadata::records::{Reach, Record, Records};

struct Fixture {
    registry: Registry,
    records: Records,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self::on(1)
    }

    fn on(node_id: u16) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path()).unwrap();
        let records = Records::open(disk, NodeId::new(node_id).unwrap(), || 0).unwrap();
        Self { registry: Registry::new(records.clone()), records, _dir: dir }
    }

    fn settings(&self) -> Vec<Record> {
        self.records.read_page(Reach::Cluster, Reach::Cluster.partitions()).unwrap().1
    }

    fn change(&self, change: &Change) -> Plan {
        self.registry.change(change, 1).unwrap().0
    }

    fn refused(&self, change: &Change) -> String {
        self.registry.change(change, 1).unwrap_err().to_string()
    }

    fn group(&self, name: &str, parent: &str, matches: MatchRules) {
        self.change(&Change::Group { name: name.to_owned(), parent: parent.to_owned(), matches });
    }

    fn set(&self, group: &str, settings: &str, share: Option<Share>) -> Plan {
        self.change(&set(group, settings, share))
    }

    fn wanted(&self, who: &AgentIdentity) -> DesiredConfig {
        self.registry.groups().desired_config(who)
    }
}

fn set(group: &str, settings: &str, share: Option<Share>) -> Change {
    Change::Set { group: group.to_owned(), settings: settings.to_owned(), share, note: String::new() }
}

fn hosts(globs: &[&str]) -> MatchRules {
    MatchRules { hostname: globs.iter().map(|glob| (*glob).to_owned()).collect(), ..MatchRules::default() }
}

fn who(host: &str) -> AgentIdentity {
    AgentIdentity { machine_id: format!("id-{host}"), hostname: host.to_owned(), ..AgentIdentity::default() }
}

#[test]
fn group_is_chosen_by_assignment_then_deepest_rule_then_root() {
    let rig = Fixture::new();
    rig.group("web", "", hosts(&["web-*"]));
    rig.group("web-eu", "web", MatchRules { region: vec!["eu".to_owned()], ..hosts(&["web-*"]) });
    rig.group(
        "team",
        "",
        MatchRules { labels: [("team".to_owned(), "shop".to_owned())].into(), ..MatchRules::default() },
    );
    let check = |who: &AgentIdentity, group: &str| assert_eq!(&*rig.wanted(who).group, group, "{who:?}");
    check(&who("db-1"), "default");
    check(&who("web-1"), "web");
    check(&AgentIdentity { region: "eu".to_owned(), ..who("web-1") }, "web-eu");
    check(&AgentIdentity { labels: [("team".to_owned(), "shop".to_owned())].into(), ..who("db-1") }, "team");
    rig.change(&Change::Assign { agents: vec!["id-db-1".to_owned()], group: Some("web".to_owned()) });
    check(&who("db-1"), "web");
    rig.change(&Change::Assign { agents: vec!["id-db-1".to_owned()], group: None });
    check(&who("db-1"), "default");
}

#[test]
fn children_inherit_and_override_and_equal_configs_share_a_version() {
    let rig = Fixture::new();
    rig.group("web", "", hosts(&["web-*"]));
    assert_eq!(rig.wanted(&who("web-1")).config.version, 0, "nothing is set");
    rig.set("default", "[limits]\ncpu_percent_max = 50\nmemory_max = \"128 MiB\"", None);
    rig.set("web", "[limits]\ncpu_percent_max = 20", None);
    let (web, other) = (rig.wanted(&who("web-1")), rig.wanted(&who("db-1")));
    assert_eq!((web.version.as_str(), other.version.as_str()), ("web@1", "default@1"));
    assert!(web.config.toml.contains("cpu_percent_max = 20") && web.config.toml.contains("128 MiB"));
    assert!(other.config.toml.contains("cpu_percent_max = 50"));
    assert_ne!(web.config.version, other.config.version);
    assert!(web.config.version < 1 << 48, "short in a heartbeat");
    // Equivalent settings yield the same configuration, so nothing is sent to agents.
    rig.set("web", "# why\n[limits]\ncpu_percent_max   =   20", None);
    let again = rig.wanted(&who("web-1"));
    assert_eq!((again.config.version, again.version.as_str()), (web.config.version, "web@2"));
}

#[test]
fn rollout_can_be_promoted_rolled_back_and_stopped() {
    let rig = Fixture::new();
    let agents: Vec<AgentIdentity> = (0..200).map(|at| who(&format!("h{at}"))).collect();
    let with = |text: &str| agents.iter().filter(|who| rig.wanted(who).config.toml.contains(text)).count();
    rig.set("default", "[limits]\ncpu_percent_max = 50", None);
    let plan = rig.set("default", "[limits]\ncpu_percent_max = 20", Some(Share(1_000)));
    assert_eq!(
        plan.summary,
        ["default@2 for 10%", "- limits.cpu_percent_max = 50", "+ limits.cpu_percent_max = 20"]
    );
    let first = with("max = 20");
    assert!((5..40).contains(&first) && with("max = 50") == 200 - first, "{first}");
    let trials = agents.iter().filter(|who| rig.wanted(who).rollouts == [("default".into(), 2)]).count();
    assert_eq!(trials, first);
    rig.change(&Change::Promote { group: "default".to_owned(), share: Some(Share(5_000)) });
    assert!(with("max = 20") > first);
    rig.change(&Change::Promote { group: "default".to_owned(), share: None });
    assert_eq!(with("max = 20"), 200);
    rig.change(&Change::Rollback { group: "default".to_owned(), to: None });
    assert_eq!(with("max = 50"), 200);
    assert!(rig.refused(&Change::Rollback { group: "default".to_owned(), to: None }).contains("before 1"));

    // Once stopped, the rollout's agents revert and it cannot be promoted.
    rig.set("default", "[limits]\ncpu_percent_max = 10", Some(Share(5_000)));
    assert!(with("max = 10") > 0);
    let stop =
        |version| Change::Stop { group: "default".to_owned(), version, reason: "they shed".to_owned() };
    rig.change(&stop(3));
    assert_eq!(with("max = 50"), 200);
    let promote = Change::Promote { group: "default".to_owned(), share: None };
    let refusal = rig.registry.change(&promote, 1).unwrap_err();
    assert!(matches!(&refusal, GroupError::Unsafe(text) if text.contains("they shed")), "{refusal}");
    assert!(rig.refused(&stop(2)).contains("no longer being rolled out"));
}

#[test]
fn agent_stays_disabled_until_every_kill_switch_is_cleared() {
    let rig = Fixture::new();
    rig.group("web", "", hosts(&["web-*"]));
    rig.set("web", "enabled = true", None);
    let switch = |on, scope| rig.change(&Change::Switch { on, scope });
    let is_off = |host: &str| {
        let wanted = rig.wanted(&who(host));
        assert_eq!(wanted.is_off, wanted.config.toml.contains("enabled = false"));
        wanted.is_off
    };
    switch(false, Scope::Agent("id-web-1".to_owned()));
    assert!(is_off("web-1") && !is_off("web-2"));
    switch(false, Scope::Group("web".to_owned()));
    assert!(is_off("web-2") && !is_off("db-1"));
    switch(false, Scope::All);
    assert!(is_off("db-1"));
    let plan = switch(true, Scope::Group("web".to_owned()));
    assert!(plan.summary[1].contains("stay off as long as the group default"), "{plan:?}");
    let plan = switch(true, Scope::All);
    assert!(plan.summary[1].contains("disabled by --agent stay off (1 in all)"), "{plan:?}");
    assert!(is_off("web-1") && !is_off("web-2"));
    switch(true, Scope::Agent("id-web-1".to_owned()));
    assert!(!is_off("web-1"));
    assert!(rig.registry.groups().assigned("id-web-1").is_none(), "nothing is left of it");
}

#[test]
fn invalid_changes_are_rejected_without_effect() {
    let rig = Fixture::new();
    rig.group("a", "", MatchRules::default());
    rig.group("b", "a", MatchRules::default());
    rig.set("a", "[capture]\nsnaplen = \"1 KiB\"", None);
    let before = rig.settings();
    let group = |name: &str, parent: &str| Change::Group {
        name: name.to_owned(),
        parent: parent.to_owned(),
        matches: MatchRules::default(),
    };
    for (change, parts) in [
        (group("a", "b"), &["b is a descendant of a"][..]),
        (group("a/b", ""), &["not a valid group name"]),
        (group("c", "gone"), &["no group \"gone\"", "default"]),
        (Change::DeleteGroup { name: "a".to_owned() }, &["child groups (b)"]),
        (Change::DeleteGroup { name: ROOT.to_owned() }, &["cannot be deleted"]),
        (set("gone", "", None), &["no group"]),
        (set("a", "[limits]\ncpu = 1", None), &["limits.cpu", "cpu_percent_max"]),
        (set("a", "servers = []", None), &["servers", "locally on each host"]),
        (Change::Promote { group: "a".to_owned(), share: None }, &["no rollout"]),
        (Change::Rollback { group: "a".to_owned(), to: Some(9) }, &["no version 9", "[1]"]),
        (Change::Assign { agents: vec!["x".to_owned()], group: Some("gone".to_owned()) }, &["no group"]),
        (Change::Switch { on: false, scope: Scope::Group("gone".to_owned()) }, &["no group"]),
    ] {
        let reported = rig.refused(&change);
        assert!(parts.iter().all(|part| reported.contains(part)), "{change:?}: {reported}");
    }
    assert_eq!(rig.settings(), before);
    let (plan, after) = rig.registry.preview(&set("b", "enabled = false", None), 1).unwrap();
    assert_eq!(plan.summary[1], "+ enabled = false");
    assert!(after.settings("b").to_toml().contains("enabled"));
    assert_eq!(rig.settings(), before, "a preview changes nothing");
}

#[test]
fn group_keeps_recent_and_current_versions() {
    let rig = Fixture::new();
    rig.set("default", "[limits]\ncpu_percent_max = 1", None);
    for percent in 2..30 {
        rig.set("default", &format!("[limits]\ncpu_percent_max = {percent}"), Some(Share(1)));
    }
    let group = Arc::clone(rig.registry.groups().group(ROOT).unwrap());
    let numbers: Vec<u64> = group.versions.iter().map(|version| version.number).collect();
    assert_eq!((numbers.len(), numbers[0], numbers[9], group.current), (10, 1, 29, 1));
}

#[test]
fn concurrent_changes_converge_and_cycles_attach_to_root() {
    let (one, other) = (Fixture::new(), Fixture::new());
    one.group("a", "", hosts(&["a-*"]));
    one.group("b", "", hosts(&["b-*"]));
    let report = |from: &Fixture, to: &Fixture| to.records.merge(from.settings()).unwrap();
    report(&one, &other);
    let follower = other.registry.subscribe();
    one.group("a", "b", hosts(&["a-*"]));
    other.group("b", "a", hosts(&["b-*"]));
    other.set("b", "enabled = false", None);
    report(&one, &other);
    report(&other, &one);
    assert!(follower.has_changed().unwrap());
    for rig in [&one, &other] {
        assert!(rig.wanted(&who("b-1")).config.toml.contains("enabled"));
        assert!(rig.registry.groups().path("a").starts_with(&[ROOT]));
    }
    assert_eq!(one.settings(), other.settings());
    assert_eq!(one.wanted(&who("a-1")), other.wanted(&who("a-1")));
}

#[test]
fn plugins_are_inherited_replaced_and_deleted_with_their_group() {
    use base64::Engine as _;
    let rig = Fixture::new();
    rig.group("web", ROOT, hosts(&["web-*"]));
    let old = include_bytes!("../../../../plugins/modules/tars.wasm").to_vec();
    // An empty custom section changes only the checksum.
    let new = [&old[..], &[0, 1, 0]].concat();
    let add = |group: &str, module: &[u8]| Change::AddPlugin {
        group: group.to_owned(),
        module: base64::engine::general_purpose::STANDARD.encode(module),
    };
    let runs = |host, module| {
        rig.wanted(&who(host))
            .config
            .toml
            .contains(&format!("Tars@{}", metaflow_plugin_host::checksum(module)))
    };
    rig.change(&add(ROOT, &old));
    assert!(runs("web-1", &old) && runs("db-1", &old));
    rig.change(&add("web", &new));
    assert!(runs("web-1", &new) && !runs("web-1", &old) && runs("db-1", &old));

    assert!(rig.refused(&add("gone", &old)).contains("no group"));
    assert!(rig.refused(&add(ROOT, &old[..100])).contains("not a valid WebAssembly module"));
    assert!(rig.refused(&set(ROOT, "plugins.modules = []", None)).contains("ctl plugin add"));

    rig.change(&Change::DeleteGroup { name: "web".to_owned() });
    let remove = Change::RemovePlugin { group: ROOT.to_owned(), name: "Tars".to_owned() };
    rig.change(&remove);
    assert!(rig.refused(&remove).ends_with("existing plugins: none"));
    assert_eq!(rig.wanted(&who("web-1")).config.version, 0);
}

#[test]
fn stored_settings_that_this_release_rejects_never_turn_redaction_off() {
    let stored = |settings: &str| {
        let version = Version { number: 1, settings: settings.to_owned(), ..Version::default() };
        let group = Group { versions: vec![version], current: 1, ..Group::default() };
        let groups =
            Groups::new(&[("group/default".to_owned(), serde_json::to_string(&group).unwrap())].into());
        (groups.desired_config(&who("web-1")), groups.invalid_settings("default").unwrap_or_default())
    };
    let (desired, problem) = stored("redaction.patterns = ['secret']\nlimits.newer = 1");
    assert!(!desired.is_off && desired.config.toml.contains("secret"), "{desired:?}");
    assert!(problem.contains("limits.newer"), "{problem}");
    for settings in ["redaction.newer = ['secret']", "redaction.patterns = ['(']", "[redaction"] {
        let (desired, problem) = stored(settings);
        assert!(desired.is_off && problem.contains("the agents are off"), "{settings}: {problem}");
    }
    assert_eq!(stored("redaction.patterns = ['secret']").1, "");
}

#[test]
fn a_change_that_another_node_overwrites_is_shown_and_named_by_the_next_one() {
    let (one, two) = (Fixture::new(), Fixture::on(2));
    one.set("default", "redaction.patterns = ['secret']", None);
    two.set("default", "limits.cpu_percent_max = 20", None);
    one.records.merge(two.settings()).unwrap();
    let [problem] = &one.registry.problems("default")[..] else { panic!("one change was lost") };
    assert!(problem.contains("node 1") && problem.contains("+ redaction.patterns"), "{problem}");
    assert!(one.set("default", "", None).summary.contains(problem));
    assert!(one.registry.problems("default").is_empty());
}
