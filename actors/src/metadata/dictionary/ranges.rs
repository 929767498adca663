//! Reserves ID ranges in ClickHouse for each incarnation of a node, so that no ID is assigned twice, even if
//! a disk is cloned.
//!
//! A node ID does not distinguish a node from another one with the same ID, or from a clone or old backup of
//! its disk. So an incarnation never resumes where the previous one stopped: it claims unused ranges, which
//! are recorded in ClickHouse. It first writes its claim and then reads the other claims. If two nodes claim
//! a range concurrently, at least one sees the other, and any node that sees another claim abandons the
//! range. This needs no consensus, locks or failure detection. An abandoned range is lost, but there are
//! 4,095 more.
//!
//! A node in a restart loop would still exhaust them. So it starts with a slice of a range ([`START_IDS`]),
//! and its next incarnation takes the next slice ([`StartupRange`]), writing its own claim on the same range.
//! If that range has a claim that the disk does not know about, the disk has been cloned, and the node takes
//! a new range.
//!
//! Requires read-after-write consistency, so each range has one ClickHouse server as its arbiter.

use std::{
    collections::HashSet,
    ops::Range,
    sync::{
        PoisonError, RwLock,
        atomic::{AtomicU32, Ordering},
    },
};

use tokio::sync::Notify;

use super::{COUNTER_BITS, COUNTER_MAX, Config, Dictionary, IdSource, Inner};
use crate::local_state::{Changes, ColumnFamily, Durability};

/// Key prefix, per node ID, of the first range above those that this disk has recorded.
pub(super) const RANGE_PREFIX: &[u8] = b"dictionary/range/";
/// Key prefix, per node ID, of the range that this disk's incarnations start from.
const STARTUP_RANGE_PREFIX: &[u8] = b"dictionary/begun/";

/// IDs per range and kind. Small enough that a quiet incarnation wastes little, and large enough that few
/// need a second range.
pub const RANGE_IDS: u32 = 1 << 10;
/// IDs per kind that a node takes on restart. Few incarnations need more, and it allows 32,768 restarts.
pub const START_IDS: u32 = RANGE_IDS / 8;
/// Maximum ranges per claim.
const CLAIM_MAX: u32 = 16;
/// Conflicting attempts before backing off.
const ATTEMPTS_MAX: u32 = 8;

/// Storage for range claims.
pub trait ClaimStore: Sync {
    type Error;

    /// The first ranges from the start of `wanted` on that can be claimed now, and at most as many.
    fn claimable(&self, wanted: Range<u32>) -> Range<u32> {
        wanted
    }

    /// The highest range claimed for this node ID.
    fn highest(&self) -> impl Future<Output = Result<Option<u32>, Self::Error>> + Send;

    /// Records a claim. After an error the outcome is unknown: the claim may be recorded, possibly later, or
    /// not at all.
    fn record(&self, ranges: Range<u32>, holder: u64)
    -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// All holders of a claim on any of these ranges.
    fn holders(&self, ranges: Range<u32>) -> impl Future<Output = Result<HashSet<u64>, Self::Error>> + Send;
}

/// The parameters of a claim.
#[derive(Debug, Clone, Copy)]
pub struct ClaimRequest {
    /// This node has already held the ranges below this one.
    pub above: u32,
    /// The first range to use if no claims are recorded. Lower ranges contain IDs that were allocated without
    /// a claim.
    pub first: u32,
    pub count: u32,
    /// Total number of ranges per node ID.
    pub ranges: u32,
}

/// The outcome of a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimOutcome {
    Ranges(Range<u32>),
    /// Others are claiming concurrently; retry later.
    Contended,
    /// No ranges are left.
    Exhausted,
}

/// Claims ranges that nobody else has held. `random` generates a unique holder ID for each attempt.
pub async fn claim<R: ClaimStore>(
    register: &R,
    wanted: ClaimRequest,
    mut random: impl FnMut() -> u64,
) -> Result<ClaimOutcome, R::Error> {
    let ClaimRequest { above, first, count, ranges: end } = wanted;
    for _ in 0..ATTEMPTS_MAX {
        let first = register.highest().await?.map_or(first, |highest| highest.saturating_add(1)).max(above);
        let ranges = register.claimable(first.min(end)..first.min(end) + count.clamp(1, CLAIM_MAX));
        let ranges = ranges.start..ranges.end.min(end);
        if ranges.is_empty() {
            return Ok(ClaimOutcome::Exhausted);
        }
        let holder = random();
        register.record(ranges.clone(), holder).await?;
        if register.holders(ranges.clone()).await?.iter().all(|other| *other == holder) {
            return Ok(ClaimOutcome::Ranges(ranges));
        }
    }
    Ok(ClaimOutcome::Contended)
}

