//! Runs the queries of rules, with the limits of users' queries but in slots of their own, and stores what
//! they record.

use std::{collections::BTreeMap, net::Ipv4Addr};

use metaflow_actors::querier::{self, Querier};
use metaflow_actors::store::{Store, regions::MissingShards};
use metaflow_alerts::results::{RESULTS_MAX, sample};
use metaflow_alerts::rules::VALUE_COLUMN;
use metaflow_intake_formats::{
    self as formats, Batch, Bucket, Group, Histogram, Protocol, Sample, SenderKind,
};
use metaflow_intake_server::Backend as _;
use metaflow_promql::Series;
use metaflow_query::language::{Backend, Error, NAME, text};
use metaflow_query::{Compiled, ROWS_DEFAULT, Request, rollup::Freshness};
use metaflow_quota::Principal;
use metaflow_schema::native_histogram::NativeHistogram;
use serde_json::Value;

use crate::alerts::{self, Caveats, Source};
use crate::api::http::Services;
use crate::api::http::compat::prometheus::{Blocking, classify, evaluate};
use crate::api::receivers::Sender;

/// The sender of recorded series. It is the same on all nodes, and gives them the tags of none.
const SENDER: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
/// Series that are stored at a time, as in a large remote write request.
const WRITTEN_MAX: usize = 10_000;

impl Source for Services {
    async fn read<T: Send + 'static>(
        &self,
        principal: Principal,
        work: impl FnOnce(&dyn Backend) -> Result<T, Error> + Send + 'static,
    ) -> Result<(T, Caveats), String> {
        let missing = MissingShards::default();
        let querier = self.querier.require()?.for_rule(principal).recording(&missing);
        let work = move |backend: &Blocking| Some(work(backend));
        let result =
            evaluate(self, querier.clone(), None, work).await.map_err(|failure| classify(&failure).3)?;
        Ok((result, caveats(self, &missing, querier.freshness())))
    }

    async fn write(&self, mut series: Vec<Series>) -> Result<(), String> {
        let mut result = Ok(());
        while !series.is_empty() {
            let some = series.split_off(series.len().saturating_sub(WRITTEN_MAX));
            let decode = move |_, _: &_| {
                let group = Group { series: some.iter().map(as_sent).collect(), ..Group::default() };
                Ok(Batch { groups: vec![group], ..Batch::default() })
            };
            let sender = Sender { address: SENDER.into(), principal: Principal::system() };
            let (protocol, kind) = (Protocol::RemoteWrite, SenderKind::Receiver);
            let stored = self.receivers.require()?.store(protocol, sender, kind, decode).await;
            let (_, rejected) = stored.map_err(|refusal| refusal.to_string())?;
            if !rejected.is_empty() {
                result = Err(rejected.to_string());
            }
        }
        result
    }

    async fn sql(
        &self,
        principal: Principal,
        query: &str,
        time: u32,
    ) -> Result<(Vec<Series>, Caveats), String> {
        let missing = MissingShards::default();
        let querier = self.querier.require()?.for_rule(principal).recording(&missing);
        let (samples, _) = sql_samples(&querier, query, time).await.map_err(|error| error.to_string())?;
        Ok((samples, caveats(self, &missing, querier.freshness())))
    }

    fn querier(&self) -> Result<Querier<Store>, String> {
        Ok(self.querier.require()?.clone())
    }
}

/// The results of a rule's SQL at a time, and the unit of their values.
pub(super) async fn sql_samples(
    querier: &Querier<Store>,
    query: &str,
    time: u32,
) -> Result<(Vec<Series>, String), querier::Error> {
    let refused = |text: String| querier::Error::from(metaflow_query::Error::new(text));
    let request = Request::at(time);
    let (query, limit) = without_default_limit(query, &request);
    let mut rows = querier.query::<Vec<Value>>(&query, &request).await?;
    let mut samples = vec![];
    while let Some(row) = rows.next().await? {
        let mut labels: BTreeMap<_, _> =
            rows.columns.iter().map(|it| it.name.clone()).zip(row.into_iter().map(text)).collect();
        let value = match labels.remove(VALUE_COLUMN).unwrap_or_default() {
            null if null.is_empty() => f64::NAN,
            text => {
                text.parse().map_err(|_| refused(format!("the column {VALUE_COLUMN} is not a number")))?
            }
        };
        samples.push(sample(labels.iter().map(|(name, value)| (name.as_str(), value.as_str())), value));
        if samples.len() >= limit {
            return Err(refused(format!("the query has {limit} results or more; aggregate or filter them")));
        }
    }
    let column = rows.columns.iter().find(|column| column.name == VALUE_COLUMN);
    Ok((samples, column.map(|column| column.unit.clone()).unwrap_or_default()))
}

/// Also returns the number of rows at which a result may be cut off.
fn without_default_limit(query: &str, request: &Request<'_>) -> (String, usize) {
    let extended = format!("{}\nLIMIT {}", query.trim_end_matches(';'), RESULTS_MAX + 1);
    match metaflow_query::compile(&extended, request) {
        Ok(Compiled::Select(statement)) if statement.limits.rows > ROWS_DEFAULT => {
            (extended, RESULTS_MAX + 1)
        }
        // It has a limit of its own.
        Err(_) if !query.to_ascii_uppercase().contains("UNION") => (query.to_owned(), RESULTS_MAX + 1),
        _ => (query.to_owned(), ROWS_DEFAULT as usize),
    }
}

fn as_sent(series: &Series) -> formats::Series {
    let labels = series.labels.iter().filter(|(name, _)| *name != NAME).collect();
    let mut sent = formats::Series { name: series.labels.get(NAME).to_owned(), labels, ..Default::default() };
    for (at, (&time_ms, &value)) in series.times_ms.iter().zip(&series.values).enumerate() {
        let Some(histogram) = series.histogram(at) else {
            sent.samples.push(Sample { time_ms, value });
            continue;
        };
        let NativeHistogram { schema, count, sum, zero_threshold, zero_count, is_gauge, .. } = **histogram;
        let [positive, negative] = [&histogram.positive, &histogram.negative]
            .map(|buckets| buckets.iter().map(|&(index, count)| Bucket { index, count }).collect());
        let custom_bounds = histogram.custom_bounds.clone();
        sent.histograms.push(Histogram {
            time_ms,
            count,
            sum,
            schema,
            zero_threshold,
            zero_count,
            positive,
            negative,
            custom_bounds,
            is_gauge,
        });
    }
    sent
}

fn caveats(services: &Services, missing: &MissingShards, freshness: Freshness) -> Caveats {
    let topology = services.inspector.components.get().map(|it| it.store.topology()).unwrap_or_default();
    let gaps = alerts::gaps(&services.cluster.view(), &topology, missing, &freshness);
    let Freshness { mut warnings, late, retained, .. } = freshness;
    // Not a gap: it would keep the alerts of a long window from resolving for as long as that reaches back.
    warnings.extend(services.inspector.components.get().and_then(|it| it.fleet.lost_rows(&retained)));
    Caveats { gaps, warnings, late }
}
