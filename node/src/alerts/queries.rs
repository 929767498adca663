//! Runs the queries and templates of one evaluation of a group.

use std::sync::{Arc, Mutex};

use metaflow_alerts::results::{self, Active, Coverage, Samples};
use metaflow_alerts::template::{Environment, RunQuery};
use metaflow_alerts::{rules::Check, settings::Configured};
use metaflow_api::alerts::{Language, Rule, RuleKind};
use metaflow_promql::rules::{GroupData, into_series};
use metaflow_promql::{Evaluation, Series};
use metaflow_query::language::{Backend, Error};
use metaflow_quota::Principal;
use tokio::sync::SemaphorePermit;

use super::outage::{CATCH_UP_SECONDS_MAX, Outage};
use super::{Caveats, Context, Source, base_url, checks, lock};
use crate::clock;

/// The principals of users' rules. With one for each group, an editor could evade a suspension.
const SQL_RULES: &str = "rules:sql";
const OTHER_RULES: &str = "rules";

/// What a rule's evaluations have seen of outages.
pub(super) struct Recovery {
    outage: Outage,
    /// The Unix second since which they have had no gap. The first one here may follow an outage that only
    /// another node has seen.
    since: Option<u32>,
}

impl Recovery {
    pub(super) fn after(outage: Outage) -> Self {
        Self { outage, since: None }
    }
}

pub(super) struct Queries<'a, S> {
    pub(super) ctx: &'a Context<S>,
    pub(super) data: &'a Arc<Mutex<GroupData>>,
    pub(super) is_builtin: bool,
    /// In Unix seconds, with the group's offset.
    pub(super) time: u32,
}

impl<S: Source> Queries<'_, S> {
    pub(super) fn time_ms(&self) -> i64 {
        i64::from(self.time) * 1_000
    }

    pub(super) async fn prefetch(&self, rules: &[Configured]) {
        let promql = rules.iter().filter(|it| it.rule.language == Language::Promql);
        let (texts, time_ms) = (Vec::from_iter(promql.map(|it| it.rule.query.clone())), self.time_ms());
        if texts.is_empty() {
            return;
        }
        let read =
            self.read(move |data, backend| data.prefetch.read(&texts, time_ms, backend, now_ms())).await;
        // Each rule then reads for itself, and reports what is wrong.
        if !read.is_ok_and(|((), caveats)| caveats.gaps.is_empty() && caveats.warnings.is_empty()) {
            lock(self.data).prefetch = Default::default();
        }
    }

    /// Updates `recovery`.
    pub(super) async fn samples(&self, rule: &Rule, recovery: &mut Recovery) -> Result<Samples, String> {
        let Context { source, inspector, fleet, .. } = self.ctx;
        let (text, time_ms) = (rule.query.clone(), self.time_ms());
        let to_series = |(Evaluation { value, notes }, mut caveats): (Evaluation, Caveats)| {
            caveats.warnings.extend(notes.warnings);
            (into_series(value, time_ms), caveats)
        };
        let result = match rule.language {
            Language::Promql => {
                let read = self.read(move |data, backend| data.evaluate(&text, time_ms, backend, now_ms()));
                read.await.map(to_series)
            }
            Language::Logql => {
                let read =
                    self.read(move |_, backend| metaflow_logql::rules::evaluate(&text, time_ms, backend));
                read.await.map(to_series)
            }
            Language::Sql => {
                let (principal, _permit) = self.admit(SQL_RULES).await;
                source.sql(principal, &text, self.time).await
            }
            Language::Check => {
                return checks::measure(Check::parse(&text)?, inspector, fleet, self.time).await;
            }
        };
        to_samples(result, rule, recovery, clock::seconds())
    }

    /// Expands the templates of an alerting rule.
    pub(super) async fn active(&self, rule: &Rule, samples: Samples) -> Result<Active, String> {
        let has_queries = !samples.values.is_empty() && results::has_queries(rule);
        let (rule, url, time, time_ms) =
            (rule.clone(), base_url(&self.ctx.inspector), self.time, self.time_ms());
        let expand = Arc::new(move |run: RunQuery<'_>| {
            results::active(&rule, &samples, &Environment::new(&url, time, run))
        });
        let mut failure = String::new();
        if has_queries {
            let expand = Arc::clone(&expand);
            let read = self.read(move |data, backend| {
                Ok(expand(&|text| {
                    let result = data.evaluate(text, time_ms, backend, now_ms());
                    result.map(|it| into_series(it.value, time_ms)).map_err(|error| error.to_string())
                }))
            });
            match read.await {
                Ok((active, _)) => return active,
                // An annotation must not keep an alert from firing.
                Err(error) => failure = error,
            }
        }
        blocking(move || expand(&|_| Err(failure.clone()))).await?
    }

    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut GroupData, &dyn Backend) -> Result<T, Error> + Send + 'static,
    ) -> Result<(T, Caveats), String> {
        let ((principal, _permit), data) = (self.admit(OTHER_RULES).await, Arc::clone(self.data));
        self.ctx.source.read(principal, move |backend| work(&mut lock(&data), backend)).await
    }

    /// Waits for a slot. Users' rules are charged to `name`, and never delay the built-in ones.
    async fn admit(&self, name: &str) -> (Principal, Option<SemaphorePermit<'_>>) {
        let (principal, slots) = if self.is_builtin {
            (Principal::system(), &self.ctx.builtin_queries)
        } else {
            (Principal::named(name), &self.ctx.user_queries)
        };
        (principal, slots.acquire().await.ok())
    }
}