/// A range from which each incarnation of a node takes one slice.
#[derive(Debug, Clone, PartialEq, Eq)]
struct StartupRange {
    range: u32,
    /// The holder IDs of the incarnations that took a slice, in slice order.
    holders: Vec<u64>,
}

impl StartupRange {
    fn encode(&self) -> Vec<u8> {
        let holders = self.holders.iter().flat_map(|holder| holder.to_be_bytes());
        self.range.to_be_bytes().into_iter().chain(holders).collect()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (range, holders) = bytes.split_first_chunk()?;
        let (holders, []) = holders.as_chunks::<8>() else { return None };
        let holders = holders.iter().map(|holder| u64::from_be_bytes(*holder)).collect();
        Some(Self { range: u32::from_be_bytes(*range), holders })
    }

    /// The latest incarnation's counters; `None` if the range has no slice left.
    fn part(&self, config: &Config) -> Option<Range<u32>> {
        let Config { range_ids, start_ids, .. } = config;
        let whole = counters(self.range, *range_ids);
        let first =
            self.range * range_ids + start_ids * u32::try_from(self.holders.len()).ok()?.checked_sub(1)?;
        let part = first.max(whole.start)..(first + start_ids).min(whole.end);
        (!part.is_empty()).then_some(part)
    }
}

/// Takes a slice for a restarting node: the next slice of the previous incarnation's range, or the first
/// slice of a new range if none is left or someone else has claimed it.
async fn claim_startup_slice<R: ClaimStore>(
    register: &R,
    last: Option<StartupRange>,
    wanted: ClaimRequest,
    config: &Config,
    mut random: impl FnMut() -> u64,
) -> Result<Result<StartupRange, ClaimOutcome>, R::Error> {
    if let Some(mut startup_range) = last {
        let holder = random();
        startup_range.holders.push(holder);
        if startup_range.part(config).is_some() {
            let range = startup_range.range..startup_range.range + 1;
            register.record(range.clone(), holder).await?;
            let known: HashSet<u64> = startup_range.holders.iter().copied().collect();
            if register.holders(range).await? == known {
                return Ok(Ok(startup_range));
            }
        }
    }
    let mut holder = 0;
    let claiming = claim(register, wanted, || {
        holder = random();
        holder
    });
    Ok(match claiming.await? {
        ClaimOutcome::Ranges(ranges) => Ok(StartupRange { range: ranges.start, holders: vec![holder] }),
        none => Err(none),
    })
}

/// The ranges that this incarnation holds, and the parameters of its next claim.
#[derive(Debug)]
pub(super) struct Claims {
    /// Held ranges, as counters.
    held: RwLock<Vec<Range<u32>>>,
    above: AtomicU32,
    first: u32,
    /// Number of ranges to request in the next claim.
    count: AtomicU32,
    /// More ranges are claimed when this many IDs remain.
    low_watermark: AtomicU32,
    range_needed: Notify,
}

impl Claims {
    /// `highest` is the highest known counter of any kind; `above` is the next range according to the disk.
    pub(super) fn new(config: &Config, highest: u64, above: u32) -> Self {
        let whole = 1..COUNTER_MAX + 1;
        let Config { ids, range_ids, .. } = config;
        Self {
            held: RwLock::new(if *ids == IdSource::EntirePrefix { vec![whole] } else { vec![] }),
            above: AtomicU32::new(above),
            first: self::above(u32::try_from(highest).unwrap_or(COUNTER_MAX), *range_ids),
            count: AtomicU32::new(1),
            low_watermark: AtomicU32::new(range_ids / 2),
            range_needed: Notify::new(),
        }
    }
}

impl Inner {
    /// Whether a counter is in a range that this incarnation holds.
    pub(super) fn holds(&self, counter: u32) -> bool {
        let held = self.claims.held.read().unwrap_or_else(PoisonError::into_inner);
        held.iter().any(|range| range.contains(&counter))
    }

    fn holds_any(&self) -> bool {
        !self.claims.held.read().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    /// The number of remaining IDs that triggers a claim: half of the last claim. This leaves a busy node
    /// enough while a loaded ClickHouse records the next one.
    pub(super) fn low_watermark(&self) -> u32 {
        self.claims.low_watermark.load(Ordering::Acquire)
    }

    /// Requests another range, either ahead of time or because `waiting` values have no ID.
    pub(super) fn request_range(&self, waiting: u32) {
        self.claims.count.fetch_max(waiting / self.config.range_ids + 1, Ordering::AcqRel);
        self.claims.range_needed.notify_one();
    }
}

impl Dictionary {
    /// Waits until another range should be claimed.
    pub async fn wait_until_range_needed(&self) {
        self.inner.claims.range_needed.notified().await;
    }

