//! Interns the strings in interval keys.

use std::{borrow::Cow, sync::Arc};

use metaflow_schema::texts;
use rustc_hash::FxHashSet;

/// Maximum string length in a key column. Longer strings are useless for grouping and would let a client
/// exhaust memory.
pub(super) const KEY_TEXT_MAX: usize = 256;
/// Maximum interned strings; the set is cleared when it is full.
const SYMBOLS_MAX: usize = 65_536;

/// Truncates a string, and counts it if it was too long.
pub(super) fn shortened<'a>(text: &'a str, bytes_max: usize, truncated: &mut u64) -> Cow<'a, str> {
    *truncated += u64::from(text.len() > bytes_max);
    texts::shortened(text, bytes_max)
}

#[derive(Debug, Default)]
pub(super) struct Interner {
    known: FxHashSet<Arc<str>>,
}

impl Interner {
    /// Returns the interned string, and counts it if it was truncated.
    pub(super) fn intern(&mut self, text: &str, truncated: &mut u64) -> Arc<str> {
        let text = &*shortened(text, KEY_TEXT_MAX, truncated);
        if let Some(symbol) = self.known.get(text) {
            return Arc::clone(symbol);
        }
        if self.known.len() >= SYMBOLS_MAX {
            self.known.clear();
        }
        let symbol: Arc<str> = text.into();
        self.known.insert(Arc::clone(&symbol));
        symbol
    }
}
