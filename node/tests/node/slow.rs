//! The cases that only `./dev test all` runs.

mod backlog;
