//! The destinations in a sender's cache of objects, which later commands refer to by index. They are kept in
//! the connection's state, so only the most recent ones fit.

/// An entry is the name's length, the index, and the name. The length 0 ends the list.
const ENTRY_HEADER: usize = 3;

pub struct Destinations<'s>(&'s mut [u8]);

impl<'s> Destinations<'s> {
    /// Each direction has half of the state.
    pub fn new(state: &'s mut [u8], from_client: bool) -> Self {
        let (client, server) = state.split_at_mut(state.len() / 2);
        Self(if from_client { client } else { server })
    }

    pub fn clear(&mut self) {
        self.0.fill(0);
    }

    pub fn get(&self, index: u16) -> Option<&[u8]> {
        let (start, end) = self.find(index)?;
        self.0.get(start + ENTRY_HEADER..end)
    }

    /// Records that an index now stands for this destination, or for some other object.
    pub fn define(&mut self, index: u16, name: Option<&[u8]>) -> Option<()> {
        if let Some((start, end)) = self.find(index) {
            let rest = self.0.get_mut(start..)?;
            rest.copy_within(end - start.., 0);
            let kept = rest.len() - (end - start);
            rest.get_mut(kept..)?.fill(0);
        }
        let name = name.filter(|name| !name.is_empty())?;
        let (length, size) = (u8::try_from(name.len()).ok()?, ENTRY_HEADER + name.len());
        let (kept, mut end) = (self.0.len().checked_sub(size)?, 0);
        while let Some(next) = self.end_of(end).filter(|next| *next <= kept) {
            end = next;
        }
        self.0.copy_within(..end, size);
        self.0.get_mut(size + end..)?.fill(0);
        let [high, low] = index.to_be_bytes();
        *self.0.first_chunk_mut()? = [length, high, low];
        self.0.get_mut(ENTRY_HEADER..size)?.copy_from_slice(name);
        Some(())
    }

    fn find(&self, index: u16) -> Option<(usize, usize)> {
        let mut start = 0;
        loop {
            let end = self.end_of(start)?;
            if self.0.get(start + 1..start + ENTRY_HEADER)? == index.to_be_bytes() {
                return Some((start, end));
            }
            start = end;
        }
    }

    fn end_of(&self, start: usize) -> Option<usize> {
        let length = self.0.get(start).filter(|length| **length > 0)?;
        Some(start + ENTRY_HEADER + usize::from(*length))
    }
}
