//! Runs the queries and templates of one evaluation of a group.

use std::sync::{Arc, Mutex};

use metaflow_alerts::results::{self, Active, Coverage, Samples};
use metaflow_alerts::template::{Environment, RunQuery};
use metaflow_alerts::{rules::Check, settings::Configured};
use metaflow_api::alerts::{Language, Rule};
use metaflow_promql::Evaluation;
use metaflow_promql::rules::{GroupData, into_series};
use metaflow_query::language::{Backend, Error};
use metaflow_quota::Principal;
use tokio::{sync::SemaphorePermit, time::Instant};

use super::{Caveats, Context, Reader, Source, base_url, checks, lock};
use crate::clock;

/// The principals of users' rules. With one for each group, an editor could evade a suspension.
const SQL_RULES: &str = "rules:sql";
const OTHER_RULES: &str = "rules";

pub(super) struct Queries<'a, S> {
    pub(super) ctx: &'a Context<S>,
    pub(super) data: &'a Arc<Mutex<GroupData>>,
    pub(super) is_builtin: bool,
    /// In Unix seconds, with the group's offset.
    pub(super) time: u32,
    pub(super) started: Instant,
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

    pub(super) async fn samples(&self, rule: &Rule) -> Result<Samples, String> {
        let Context { source, inspector, fleet, .. } = self.ctx;
        let (text, time_ms) = (rule.query.clone(), self.time_ms());
        let (Evaluation { value, notes }, Caveats { gaps: mut warnings, warnings: lasting }) = match rule
            .language
        {
            Language::Promql => {
                self.read(move |data, backend| data.evaluate(&text, time_ms, backend, now_ms())).await?
            }
            Language::Logql => {
                self.read(move |_, backend| metaflow_logql::rules::evaluate(&text, time_ms, backend)).await?
            }
            Language::Sql => {
                let (reader, _permit) = self.admit(SQL_RULES).await;
                return source.sql(reader, &text, self.time).await;
            }
            Language::Check => {
                return checks::measure(Check::parse(&text)?, inspector, fleet, self.time).await;
            }
        };
        let coverage = if warnings.is_empty() { Coverage::Complete } else { Coverage::Partial };
        warnings.extend(lasting.into_iter().chain(notes.warnings));
        Ok(Samples { values: into_series(value, time_ms), coverage, warnings, annotations: vec![] })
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
        let ((reader, _permit), data) = (self.admit(OTHER_RULES).await, Arc::clone(self.data));
        self.ctx.source.read(reader, move |backend| work(&mut lock(&data), backend)).await
    }

    /// Waits for a slot. Users' rules are charged to `name`, and never delay the built-in ones.
    async fn admit(&self, name: &str) -> (Reader, Option<SemaphorePermit<'_>>) {
        let (principal, slots) = if self.is_builtin {
            (Principal::system(), &self.ctx.builtin_queries)
        } else {
            (Principal::named(name), &self.ctx.user_queries)
        };
        (Reader { principal, started: self.started }, slots.acquire().await.ok())
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())
}

fn now_ms() -> i64 {
    i64::from(clock::seconds()) * 1_000
}
