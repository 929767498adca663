//! Runs statements whose results ClickHouse encodes for other tools.

use metaflow_query::{Export, Format, Statement};

use super::{Error, Querier, QueryBackend, RESULT_BYTES_MAX, planning};

/// A complete result.
#[derive(Debug)]
pub struct Exported {
    pub format: Format,
    pub content: Vec<u8>,
    /// Caveats that the user needs in order to interpret it.
    pub notes: Vec<String>,
}

pub async fn run(
    querier: &Querier<impl QueryBackend>,
    export: Export,
    now_seconds: u32,
) -> Result<Exported, Error> {
    let is_distributed = querier.source.is_distributed();
    let text = format!("{} {:?}", export.sql, export.parameters);
    let compile = move |store| export.compile(now_seconds, is_distributed, store);
    let querier = querier.for_one_query();
    planning::run(&querier, &text, now_seconds, compile, |(statement, format)| {
        encode(&querier, statement, format)
    })
    .await
}

async fn encode(
    querier: &Querier<impl QueryBackend>,
    statement: Statement,
    format: Format,
) -> Result<Exported, Error> {
    let body = querier.start_statement(&statement, format.name).await?;
    // A format may be far larger than the data that ClickHouse has measured.
    Ok(Exported { format, content: body.collect(RESULT_BYTES_MAX).await?, notes: statement.notes })
}
