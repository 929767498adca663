//! The cases that only `./dev test all` runs.

mod closing_proxy;
