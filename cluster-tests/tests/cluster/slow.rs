//! The cases that only `./dev test all` runs.

mod alerts;
mod hosts;
mod names;