/// After an outage, a result stays partial while senders catch up, and then until the rollups have the late
/// rows.
fn to_samples(
    result: Result<(Vec<Series>, Caveats), String>,
    rule: &Rule,
    recovery: &mut Recovery,
    now: u32,
) -> Result<Samples, String> {
    let is_whole = result.as_ref().is_ok_and(|(_, caveats)| caveats.gaps.is_empty());
    recovery.since = is_whole.then(|| recovery.since.unwrap_or(now));
    if result.is_err() {
        // The store may have been down since the last evaluation, and may be until just before the next.
        recovery.outage.began(now.saturating_sub(rule.interval_seconds));
    }
    let is_catching_up = recovery.outage.is_catching_up(!is_whole, now);
    let (values, Caveats { mut gaps, warnings, late }) = result?;
    // A partial result would cost recorded series their stale markers.
    if rule.kind == RuleKind::Alerting {
        gaps.extend(is_catching_up.then(|| "senders may still be catching up after an outage".to_owned()));
        gaps.extend(late.filter(|_| recovery.since.is_some_and(|since| now < since + CATCH_UP_SECONDS_MAX)));
    }
    let coverage = if gaps.is_empty() { Coverage::Complete } else { Coverage::Partial };
    let gaps = gaps.iter().map(|reason| format!("results are partial, and no alert resolves while {reason}"));
    Ok(Samples { values, coverage, warnings: gaps.chain(warnings).collect(), annotations: vec![] })
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())
}

fn now_ms() -> i64 {
    i64::from(clock::seconds()) * 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_rows_keep_alerts_from_resolving_only_after_an_outage() {
        let mut recovery = Recovery { outage: Outage::default(), since: Some(0) };
        let mut is_partial = |now, outcome| {
            let gaps = Vec::from_iter((outcome == "gap").then(|| "storage is behind".to_owned()));
            let late = (outcome == "late").then(|| "rows arrived late".to_owned());
            let result = Ok((vec![], Caveats { gaps, warnings: [].into(), late }));
            let result = if outcome == "error" { Err(String::new()) } else { result };
            !to_samples(result, &Rule::default(), &mut recovery, now)
                .is_ok_and(|it| it.coverage == Coverage::Complete)
        };
        for (start, outage) in [(1_000, "gap"), (2_000, "error")] {
            let rounds = [(0, "late"), (30, outage), (330, "late"), (360, ""), (530, "late"), (540, "late")];
            let partial = rounds.map(|(after, outcome)| is_partial(start + after, outcome));
            assert_eq!(partial, [false, true, true, false, true, false], "{outage}");
        }
    }

    #[test]
    fn no_alert_resolves_while_senders_catch_up_after_failed_evaluations() {
        for (kind, expected) in [(RuleKind::Alerting, Some(1_210)), (RuleKind::Recording, None)] {
            let mut recovery = Recovery::after(Outage::default());
            let rule = Rule { kind, interval_seconds: 10, ..Rule::default() };
            let partial = (1_000..1_600).step_by(10).filter(|now| {
                let whole = (vec![], Caveats { gaps: vec![], warnings: [].into(), late: None });
                let result = if *now <= 1_100 { Err(String::new()) } else { Ok(whole) };
                to_samples(result, &rule, &mut recovery, *now)
                    .is_ok_and(|it| it.coverage == Coverage::Partial)
            });
            assert_eq!(partial.max(), expected);
        }
    }
}
