//! `metaflow diagnose`: the unhealthy services and the causes.

use clap::Args;
use metaflow_api::diagnosis::{Diagnosis, DiagnosisRequest, State};
use metaflow_api::endpoints as v1;
use metaflow_terminal::escape_line;

use super::query::local_timezone;
use crate::{
    Client, Failure,
    arguments::{Rendered, View},
    client::warn_if_partial,
    output::{Column, Format, column, document, list, objects, table},
    time::Moment,
};

const COLUMNS: [Column; 3] =
    [column("SERVICE", "service"), column("CAUSE", "cause"), column("SUMMARY", "summary")];

#[derive(Debug, Args)]
pub struct Arguments {
    /// Only show this service, and the problems that it causes or is affected by.
    service: Option<String>,
    /// Diagnose the past: how long ago (10m), or a time (2026-01-02T03:04:05Z).
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    at: Option<Moment>,
    #[command(flatten)]
    view: View,
}

/// Prints the findings. Exits with 3 if there is one.
pub(crate) async fn run(client: &Client, Arguments { service, at, view }: Arguments) -> Result<(), Failure> {
    let time = at.map(Moment::seconds);
    let request = DiagnosisRequest { service, time, timezone: local_timezone(), stored: false };
    view.run(async |format| {
        let diagnosis = client.call(&v1::DIAGNOSIS, &request).await?;
        warn_if_partial(diagnosis.partial.as_ref());
        render(&diagnosis, request.service.as_deref(), client.url(), format)
    })
    .await
}

fn render(
    diagnosis: &Diagnosis,
    service: Option<&str>,
    url: &str,
    format: Format,
) -> Result<Rendered, Failure> {
    let problem = match (diagnosis.findings.len(), service) {
        (0, Some(name)) if diagnosis.services.is_empty() => {
            Some(format!("no service {name:?} had requests in the last 30 minutes; metaflow top lists them"))
        }
        (0, _) => None,
        (1, _) => Some("1 problem found".to_owned()),
        (several, _) => Some(format!("{several} problems found")),
    };
    let text = match format {
        Format::Table | Format::Wide => report(diagnosis, url, format == Format::Wide),
        Format::Csv => list(&objects(&diagnosis.findings), &COLUMNS, format)?,
        Format::Json | Format::Yaml => document(diagnosis, format)?,
    };
    Ok(Rendered { text, problem })
}

fn report(Diagnosis { findings, services, notes, .. }: &Diagnosis, url: &str, is_wide: bool) -> String {
    let mut text = String::new();
    for finding in findings {
        text += &format!("{}\n", escape_line(&finding.summary));
        for (at, evidence) in finding.evidence.iter().enumerate() {
            text += &format!("  - {}\n", escape_line(&evidence.text));
            if at == 0 || is_wide {
                text += &format!("    {}{}\n", url.trim_end_matches('/'), escape_line(&evidence.link));
            }
        }
        text.push('\n');
    }
    let shown = services.iter().filter(|it| is_wide || it.state != State::Healthy);
    let rows: Vec<_> =
        shown.map(|it| vec![it.service.clone(), it.state.name().to_owned(), it.reason.clone()]).collect();
    if !rows.is_empty() {
        text += &table::aligned(&["SERVICE", "STATE", "REASON"], &rows);
    }
    let healthy = services.iter().filter(|it| it.state == State::Healthy).count();
    text += &match services.len() {
        0 => "No service had requests.\n".to_owned(),
        all => format!("Healthy services: {healthy} of {all}\n"),
    };
    text.extend(notes.iter().map(|note| format!("note: {}\n", escape_line(note))));
    text
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::client::node_responses::typed;

    #[test]
    fn findings_come_with_evidence_and_fail_the_command() {
        let evidence =
            json!([{ "text": "db: it was killed", "link": "/service/db" }, { "text": "web: 502" }]);
        let diagnosis = typed(&json!({
            "findings": [{ "summary": "db is down.", "evidence": evidence }],
            "services": [{ "service": "db", "state": "down", "reason": "refused" }, { "service": "cache" }],
        }));
        let Rendered { text, problem } = render(&diagnosis, None, "http://node/", Format::Table).unwrap();
        let expected = "\
db is down.
  - db: it was killed
    http://node/service/db
  - web: 502

SERVICE  STATE  REASON
db       down   refused
Healthy services: 1 of 2
";
        assert_eq!((text.as_str(), problem.as_deref()), (expected, Some("1 problem found")));
        let problem = |service| render(&Diagnosis::default(), service, "", Format::Table).unwrap().problem;
        assert!(problem(None).is_none() && problem(Some("typo")).is_some());
    }

    #[test]
    fn the_past_is_a_duration_or_a_time() {
        assert_eq!(Moment::parse("10m"), Ok(Moment::Ago(Duration::from_secs(600))));
        assert_eq!(Moment::parse("1970-01-01T00:01:00Z"), Ok(Moment::At(60)));
        assert!(Moment::parse("yesterday").is_err());
    }
}
