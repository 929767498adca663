//! Runs the [`Encoded`] form of statements, and adds the names to their rows.
//!
//! Whether that form is enough shows only in its result. If it was not, the full statement runs too, and for
//! a while those of the same shape run in full at once.

use std::{
    num::NonZeroUsize,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use lru::LruCache;
use metaflow_query::{
    Limits, Statement,
    encoded::{Cell, Encoded},
    names::{NameId, NameRow, Names},
};
use tokio::time::Instant;

use super::{
    Error, Querier, QueryBackend,
    failed_shapes::FailedShapes,
    lookup_cache::{Cached, LookupCache},
};
use crate::store::regions::MissingShards;

/// How long the queries that arrived together can share a lookup.
const NAMES_TTL: Duration = Duration::from_secs(5);
const CACHED_BYTES_MAX: usize = 64 << 10;
/// Enough for the services, hosts and pods of the reference fleet, and the endpoints that its pages show.
const KEYS_MAX: NonZeroUsize = NonZeroUsize::new(32_768).unwrap();
const KEY_BYTES_MAX: usize = 256;
/// An ID keeps its key, unless it is erased, or another region loses its store and its nodes' disks.
const KEY_TTL: Duration = Duration::from_secs(600);

/// What all handles of a querier share.
pub(super) struct Decoder {
    /// Each [`Encoded::shape`] that has needed its full statement.
    failed_shapes: FailedShapes,
    /// Takes at most 10 MiB.
    lookups: LookupCache<Found, 128>,
    /// Takes at most 13 MiB.
    keys: Mutex<Keys>,
}

/// The key of each ID, and when it was looked up.
type Keys = LruCache<NameId, (String, Instant)>;

#[derive(Clone)]
struct Found(Arc<[NameRow]>, MissingShards);

/// A result that can be converted to cells and back.
pub(super) trait Decodable: Sized {
    /// The ClickHouse format that it is received in.
    const FORMAT: &str;
    type Header: Send;
    type Other: Send;

    /// Parses a complete response.
    fn to_cells(body: Vec<u8>, encoded: &Encoded) -> impl Future<Output = Result<Table<Self>, Error>> + Send;

    fn from_cells(table: Table<Self>, statement: &Statement) -> Self;
}

pub(super) type Table<T> = (<T as Decodable>::Header, Vec<Vec<Cell<<T as Decodable>::Other>>>);

impl Cached for Found {
    /// A rename shows in the next query.
    fn may_be_stale(&self) -> bool {
        false
    }
}

impl Decoder {
    pub(super) fn new() -> Self {
        let keys = Mutex::new(LruCache::sparse(KEYS_MAX));
        Self { failed_shapes: FailedShapes::default(), lookups: LookupCache::new(NAMES_TTL), keys }
    }

    fn add_known_keys(&self, names: &mut Names) {
        let mut keys = self.keys();
        for (kind, id) in Vec::from_iter(names.without_keys()) {
            if let Some((key, _)) = keys.get(&(kind, id)).filter(|(_, time)| time.elapsed() < KEY_TTL) {
                names.add_key((kind, key.clone(), id, vec![]));
            }
        }
    }

    fn record_keys(&self, rows: &[NameRow]) {
        let mut keys = self.keys();
        for (kind, key, id, _) in rows.iter().filter(|(_, key, ..)| key.len() <= KEY_BYTES_MAX) {
            keys.put((*kind, *id), (key.clone(), Instant::now()));
        }
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: QueryBackend> Querier<S> {
    /// Forgets which values IDs have, because some were erased.
    pub fn forget_tag_values(&self) {
        self.decoder.keys().clear();
    }

    /// The result of a prepared statement, or `None` if it must run in full.
    pub(super) async fn run_encoded<T: Decodable>(&self, statement: &Statement) -> Result<Option<T>, Error> {
        let failed = &self.decoder.failed_shapes;
        let Some(encoded) =
            statement.encoded.as_deref().filter(|it| !failed.contains(it.shape, Instant::now()))
        else {
            return Ok(None);
        };
        match Box::pin(self.decode::<T>(encoded, statement.limits)).await {
            Ok(Some(table)) => {
                failed.record_success(encoded.shape, Instant::now());
                return Ok(Some(T::from_cells(table, statement)));
            }
            Ok(None) => {}
            // The cause may be a group that `HAVING` or `LIMIT` would have left out.
            Err(error @ (Error::Store(_) | Error::Refused(_) | Error::TooLarge(_))) => {
                tracing::debug!(%error, "a statement failed without its names, so it runs in full");
            }
            Err(error) => return Err(error),
        }
        failed.record_failure(encoded.shape, Instant::now());
        Ok(None)
    }

    async fn decode<T: Decodable>(
        &self,
        encoded: &Encoded,
        limits: Limits,
    ) -> Result<Option<Table<T>>, Error> {
        let limits = Limits { rows: encoded.rows_limit, ..limits };
        // Reading it to the end frees its slot for the lookups.
        let body = self.submit_as(&encoded.sql, &limits, T::FORMAT)?.collect(Encoded::BYTES_MAX).await?;
        let (header, rows) = T::to_cells(body, encoded).await?;
        let Some(mut names) = encoded.names(&rows) else { return Ok(None) };
        self.look_up_names(&mut names, Encoded::BYTES_MAX).await?;
        Ok(encoded.decode(rows, &names).map(|rows| (header, rows)))
    }

    pub(super) async fn look_up_names(&self, names: &mut Names, bytes_max: usize) -> Result<(), Error> {
        let mut bytes_left = bytes_max;
        self.decoder.add_known_keys(names);
        for statement in names.key_statements() {
            let rows = self.name_rows(&statement, &mut bytes_left).await?;
            self.decoder.record_keys(&rows);
            rows.iter().for_each(|it| names.add_key(it.clone()));
        }
        for step in [Names::recent_resource_statements, Names::resource_statements] {
            for statement in step(names) {
                let rows = self.name_rows(&statement, &mut bytes_left).await?;
                rows.iter().for_each(|it| names.add_resource(it.clone()));
            }
        }
        Ok(())
    }

    async fn name_rows(
        &self,
        statement: &Statement,
        bytes_left: &mut usize,
    ) -> Result<Arc<[NameRow]>, Error> {
        let run = || async {
            self.run_lookup::<NameRow>(statement).await.map(|(rows, missing)| Found(rows.into(), missing))
        };
        let cache = &self.decoder.lookups;
        let Found(rows, missing) = match cache.get(&statement.sql, self.since_arrival(), run()).await? {
            Some(found) => found,
            None => run().await?,
        };
        let size = |(_, key, _, values): &NameRow| {
            size_of::<NameRow>()
                + key.len()
                + values.iter().map(|it| size_of_val(it) + it.len()).sum::<usize>()
        };
        let bytes = rows.iter().map(size).sum();
        if bytes > CACHED_BYTES_MAX {
            cache.remove(&statement.sql);
        }
        *bytes_left = (bytes_left.checked_sub(bytes))
            .ok_or_else(|| Error::TooLarge("the names in the result are too long".to_owned()))?;
        self.missing.extend(missing.names());
        Ok(rows)
    }
}
