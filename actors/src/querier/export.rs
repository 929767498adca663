//! Runs statements whose results ClickHouse encodes for other tools.

use metaflow_query::{Export, Format, Statement};

use super::{Error, Querier, QueryBackend, RESULT_BYTES_MAX, planning::Planned};

/// A complete result.
#[derive(Debug)]
pub struct Exported {
    pub format: Format,
    pub content: Vec<u8>,
    /// Caveats that the user needs in order to interpret it.
    pub notes: Vec<String>,
}

impl<S: QueryBackend> Querier<S> {
    pub async fn export(&self, export: Export, now_seconds: u32) -> Result<Exported, Error> {
        let is_distributed = self.source.is_distributed();
        let needs = self.needs(&format!("{} {:?}", export.sql, export.parameters), now_seconds);
        let compile = move |store| export.compile(now_seconds, is_distributed, store);
        let querier = self.for_one_query();
        querier.plan_and_run(&needs, compile, |(statement, format)| querier.encode(statement, format)).await
    }

    async fn encode(&self, statement: Statement, format: Format) -> Result<Exported, Error> {
        let body = self.start_statement(&statement, format.name).await?;
        // A format may be far larger than the data that ClickHouse has measured.
        Ok(Exported { format, content: body.collect(RESULT_BYTES_MAX).await?, notes: statement.notes })
    }
}

impl Planned for (Statement, Format) {
    fn reads_rollups(&self) -> bool {
        self.0.reads_rollups()
    }
}
