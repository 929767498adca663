//! Gaps: durable marks that a server may lack some rows, which keep it from being read until it is repaired.
//!
//! A writer records a gap on the servers that have the rows, after they have them and before it acknowledges
//! anything. Each time, it uses a higher even version. A repair reads the open gaps, copies the rows, and
//! then writes each version that it has read plus one. So a gap that was renewed in between stays open.

use std::{ops::Range, sync::atomic::Ordering};

use metaflow_counting::store::Row;
use metaflow_schema::{
    Rows, TABLES, Table,
    ddl::{GAP_KEY, GAPS},
};
use serde::Deserialize;

use super::{Error, Store, quoted, topology::Debt};

/// Gaps that a repair takes at a time.
const GAPS_MAX: usize = 20_000;

/// What a gap is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) part: Part,
    /// In Unix seconds. Only [`Part::Rows`] has a range.
    pub(super) seconds: Range<u32>,
}

/// Data that is copied in one way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    Retention,
    IdRanges,
    Dictionary,
    /// With the shared names, which are derived from them.
    Resources,
    /// The table with this index in [`TABLES`].
    Rows(usize),
    Rollups,
    /// Stands for the gaps that the source holds, so that the server knows of them while that is away.
    Notice,
}

/// An open gap.
#[derive(Debug, Clone)]
pub(super) struct Gap {
    pub(super) debt: Debt,
    pub(super) extent: Extent,
    writer: u64,
    version: u64,
}

/// A row of [`GAPS`].
#[derive(Row, Deserialize)]
struct StoredGap {
    server: String,
    source: String,
    source_id: String,
    part: String,
    start: u32,
    end: u32,
    writer: u64,
    version: u64,
}

impl Part {
    const WHOLE: [(Self, &str); 6] = [
        (Self::Retention, "retention"),
        (Self::IdRanges, "id_ranges"),
        (Self::Dictionary, "dictionary"),
        (Self::Resources, "resources"),
        (Self::Rollups, "rollups"),
        (Self::Notice, "notice"),
    ];

    fn name(self) -> String {
        match self {
            Self::Rows(at) => format!("{}.{}", TABLES[at].database, TABLES[at].name),
            _ => Self::WHOLE.iter().filter(|(part, _)| *part == self).map(|(_, name)| *name).collect(),
        }
    }

    fn parse(name: &str) -> Option<Self> {
        let rows = (0..TABLES.len()).map(Self::Rows);
        Self::WHOLE.map(|(part, _)| part).into_iter().chain(rows).find(|part| part.name() == name)
    }
}

impl From<Part> for Extent {
    fn from(part: Part) -> Self {
        Self { part, seconds: 0..0 }
    }
}

impl Extent {
    /// The whole minutes that these rows are in, so that successive blocks renew the same gap.
    pub(super) fn of_rows(rows: &Rows) -> Self {
        let minutes = rows.seconds().map(|second| u32::try_from(second).unwrap_or(0) / 60);
        let (first, last) = minutes.fold((u32::MAX, 0), |(first, last), it| (first.min(it), last.max(it)));
        Self::of_table(rows.table(), first.saturating_mul(60)..(last + 1).saturating_mul(60))
    }

    pub(super) fn of_table(table: &Table, seconds: Range<u32>) -> Self {
        let at = TABLES.iter().position(|known| std::ptr::eq(*known, table));
        // Only tests have tables outside the catalog, and they have a single server.
        Self { part: at.map_or(Part::Notice, Part::Rows), seconds }
    }
}

/// The seconds of the partition that a second is in.
pub(super) fn partition_around(table: &Table, second: u32) -> Range<u32> {
    let length = table.partition.seconds().unwrap_or(86_400);
    let start = second - second % length;
    start..start.saturating_add(length)
}

/// Records on this server that each of these debts includes each of these extents.
pub(super) async fn open_gaps(store: &Store, debts: &[Debt], extents: &[Extent]) -> Result<(), Error> {
    let (writer, version) = (store.shared.incarnation, 2 * store.shared.gaps.fetch_add(1, Ordering::AcqRel));
    let gaps = debts.iter().flat_map(|debt| {
        extents.iter().map(move |it| Gap { debt: debt.clone(), extent: it.clone(), writer, version })
    });
    write_gaps(store, gaps.collect()).await
}

/// Like [`open_gaps`], but no later write renews them, so they keep the time at which they opened.
pub(super) async fn open_lasting_gaps(store: &Store, debts: &[Debt], extent: &Extent) -> Result<(), Error> {
    let writer = store.shared.incarnation.wrapping_add(store.shared.gaps.fetch_add(1, Ordering::AcqRel) + 1);
    let gap = |debt: &Debt| Gap { debt: debt.clone(), extent: extent.clone(), writer, version: 0 };
    write_gaps(store, debts.iter().map(gap).collect()).await
}

/// Closes gaps that were read from this server, unless they have been renewed since.
pub(super) async fn close_gaps(store: &Store, gaps: &[Gap]) -> Result<(), Error> {
    write_gaps(store, gaps.iter().map(|gap| Gap { version: gap.version + 1, ..gap.clone() }).collect()).await
}

async fn write_gaps(store: &Store, gaps: Vec<Gap>) -> Result<(), Error> {
    if gaps.is_empty() {
        return Ok(());
    }
    let values = gaps.into_iter().map(|Gap { debt, extent: Extent { part, seconds }, writer, version }| {
        let texts = [debt.server, debt.source, debt.source_id, part.name()].map(|text| quoted(&text));
        format!("({},{},{},{writer},{version})", texts.join(","), seconds.start, seconds.end)
    });
    let values = values.collect::<Vec<_>>().join(",");
    store.write(&format!("INSERT INTO {GAPS} ({GAP_KEY}, version) VALUES {values}")).await
}

/// The open gaps of `server` that this server holds, the latest rows first.
pub(super) async fn gaps_of(store: &Store, server: &str) -> Result<Vec<Gap>, Error> {
    let sql = format!(
        "SELECT {GAP_KEY}, version FROM {GAPS} FINAL WHERE server = {} AND version % 2 = 0 \
         ORDER BY start > 0, start DESC LIMIT {GAPS_MAX}",
        quoted(server)
    );
    let is_notice = store.pinned.as_deref() == Some(server);
    let parse = |StoredGap { server, source, source_id, part, start, end, writer, version }| {
        let unknown = || Error::Setup(format!("a gap in {part} needs a node of a later release"));
        let extent = Extent { part: Part::parse(&part).ok_or_else(unknown)?, seconds: start..end };
        let debt = Debt { server, source, source_id, is_notice };
        Ok(Gap { debt, extent, writer, version })
    };
    store.select::<StoredGap>(&sql).await?.into_iter().map(parse).collect()
}
