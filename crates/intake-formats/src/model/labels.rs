//! A sorted string map in two allocations, because a request has about ten labels for every sample.

use std::fmt;

/// Labels or attributes: pairs with unique names, sorted by name.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Labels {
    text: String,
    /// Where each name and its value end in `text`.
    ends: Vec<(usize, usize)>,
}

impl Labels {
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> + Clone {
        (0..self.ends.len()).map(|index| {
            let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous].1);
            let (name_end, value_end) = self.ends[index];
            (&self.text[start..name_end], &self.text[name_end..value_end])
        })
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(candidate, _)| *candidate == name).map(|(_, value)| value)
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The heap memory in use.
    pub fn bytes(&self) -> usize {
        self.text.len() + size_of_val(self.ends.as_slice())
    }
}

/// Of pairs with the same name, the last one wins.
impl<N: AsRef<str>, V: AsRef<str>> FromIterator<(N, V)> for Labels {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(pairs: I) -> Self {
        let mut pairs: Vec<_> = pairs.into_iter().collect();
        pairs.sort_by(|a, b| a.0.as_ref().cmp(b.0.as_ref()));
        pairs.dedup_by(|later, kept| {
            let is_same = later.0.as_ref() == kept.0.as_ref();
            if is_same {
                std::mem::swap(later, kept);
            }
            is_same
        });
        let bytes = pairs.iter().map(|(name, value)| name.as_ref().len() + value.as_ref().len()).sum();
        let mut labels = Self { text: String::with_capacity(bytes), ends: Vec::with_capacity(pairs.len()) };
        for (name, value) in &pairs {
            labels.text.push_str(name.as_ref());
            let name_end = labels.text.len();
            labels.text.push_str(value.as_ref());
            labels.ends.push((name_end, labels.text.len()));
        }
        labels
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}