    /// The highest range that this disk has held; `None` before its first claim.
    pub fn last_range(&self) -> Option<u32> {
        self.inner.claims.above.load(Ordering::Acquire).checked_sub(1)
    }

    /// Claims the ranges currently needed. Returns false on contention. On success the ranges are ready for
    /// use.
    ///
    /// Blocks briefly on disk I/O.
    pub async fn claim<R: ClaimStore>(
        &self,
        register: &R,
        random: impl FnMut() -> u64,
    ) -> Result<bool, R::Error> {
        let claims = &self.inner.claims;
        let wanted = ClaimRequest {
            above: claims.above.load(Ordering::Acquire),
            first: claims.first,
            count: claims.count.load(Ordering::Acquire),
            ranges: (1 << COUNTER_BITS) / self.inner.config.range_ids,
        };
        // A node's first start allocates many IDs, so it takes a whole range.
        let is_restart = wanted.above > 0 && wanted.count == 1 && !self.inner.holds_any();
        let claimed = if is_restart {
            match claim_startup_slice(register, self.startup_range(), wanted, &self.inner.config, random)
                .await?
            {
                Ok(startup_range) => {
                    self.use_startup_range(&startup_range);
                    return Ok(true);
                }
                Err(claimed) => claimed,
            }
        } else {
            claim(register, wanted, random).await?
        };
        match claimed {
            ClaimOutcome::Ranges(ranges) => self.grant(ranges),
            ClaimOutcome::Contended => return Ok(false),
            ClaimOutcome::Exhausted => {
                tracing::error!(
                    "all IDs for this node ID are exhausted: new tag values become (other); give the node a \
                     different node_id"
                );
                self.inner.allocator.lock().unwrap_or_else(PoisonError::into_inner).mark_exhausted();
            }
        }
        Ok(true)
    }

    /// The range that the previous incarnation started from.
    fn startup_range(&self) -> Option<StartupRange> {
        let noted = self.inner.disk.get(ColumnFamily::Meta, &self.key(STARTUP_RANGE_PREFIX));
        let noted =
            noted.inspect_err(|error| tracing::warn!(%error, "failed to read the last ID range from disk"));
        StartupRange::decode(&noted.ok()??)
    }

    /// Starts allocating from the latest slice.
    fn use_startup_range(&self, startup_range: &StartupRange) {
        let Some(part) = startup_range.part(&self.inner.config) else { return };
        self.record(startup_range.range + 1, Some(startup_range));
        self.inner.claims.low_watermark.store(self.inner.config.start_ids / 4, Ordering::Release);
        self.hold(part);
    }

    /// Records the held ranges on disk. If this fails, the next incarnation finds them in ClickHouse.
    fn record(&self, end: u32, startup_range: Option<&StartupRange>) {
        let above = self.inner.claims.above.fetch_max(end, Ordering::AcqRel).max(end);
        let mut changes = Changes::default();
        changes.put(ColumnFamily::Meta, self.key(RANGE_PREFIX), above.to_be_bytes());
        if let Some(startup_range) = startup_range {
            changes.put(ColumnFamily::Meta, self.key(STARTUP_RANGE_PREFIX), startup_range.encode());
        }
        if let Err(error) = self.inner.disk.write(changes, Durability::Written) {
            tracing::warn!(%error, "failed to record an ID range on disk");
        }
    }

    fn grant(&self, ranges: Range<u32>) {
        let (claims, range_ids) = (&self.inner.claims, self.inner.config.range_ids);
        self.record(ranges.end, None);
        // A node that allocates many IDs will soon need more, so double the next claim.
        let count = ((ranges.end - ranges.start) * 2).min(CLAIM_MAX);
        claims.count.store(count, Ordering::Release);
        claims.low_watermark.store(count * range_ids / 4, Ordering::Release);
        let of = |range| counters(range, range_ids);
        self.hold(of(ranges.start).start..of(ranges.end - 1).end);
    }

    fn hold(&self, counters: Range<u32>) {
        let mut allocator = self.inner.allocator.lock().unwrap_or_else(PoisonError::into_inner);
        self.inner.claims.held.write().unwrap_or_else(PoisonError::into_inner).push(counters.clone());
        allocator.grant(counters);
    }

    fn key(&self, prefix: &[u8]) -> Vec<u8> {
        [prefix, &self.inner.config.node_id.get().to_be_bytes()].concat()
    }
}

/// The first range above a counter.
const fn above(counter: u32, range_ids: u32) -> u32 {
    if counter == 0 { 0 } else { counter / range_ids + 1 }
}

/// The counters of a range.
fn counters(range: u32, range_ids: u32) -> Range<u32> {
    let first = range.saturating_mul(range_ids);
    // Counter 0 is reserved.
    first.max(1)..first.saturating_add(range_ids).min(COUNTER_MAX + 1)
}

#[cfg(test)]
mod tests;
