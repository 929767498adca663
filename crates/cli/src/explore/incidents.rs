//! `metaflow incidents`: what went wrong, when and why.

use std::time::Duration;

use clap::{Args, Subcommand};
use metaflow_alerts::timestamp;
use metaflow_api::endpoints as v1;
use metaflow_api::incidents::{AcceptIncident, HistoryRequest, Incident, Incidents, Period};
use metaflow_terminal::escape_line;

use crate::{
    Client, Failure,
    arguments::{Output, TimeRange, View},
    manage::alert::print_change,
    output::{Column, Format, Object, column, document, list, object, table},
    print,
};

const SINCE_DEFAULT: Duration = Duration::from_secs(86_400);
const COLUMNS: [Column; 8] = [
    column("ID", "id"),
    column("START", "started"),
    column("DURATION", "seconds").seconds(),
    column("STATUS", "status"),
    column("SERVICE", "service"),
    column("CAUSE", "cause"),
    column("AFFECTED", "affected").wide(),
    column("SUMMARY", "summary").whole(),
];

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Arguments {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    filter: HistoryFilter,
    #[command(flatten)]
    view: View,
}

/// What to list of the history. The range defaults to the last day.
#[derive(Debug, Args)]
pub struct HistoryFilter {
    /// Only what concerns this service.
    #[arg(long)]
    service: Option<String>,
    #[command(flatten)]
    range: TimeRange,
    /// The most entries to list, up to 1000.
    #[arg(long, default_value_t = 200)]
    limit: u32,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show an incident with its impact and evidence.
    Show {
        /// Incident ID.
        id: String,
        #[command(flatten)]
        output: Output,
    },
    /// End an open incident, and make its figures the new baseline.
    Accept {
        /// Incident ID.
        id: String,
    },
}

impl HistoryFilter {
    pub(crate) fn request(&self) -> Result<HistoryRequest, Failure> {
        let (from, to) = self.range.seconds(SINCE_DEFAULT)?;
        let (service, limit) = (self.service.clone(), Some(self.limit));
        Ok(HistoryRequest { from: Some(from), to: Some(to), service, limit, timezone: None })
    }
}

pub(crate) async fn run(
    client: &Client,
    Arguments { action, filter, view }: Arguments,
) -> Result<(), Failure> {
    match action {
        Some(Action::Accept { id }) => {
            print_change(client.post(&v1::ACCEPT_INCIDENT, &AcceptIncident { id }).await?)
        }
        Some(Action::Show { id, output }) => {
            let incident = client.get_named(&v1::INCIDENT, &id).await?;
            print(&match output.format {
                Format::Table | Format::Wide => describe(&incident, client.url()),
                Format::Csv => list(&[row(&incident)], &COLUMNS, Format::Csv)?,
                format @ (Format::Json | Format::Yaml) => document(&incident, format)?,
            })
        }
        None => {
            view.run(async |format| render(&client.call(&v1::INCIDENTS, &filter.request()?).await?, format))
                .await
        }
    }
}

fn render(all: &Incidents, format: Format) -> Result<String, Failure> {
    if matches!(format, Format::Json | Format::Yaml) {
        return document(all, format);
    }
    let unchecked = |Period { from, to }: &Period| {
        format!("the detector did not run from {} to {}", timestamp(*from), timestamp(*to))
    };
    // An empty list must not look like a quiet night if nothing was watching.
    all.unchecked
        .iter()
        .map(unchecked)
        .chain(all.notes.iter().cloned())
        .for_each(|it| crate::client::warn(&it));
    if all.incidents.is_empty() && format != Format::Csv {
        return Ok("No incidents.\n".to_owned());
    }
    list(&Vec::from_iter(all.incidents.iter().map(row)), &COLUMNS, format)
}

fn row(incident: &Incident) -> Object {
    let Incident { id, start, end, finding, .. } = incident;
    let seconds = end.unwrap_or_else(crate::clock::seconds).saturating_sub(*start);
    let mut row = object(finding);
    row.extend([
        ("id".to_owned(), id.as_str().into()),
        ("started".to_owned(), timestamp(*start).into()),
        ("seconds".to_owned(), seconds.into()),
        ("status".to_owned(), status(incident).into()),
        ("affected".to_owned(), finding.affected.join(", ").into()),
    ]);
    row
}

fn status(Incident { end, continued_in, accepted, .. }: &Incident) -> String {
    match (end, continued_in) {
        (None, _) => "open".to_owned(),
        (_, Some(other)) => format!("continued in {other}"),
        (_, None) => if *accepted { "accepted" } else { "ended" }.to_owned(),
    }
}

fn describe(incident: &Incident, url: &str) -> String {
    let Incident { id, start, end, finding, impact, updates, alerts, .. } = incident;
    let until = end.map(|end| format!(" to {}", timestamp(end))).unwrap_or_default();
    let mut lines =
        vec![finding.summary.clone(), format!("From {}{until}, {}", timestamp(*start), status(incident))];
    lines.push(format!("{}/incidents/{id}", url.trim_end_matches('/')));
    let mut section = |title: &str, items: Vec<String>| {
        lines.extend((!items.is_empty()).then(|| [String::new(), title.to_owned()]).into_iter().flatten());
        lines.extend(items.iter().map(|item| format!("  - {item}")));
    };
    section("Evidence", finding.evidence.iter().map(|it| it.text.clone()).collect());
    section(
        "Added time per request",
        finding.added_time.iter().map(|it| format!("{}: {:.1} ms", it.name, it.micros / 1e3)).collect(),
    );
    let earlier = updates.split_last().map_or(&[][..], |(_, earlier)| earlier);
    section(
        "Earlier explanations",
        earlier.iter().map(|it| format!("{} {}", timestamp(it.time), it.summary)).collect(),
    );
    section(
        "Alerts",
        alerts.iter().map(|it| format!("{} {} {}", timestamp(it.time), it.rule, it.summary)).collect(),
    );
    let rows = impact.iter().map(|it| {
        vec![
            it.service.clone(),
            it.state.name().to_owned(),
            it.requests.to_string(),
            it.failed.to_string(),
            it.reason.clone(),
        ]
    });
    let text: String = lines.iter().map(|line| format!("{}\n", escape_line(line))).collect();
    text + "\n"
        + &table::aligned(&["SERVICE", "STATE", "REQUESTS", "FAILED", "REASON"], &Vec::from_iter(rows))
}
