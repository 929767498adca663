//! `metaflow ctl alert`: shows alerts, and manages rules, silences and receivers.

use std::{
    io::Read as _,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Subcommand, ValueEnum};
use metaflow_alerts::{ALERT_NAME, rules::NAME_BYTES_MAX, timestamp};
use metaflow_api::alerts::{
    AlertState, Alerting, AlertsRequest, Change, ChangeResponse, Receiver, ReceiverKind,
};
use metaflow_api::{endpoints as v1, incidents::AlertEvent};

use crate::{
    Client, Failure,
    arguments::{DryRun, View},
    client::warn,
    explore::incidents::HistoryFilter,
    output::{Column, Format, Object, column, list, object, objects},
    print,
};

const ALERT_COLUMNS: [Column; 7] = [
    column("STATE", "state"),
    column("RULE", "rule"),
    column("LABELS", "label_text").whole(),
    column("SINCE", "since"),
    column("SILENCE", "silenced_by"),
    column("VALUE", "value").wide(),
    column("SUMMARY", "summary").whole(),
];
const HISTORY_COLUMNS: [Column; 5] = [
    column("TIME", "at"),
    column("STATE", "state"),
    column("RULE", "rule"),
    column("LABELS", "label_text").whole(),
    column("SUMMARY", "summary").whole(),
];
const RULE_COLUMNS: [Column; 12] = [
    column("FILE", "file").wide(),
    column("GROUP", "group"),
    column("RULE", "name"),
    column("KIND", "kind"),
    column("HEALTH", "health"),
    column("FIRING", "firing"),
    column("PENDING", "pending"),
    column("RESULTS", "results").wide(),
    column("NODE", "node"),
    column("FOR", "for_seconds").seconds().wide(),
    column("DURATION", "evaluation_ms").milliseconds().wide(),
    column("PROBLEM", "problem").whole(),
];
const SILENCE_COLUMNS: [Column; 4] = [
    column("ID", "id"),
    column("MATCHERS", "matchers").whole(),
    column("UNTIL", "until"),
    column("COMMENT", "comment"),
];
const RECEIVER_COLUMNS: [Column; 5] = [
    column("NAME", "name"),
    column("KIND", "kind"),
    column("MATCHERS", "matchers").whole(),
    column("LAST ATTEMPT", "last_attempt"),
    column("ERROR", "error").whole(),
];

#[derive(Debug, Subcommand)]
pub enum AlertCommand {
    /// List the firing, pending and recently resolved alerts.
    List(View),
    /// List when alerts fired and resolved, in the last day or another time range.
    History {
        #[command(flatten)]
        filter: HistoryFilter,
        #[command(flatten)]
        view: View,
    },
    /// Manage alerting and recording rules.
    #[command(subcommand)]
    Rule(RuleCommand),
    /// Hold back the notifications of some alerts for a time.
    #[command(subcommand)]
    Silence(SilenceCommand),
    /// Manage where notifications go.
    #[command(subcommand)]
    Receiver(ReceiverCommand),
}

