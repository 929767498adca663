//! Removes what an operator has deleted, such as an endpoint or a log line, from the text of the history.

use form_urlencoded::byte_serialize;
use metaflow_api::diagnosis::{Cause, Finding};
use metaflow_api::incidents::{AlertEvent, Incident};
use metaflow_query::deletion::ERASED;

use crate::incident::Record;
use crate::text::code;

/// The observed strings in an incident, such as log lines, errors and statements. Some may repeat.
pub fn quotes(incident: &Incident) -> impl Iterator<Item = &str> {
    let Finding { summary, subject, cause, evidence, .. } = &incident.finding;
    let sentences = (evidence.iter().map(|evidence| &evidence.text))
        .chain(incident.updates.iter().map(|update| &update.summary))
        .chain(incident.alerts.iter().map(|alert| &alert.summary))
        .chain([summary]);
    let subject = matches!(cause, Cause::Error | Cause::Command).then_some(subject.as_str());
    let quotes = sentences.flat_map(|sentence| sentence.split('`').skip(1).step_by(2)).chain(subject);
    quotes.filter(|quote| !quote.is_empty() && *quote != ERASED)
}

/// A deleted value, in the forms in which incidents have it.
pub struct Erased {
    value: String,
    in_sentence: String,
    in_link: String,
}

impl Erased {
    pub fn new(value: String) -> Self {
        Self { in_sentence: code(&value), in_link: byte_serialize(value.as_bytes()).collect(), value }
    }

    pub fn remove_from_incident(&self, record: &mut Record) {
        let Incident { finding, impact, updates, alerts, .. } = &mut record.incident;
        let Finding { summary, subject, evidence, added_time, .. } = finding;
        for evidence in evidence {
            // Its link may search for a part of the value.
            let is_quoted = evidence.text.contains(&self.in_sentence);
            self.remove_from_sentence(&mut evidence.text);
            evidence.chart.iter_mut().for_each(|chart| self.remove_from_sentence(&mut chart.name));
            if let Some(query) = evidence.link.find('?')
                && (is_quoted || evidence.link[query..].contains(&self.in_link))
            {
                evidence.link.truncate(query);
            }
        }
        let sentences = (impact.iter_mut().map(|impact| &mut impact.reason))
            .chain(updates.iter_mut().map(|update| &mut update.summary))
            .chain(added_time.iter_mut().map(|share| &mut share.name))
            .chain([summary]);
        sentences.for_each(|sentence| self.remove_from_sentence(sentence));
        let endpoints = record.symptoms.values_mut().filter_map(|it| it.reading.as_mut()?.endpoint.as_mut());
        for name in endpoints.chain([subject]).filter(|name| **name == self.value) {
            ERASED.clone_into(name);
        }
        alerts.iter_mut().for_each(|alert| self.remove_from_alert(alert));
    }

    pub fn remove_from_alert(&self, alert: &mut AlertEvent) {
        self.remove_from_sentence(&mut alert.summary);
        for label in alert.labels.values_mut().filter(|label| **label == self.value) {
            // A rule's template puts labels into the summary as they are.
            alert.summary = alert.summary.replace(&self.value, ERASED);
            ERASED.clone_into(label);
        }
    }

    fn remove_from_sentence(&self, sentence: &mut String) {
        if sentence.contains(&self.in_sentence) {
            *sentence = sentence.replace(&self.in_sentence, &code(ERASED));
        }
    }
}
