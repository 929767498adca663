//! `metaflow dashboard`: applies, lists, exports and deletes dashboards.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use metaflow_api::documents::{Dashboard, DashboardChange, DocumentChanged, Revision};
use metaflow_api::{NoParams, endpoints as v1};
use metaflow_terminal::escape_line;
use serde_json::Value;

use crate::{
    Client, Failure,
    arguments::{DryRun, View},
    output::{Format, csv_line, document, table},
    print,
};

/// Marks the revisions that `apply` has saved. The UI removes it, so a revision without it has edits.
const APPLIED_KEY: &str = "metaflowApplied";

#[derive(Debug, Subcommand)]
pub enum DashboardCommand {
    /// Create or replace dashboards from files in Grafana's JSON model, and list what the UI ignores in them.
    Apply {
        /// The files. A dashboard is identified by its uid, or else by its title.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Also replace a dashboard that was last saved in the UI.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// List the stored dashboards.
    List(View),
    /// Print a dashboard's JSON model.
    Get { uid: String },
    /// Delete a dashboard with its history.
    Delete { uid: String },
}

pub(crate) async fn run(client: &Client, command: DashboardCommand) -> Result<(), Failure> {
    match command {
        DashboardCommand::Apply { files, force, dry_run } => {
            // Nothing is saved unless all files are valid.
            let (mut checked, mut seen) = (Vec::new(), std::collections::HashMap::new());
            for file in &files {
                let (json, result) = check(client, file, force).await?;
                // Without a `uid`, another title gets another UID once the first is saved.
                let model: Value = serde_json::from_str(&json).unwrap_or_default();
                let title =
                    model["uid"].as_str().is_none_or(str::is_empty).then(|| model["title"].to_string());
                if let Some(first) = seen.insert((result.id.clone(), title), file) {
                    let [first, file] = [first, file].map(|path| path.display());
                    let text =
                        format!("{first} and {file} are the same dashboard: give one a uid of its own");
                    return Err(Failure::Usage(text));
                }
                checked.push((json, result));
            }
            for (json, result) in checked {
                let change =
                    DashboardChange::Save { json, replaces: versions(&result.others), dry_run: false };
                let effect = if result.others.is_empty() { "created" } else { "replaced" };
                let (effect, result) = match dry_run.dry_run {
                    true => (format!("would be {effect}"), DocumentChanged { others: vec![], ..result }),
                    false => (effect.to_owned(), client.post(&v1::CHANGE_DASHBOARD, &change).await?),
                };
                print(&describe(&result, &effect, client.url()))?;
            }
            Ok(())
        }
        DashboardCommand::List(view) => view.run(async |format| list(client, format).await).await,
        DashboardCommand::Get { uid } => {
            let mut model = model(&get(client, &uid).await?);
            model.as_object_mut().map(|fields| fields.remove(APPLIED_KEY));
            print(&document(&model, Format::Json)?)
        }
        DashboardCommand::Delete { uid } => {
            let replaces = versions(&get(client, &uid).await?.summary.current);
            let result =
                client.post(&v1::CHANGE_DASHBOARD, &DashboardChange::Delete { uid, replaces }).await?;
            print(&format!("dashboard {}: deleted\n", escape_line(&result.id)))
        }
    }
}

fn versions(revisions: &[Revision]) -> Vec<String> {
    revisions.iter().map(|revision| revision.version.clone()).collect()
}

async fn get(client: &Client, uid: &str) -> Result<Dashboard, Failure> {
    client.get_named(&v1::DASHBOARD, uid).await
}

fn model(dashboard: &Dashboard) -> Value {
    serde_json::from_str(&dashboard.json).unwrap_or_default()
}

/// Returns the text to save, and the result of a dry run.
async fn check(client: &Client, file: &Path, force: bool) -> Result<(String, DocumentChanged), Failure> {
    let invalid = |error: &dyn std::fmt::Display| Failure::Usage(format!("{}: {error}", file.display()));
    let json = std::fs::read_to_string(file).map_err(|error| invalid(&error))?;
    let change = DashboardChange::Save { json: json.clone(), replaces: vec![], dry_run: true };
    let result = match client.post(&v1::CHANGE_DASHBOARD, &change).await {
        Err(Failure::Usage(error)) => return Err(invalid(&error)),
        result => result?,
    };
    if let Some(Revision { saved_by, .. }) = result.others.first().filter(|_| !force)
        && (result.others.len() > 1 || model(&get(client, &result.id).await?)[APPLIED_KEY] != true)
    {
        return Err(Failure::Unsafe(format!(
            "the dashboard {0} has edits by {saved_by}: save them with `metaflow dashboard get {0}`, or \
             replace them with --force",
            result.id
        )));
    }
    let mut model: serde_json::Map<_, _> =
        serde_json::from_str(json.trim_start_matches('\u{feff}')).map_err(|error| invalid(&error))?;
    if let Some(Value::Object(inner)) = model.remove("dashboard") {
        model = inner;
    }
    model.insert(APPLIED_KEY.to_owned(), true.into());
    Ok((Value::Object(model).to_string(), result))
}

fn describe(result: &DocumentChanged, effect: &str, url: &str) -> String {
    let DocumentChanged { id, version: _, others, is_unchanged, ignored, missing } = result;
    let effect = if *is_unchanged { "unchanged" } else { effect };
    let lines = [format!("dashboard {id}: {effect}, at {url}/dashboards/{id}")]
        .into_iter()
        .chain(ignored.iter().map(|text| format!("  ignored: {text}")))
        .chain(others.iter().map(|it| format!("  conflict: {} saved it at the same time", it.saved_by)))
        .chain(missing.iter().map(|node| format!("  node {} will receive it later", node.node_id)));
    lines.map(|line| format!("{}\n", escape_line(&line))).collect()
}

async fn list(client: &Client, format: Format) -> Result<String, Failure> {
    const HEADER: [&str; 5] = ["UID", "TITLE", "VERSION", "SAVED", "BY"];
    let all = client.call(&v1::DASHBOARDS, &NoParams {}).await?;
    let rows = all.iter().flat_map(|dashboard| {
        dashboard.current.iter().map(|Revision { version, saved_at, saved_by }| {
            let time = metaflow_alerts::timestamp(*saved_at);
            vec![dashboard.uid.clone(), dashboard.title.clone(), version.clone(), time, saved_by.clone()]
        })
    });
    match format {
        Format::Table | Format::Wide => Ok(table::aligned(&HEADER, &Vec::from_iter(rows))),
        Format::Csv => {
            let rows = [HEADER.map(str::to_lowercase).into()].into_iter().chain(rows);
            Ok(rows.map(|row: Vec<String>| csv_line(row.into_iter())).collect())
        }
        Format::Json | Format::Yaml => document(&all, format),
    }
}