#[derive(Debug, Subcommand)]
pub enum RuleCommand {
    /// List the rules, their health and the nodes that evaluate them.
    List(View),
    /// Load rule files, each of which replaces its earlier version.
    Apply {
        /// Files in Prometheus' or Loki's format or with PrometheusRule objects, or - for standard input.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// The name under which the file is kept, instead of its absolute path.
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// Remove a group of rules, or all of a file. Their alerts are resolved.
    Remove {
        /// Rule group name.
        #[arg(required_unless_present = "file")]
        group: Option<String>,
        /// The file's name, as `rule list -o wide` shows it.
        #[arg(long)]
        file: Option<String>,
    },
    /// Switch a built-in rule off.
    Disable {
        /// Rule name.
        name: String,
    },
    /// Switch a built-in rule on again.
    Enable {
        /// Rule name.
        name: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum SilenceCommand {
    /// List the silences that have not ended.
    List(View),
    /// Add a silence that starts now.
    Add {
        /// A PromQL selector, e.g. 'alertname="Incident", service=~"test-.*"'.
        matchers: String,
        /// How long it lasts.
        #[arg(long = "for", default_value = "2h", value_parser = crate::parse_duration)]
        duration: Duration,
        /// Why the alerts are silenced.
        #[arg(long)]
        comment: Option<String>,
    },
    /// End a silence.
    Remove {
        /// Silence ID.
        id: u16,
    },
}

#[derive(Debug, Subcommand)]
pub enum ReceiverCommand {
    /// List the receivers and their last errors. Their URLs are never shown.
    List(View),
    /// Create or replace a receiver.
    Set {
        /// Receiver name.
        name: String,
        /// Its URL, or - to read it from standard input, which keeps it out of the shell's history.
        #[arg(value_name = "URL")]
        destination: String,
        /// The API that the receiver implements.
        #[arg(long, value_enum, default_value = "webhook")]
        kind: Kind,
        /// Only the alerts that this PromQL selector matches, e.g. 'severity="critical"'.
        #[arg(long = "match")]
        matchers: Option<String>,
        /// Allow http:// to another machine.
        #[arg(long)]
        plaintext: bool,
    },
    /// Send a test notification.
    Test {
        /// Receiver name.
        name: String,
    },
    /// Remove a receiver.
    Remove {
        /// Receiver name.
        name: String,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Kind {
    /// Slack, Mattermost or any other service that accepts JSON.
    Webhook,
    Alertmanager,
}

pub(crate) async fn run(client: &Client, action: AlertCommand) -> Result<(), Failure> {
    use AlertCommand::{List, Receiver as OfReceiver, Rule, Silence};
    let change = match action {
        List(view) => return show(client, view, &ALERT_COLUMNS, alerts).await,
        AlertCommand::History { filter, view } => return history(client, &filter, view).await,
        Rule(RuleCommand::List(view)) => return show(client, view, &RULE_COLUMNS, rules).await,
        Silence(SilenceCommand::List(view)) => return show(client, view, &SILENCE_COLUMNS, silences).await,
        OfReceiver(ReceiverCommand::List(view)) => {
            return show(client, view, &RECEIVER_COLUMNS, receivers).await;
        }
        Rule(RuleCommand::Apply { files, name, dry_run }) => {
            return apply(client, &files, name, dry_run.dry_run).await;
        }
        Rule(RuleCommand::Remove { group: Some(name), file }) => Change::RemoveGroup { name, file },
        Rule(RuleCommand::Remove { group: None, file }) => {
            Change::RemoveFile { name: file.unwrap_or_default() }
        }
        Rule(RuleCommand::Disable { name }) => Change::EnableBuiltin { name, enabled: false },
        Rule(RuleCommand::Enable { name }) => Change::EnableBuiltin { name, enabled: true },
        Silence(SilenceCommand::Add { matchers, duration, comment }) => {
            let seconds = u32::try_from(duration.as_secs()).unwrap_or(u32::MAX);
            Change::AddSilence { matchers, seconds, comment: comment.unwrap_or_default() }
        }
        Silence(SilenceCommand::Remove { id }) => Change::RemoveSilence { id },
        OfReceiver(ReceiverCommand::Set { name, destination, kind, matchers, plaintext }) => {
            let url = if destination == "-" { read(Path::new("-"))?.trim().to_owned() } else { destination };
            let kind = match kind {
                Kind::Webhook => ReceiverKind::Webhook,
                Kind::Alertmanager => ReceiverKind::Alertmanager,
            };
            let matchers = matchers.unwrap_or_default();
            Change::SetReceiver(Receiver { name, kind, url, matchers, plaintext })
        }
        OfReceiver(ReceiverCommand::Test { name }) => Change::TestReceiver { name },
        OfReceiver(ReceiverCommand::Remove { name }) => Change::RemoveReceiver { name },
    };
    post(client, &change).await
}

async fn apply(
    client: &Client,
    paths: &[PathBuf],
    name: Option<String>,
    dry_run: bool,
) -> Result<(), Failure> {
    if paths.len() > 1 && name.is_some() {
        return Err(Failure::Usage("--name is for a single file".to_owned()));
    }
    for path in paths {
        if paths.len() > 1 {
            print(&format!("{}:\n", path.display()))?;
        }
        let file = name.clone().unwrap_or_else(|| file_name(path));
        post(client, &Change::ApplyRules { yaml: read(path)?, file, dry_run }).await?;
    }
    Ok(())
}

/// Many projects ship an `alerts.yaml`, so the name has as much of the path as fits. Links are not followed,
/// because their targets change between deployments. A pipe has no name.
fn file_name(path: &Path) -> String {
    let is_named = path.is_file() && !path.starts_with("/dev/stdin");
    let path = std::path::absolute(path).ok().filter(|_| is_named).unwrap_or_default();
    let name = path.to_string_lossy();
    name[name.ceil_char_boundary(name.len().saturating_sub(NAME_BYTES_MAX))..].to_owned()
}

async fn post(client: &Client, change: &Change) -> Result<(), Failure> {
    print_change(client.post(&v1::CHANGE_ALERTS, change).await?)
}

pub(crate) fn print_change(
    ChangeResponse { summary, warnings, missing }: ChangeResponse,
) -> Result<(), Failure> {
    let warnings = warnings.into_iter().map(|warning| format!("warning: {warning}"));
    let late =
        missing.iter().map(|it| format!("node {} did not respond and will get the change later", it.node_id));
    print(&warnings.chain(summary).chain(late).map(|line| line + "\n").collect::<String>())
}

async fn history(client: &Client, filter: &HistoryFilter, view: View) -> Result<(), Failure> {
    let row = |event: &AlertEvent| {
        let mut labels = Vec::from_iter(event.labels.iter().map(|(name, value)| format!("{name}={value}")));
        labels.extend((event.more > 0).then(|| format!("(and {} more alerts)", event.more)));
        let mut row = object(event);
        row.extend(
            [("at", timestamp(event.time)), ("label_text", labels.join(" "))]
                .map(|(name, text)| (name.to_owned(), text.into())),
        );
        row
    };
    view.run(async |format: Format| {
        let history = client.call(&v1::ALERT_HISTORY, &filter.request()?).await?;
        history.notes.iter().for_each(|note| warn(note));
        list(&Vec::from_iter(history.events.iter().map(row)), &HISTORY_COLUMNS, format)
    })
    .await
}

async fn show(
    client: &Client,
    view: View,
    columns: &[Column],
    rows: fn(&Alerting) -> Vec<Object>,
) -> Result<(), Failure> {
    view.run(async |format: Format| {
        let alerting = client.call(&v1::ALERTS, &AlertsRequest::default()).await?;
        list(&rows(&alerting), columns, format)
    })
    .await
}

fn alerts(all: &Alerting) -> Vec<Object> {
    let mut alerts: Vec<_> = all.rules.iter().flat_map(|rule| &rule.alerts).collect();
    alerts.sort_by_key(|alert| alert.state);
    let rows = alerts.into_iter().map(|alert| {
        let labels = alert.labels.iter().filter(|(name, _)| *name != ALERT_NAME);
        let labels: Vec<_> = labels.map(|(name, value)| format!("{name}={value}")).collect();
        let since = alert.resolved_at.or(alert.fired_at).unwrap_or(alert.active_at);
        let mut row = object(alert);
        row.insert("rule".to_owned(), alert.labels.get(ALERT_NAME).cloned().into());
        row.insert("label_text".to_owned(), labels.join(" ").into());
        row.insert("since".to_owned(), timestamp(since).into());
        row.insert("summary".to_owned(), alert.annotations.get("summary").cloned().into());
        row
    });
    rows.collect()
}

fn rules(all: &Alerting) -> Vec<Object> {
    let rows = all.rules.iter().map(|rule| {
        let mut row = object(rule);
        for state in [AlertState::Firing, AlertState::Pending] {
            let count = rule.alerts.iter().filter(|alert| alert.state == state).count();
            row.insert(state.name().to_owned(), count.into());
        }
        let problem = if rule.error.is_empty() { rule.warnings.join("; ") } else { rule.error.clone() };
        row.insert("problem".to_owned(), problem.into());
        row
    });
    rows.collect()
}

fn silences(all: &Alerting) -> Vec<Object> {
    let mut rows = objects(&all.silences);
    for (row, silence) in rows.iter_mut().zip(&all.silences) {
        row.insert("until".to_owned(), timestamp(silence.ends_at).into());
    }
    rows
}

fn receivers(all: &Alerting) -> Vec<Object> {
    let mut rows = objects(&all.receivers);
    for (row, receiver) in rows.iter_mut().zip(&all.receivers) {
        row.insert("last_attempt".to_owned(), receiver.attempted_at.map(timestamp).into());
    }
    rows
}

/// Reads a file, or standard input for `-`.
fn read(file: &Path) -> Result<String, Failure> {
    let mut text = String::new();
    let result = match file.to_str() {
        Some("-") => std::io::stdin().read_to_string(&mut text),
        _ => std::fs::File::open(file).and_then(|mut file| file.read_to_string(&mut text)),
    };
    result
        .map(|_| text)
        .map_err(|error| Failure::Usage(format!("failed to read {}: {error}", file.display())))
}
