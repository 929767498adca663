//! Chooses the observer that counts, from what all of them have stored.
//!
//! [`observations`] reads what the sides of each link have seen, and [`sides`] chooses between them.
//! [`matches`], [`sidecars`] and [`aliases`] find the same requests under other links or names. [`open`] has
//! a simpler rule for the minutes that have not closed.

pub mod aliases;
pub mod matches;
pub mod observations;
pub mod open;
pub mod sidecars;
pub mod sides;
