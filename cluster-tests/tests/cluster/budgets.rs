//! Bounds on CPU, memory or time, which `./dev bench budgets` checks on a release build.

mod freshness;
