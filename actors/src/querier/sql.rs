//! Runs SQL queries. A list of the latest rows may take several attempts; see [`Look`].

use metaflow_query::{Compiled, Look, Options, Request};
use serde::de::DeserializeOwned;

use super::{Error, Querier, QueryBackend, Rows, Workload};

impl<S: QueryBackend> Querier<S> {
    /// Runs a SQL query. The backend determines `is_distributed`.
    pub async fn query<R: DeserializeOwned>(
        &self,
        sql: &str,
        request: &Request<'_>,
    ) -> Result<Rows<R>, Error> {
        self.ticket.set_text(sql);
        let Request { database, now_seconds, timezone, is_distributed: _ } = *request;
        let is_distributed = self.source.is_distributed();
        let is_rule = self.workload == Workload::Rules;
        // For a rule, the added lower bound would also cut off the rows after its evaluation time.
        let (mut look, querier) = ((!is_rule).then(Look::default), &self.for_one_query());
        let needs = self.needs(sql, now_seconds);
        loop {
            let (sql, database, timezone) =
                (sql.to_owned(), database.map(str::to_owned), timezone.map(str::to_owned));
            let compile = move |store| {
                let (database, timezone) = (database.as_deref(), timezone.as_deref());
                let request = Request { database, now_seconds, timezone, is_distributed };
                metaflow_query::compile_for(&sql, &request, store, Options { ends_ranges_now: is_rule, look })
            };
            let run = |compiled| async move {
                let narrowed = if let Compiled::Select(it) = &compiled { it.narrowed } else { None };
                Ok((querier.run_compiled(compiled).await?, narrowed))
            };
            let (mut rows, narrowed) = querier.plan_and_run(&needs, compile, run).await?;
            let Some(narrowed) = narrowed else { return Ok(rows) };
            let found = rows.count().await?;
            if narrowed.is_complete(found) {
                return Ok(rows);
            }
            look = narrowed.widen(found);
        }
    }

    async fn run_compiled<R: DeserializeOwned>(&self, compiled: Compiled) -> Result<Rows<R>, Error> {
        match compiled {
            Compiled::Select(statement) => self.run(statement).await,
            Compiled::Catalog { columns, rows, more: None } => Ok(Rows::from_catalog(columns, &rows, None)),
            Compiled::Catalog { columns, rows, more: Some(more) } => match self.run(more).await {
                Ok(more) => Ok(Rows::from_catalog(columns, &rows, Some(more))),
                // The catalog's rows are still useful on their own.
                Err(error) => {
                    let mut rows = Rows::from_catalog(columns, &rows, None);
                    rows.notes.push(format!("attributes are missing: {error}"));
                    Ok(rows)
                }
            },
        }
    }
}
