//! Columns of `flow_tag.dictionary`, which maps IDs to tag values.

use crate::{
    column::{Declared, columns},
    enums::Kind,
};

/// The tag value of an ID. It is written before any row that references the ID.
pub(super) const NAME: &[Declared] = columns! {
    /// tag kind
    _ => kind: U8 Enum(Kind::VALUES);
    /// ID within the kind
    _ => id: U64 Plain;
    /// tag value
    _ => name: Text Plain;
    /// last ten-day epoch (counted from 1970) in which the ID was used; 0 means it never expires
    _ => term: U32 Plain;
};
