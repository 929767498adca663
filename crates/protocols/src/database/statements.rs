//! Prepared statement cache. A client sends the SQL once and then refers to it by name or ID.
//!
//! A connection pool has hundreds of connections, each preparing the same hundreds of statements. Identical
//! statements are therefore interned across all connections, under one global memory limit.

use std::borrow::Borrow;
use std::hash::{BuildHasher as _, Hash};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};

use rustc_hash::FxHashMap;

use crate::parser::text::shorten;
use crate::{Text, Texts};

/// Maximum number of bytes kept per statement.
const TEXT_MAX: usize = 1024;
/// Maximum number of statements tracked per connection. Drivers and poolers keep a few hundred.
const STATEMENTS_MAX: usize = 4096;
/// Memory limit for the statements of all connections.
const MEMORY_MAX: usize = 32 << 20;
/// Per-statement overhead: hash table entries and their spare capacity.
const OVERHEAD: usize = 128;

/// A prepared statement as it appears in rows.
pub(crate) struct Statement {
    pub(crate) text: Box<str>,
    pub(crate) endpoint: Box<str>,
    pub(crate) parameters: u16,
    _permit: MemoryPermit,
}

/// All interned statements, by hash.
static INTERNER: LazyLock<Mutex<Interner>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Interner {
    known: FxHashMap<u64, Weak<Statement>>,
    /// Entry count at which to purge statements that no connection uses anymore.
    purge_at: usize,
}

impl Statement {
    /// Returns the interned statement, or `None` if the memory limit is reached.
    pub(crate) fn new(text: &str, endpoint: &str, parameters: u16) -> Option<Arc<Self>> {
        let mut text = text.to_owned();
        shorten(&mut text, TEXT_MAX);
        let hash = rustc_hash::FxBuildHasher.hash_one((&text, endpoint, parameters));
        let mut interner = INTERNER.lock().unwrap_or_else(PoisonError::into_inner);
        let known = interner.known.get(&hash).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| *known.text == *text && *known.endpoint == *endpoint) {
            return Some(known);
        }
        let permit = MemoryPermit::take(text.len() + endpoint.len() + OVERHEAD)?;
        let new =
            Arc::new(Self { text: text.into(), endpoint: endpoint.into(), parameters, _permit: permit });
        if interner.known.len() >= interner.purge_at {
            interner.known.retain(|_, statement| statement.strong_count() > 0);
            interner.purge_at = interner.known.len() * 2 + 64;
        }
        interner.known.insert(hash, Arc::downgrade(&new));
        Some(new)
    }

    /// Sets the strings of a request that executes this statement.
    pub(crate) fn describe(&self, texts: &mut Texts) {
        texts.set(Text::RequestResource, &self.text);
        texts.set(Text::Endpoint, &self.endpoint);
    }
}

/// The prepared statements of one connection.
pub(crate) struct Statements<Key>(FxHashMap<Key, (Arc<Statement>, MemoryPermit)>);

impl<Key> Default for Statements<Key> {
    fn default() -> Self {
        Self(FxHashMap::default())
    }
}

impl<Key: Eq + Hash + Clone> Statements<Key> {
    /// Stores a statement, replacing any earlier one with the same key. The earlier one is removed even if
    /// the memory limit is reached.
    pub(crate) fn insert(&mut self, key: Key, statement: Option<&Arc<Statement>>) {
        self.0.remove(&key);
        // Any victim will do: a client with this many statements cycles through them.
        if self.0.len() >= STATEMENTS_MAX
            && let Some(any) = self.0.keys().next().cloned()
        {
            self.0.remove(&any);
        }
        if let (Some(statement), Some(permit)) = (statement, MemoryPermit::take(OVERHEAD)) {
            self.0.insert(key, (Arc::clone(statement), permit));
        }
    }

    pub(crate) fn get<Name: Eq + Hash + ?Sized>(&self, key: &Name) -> Option<&Arc<Statement>>
    where
        Key: Borrow<Name>,
    {
        self.0.get(key).map(|(statement, _)| statement)
    }

    pub(crate) fn remove<Name: Eq + Hash + ?Sized>(&mut self, key: &Name)
    where
        Key: Borrow<Name>,
    {
        self.0.remove(key);
    }
}

/// A reservation from the statement memory budget, released on drop.
struct MemoryPermit(u32);

static RESERVED_BYTES: AtomicUsize = AtomicUsize::new(0);

impl MemoryPermit {
    fn take(bytes: usize) -> Option<Self> {
        let size = u32::try_from(bytes).ok()?;
        let fits = |taken: usize| Some(taken + bytes).filter(|taken| *taken <= MEMORY_MAX);
        RESERVED_BYTES.try_update(Ordering::Relaxed, Ordering::Relaxed, fits).ok()?;
        Some(Self(size))
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        RESERVED_BYTES.fetch_sub(self.0 as usize, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_share_statements_and_memory_budget() {
        let statement = |nth: usize| Statement::new(&format!("select {nth} {}", "x".repeat(900)), "", 0);
        let mut pool: Vec<Statements<u32>> = (0..100).map(|_| Statements::default()).collect();
        for connection in &mut pool {
            for nth in 0..500 {
                connection.insert(nth, statement(nth as usize).as_ref());
            }
        }
        assert!(pool.iter().all(|connection| (0..500).all(|nth| connection.get(&nth).is_some())));
        assert!(Arc::ptr_eq(pool[0].get(&7).unwrap(), pool[99].get(&7).unwrap()));
        assert!(RESERVED_BYTES.load(Ordering::Relaxed) < 10 << 20);
        // Distinct statements fill the budget but do not exceed it.
        let mut greedy: Vec<Statements<u32>> = (0..20).map(|_| Statements::default()).collect();
        for nth in 0..80_000 {
            greedy[nth % 20].insert(nth as u32, statement(1_000 + nth).as_ref());
        }
        assert!(RESERVED_BYTES.load(Ordering::Relaxed) <= MEMORY_MAX);
        drop((pool, greedy));
        assert!(statement(0).is_some());
        assert!(RESERVED_BYTES.load(Ordering::Relaxed) < 1 << 20);
    }
}
