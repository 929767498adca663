//! Measures the agent's overhead on typical workloads, where it is smaller than the variation between runs.
//! While the server runs, the agent is repeatedly disabled and enabled, as an operator could do.
//!
//! Each period with the agent is compared with the periods just before and after it. Periods are short, so
//! that little else changes in between. The result is the overhead that the eBPF programs and the profiler
//! impose on the server. It excludes the agent's own threads, which run on a core that the server does not
//! use.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{WARM_UP_SECS, agent, run};
use crate::agent::{Agent, Mode};
use crate::servers::{Load, Server};

/// Length of a period. If periods are short, other programs disturb adjacent ones about equally. Must be
/// under a second, because an agent that is disabled for that long reloads its programs.
const PERIOD: Duration = Duration::from_millis(400);
/// Time for the agent to receive a change from the node.
const DELIVERY_DELAY: Duration = Duration::from_millis(25);
/// Time for all of the agent's threads to apply the change. The loopback capture thread is the last.
const APPLY_DELAY: Duration = Duration::from_millis(300);
/// Fraction of values trimmed from each end, to discard moments when the machine was busy with something
/// else.
const TRIM_FRACTION: f64 = 0.2;

/// The throughput change caused by the agent in percent, its standard error, and the number of pairs.
pub(crate) struct Change {
    pub(crate) percent: f64,
    pub(crate) error: f64,
    pub(crate) pairs: usize,
}

pub(crate) async fn measure(
    load: &Load,
    server: &Server,
    sink: &str,
    switch: &watch::Sender<bool>,
    dir: &std::path::Path,
    seconds: u32,
) -> Result<Change> {
    let agent = Agent::start(dir, sink, Mode::Switched).await?;
    run(load, server, WARM_UP_SECS).await?;
    let until = Instant::now() + Duration::from_secs(seconds.into());
    let switching = async {
        sleep(agent::DELIVERY_DELAY).await;
        let mut rates = Vec::new();
        while Instant::now() < until {
            for enabled in [false, true] {
                switch.send_replace(enabled);
                sleep(DELIVERY_DELAY).await;
                agent.interrupt().await?;
                sleep(APPLY_DELAY).await;
                rates.push(rate(server).await?);
            }
        }
        Ok::<_, anyhow::Error>(rates)
    };
    let (driven, rates) = tokio::join!(server.drive(load, seconds + 2), switching);
    driven?;
    agent.end().await?;
    change(&rates?).context("the measurement is too short: raise --seconds or --rounds")
}

async fn rate(server: &Server) -> Result<f64> {
    let (before, began) = (server.served()?, Instant::now());
    sleep(PERIOD).await;
    Ok((server.served()? - before) as f64 / began.elapsed().as_secs_f64())
}

/// Computes the change from the rates of alternating periods without and with the agent.
fn change(rates: &[f64]) -> Option<Change> {
    let mut changes: Vec<f64> = rates
        .windows(3)
        .step_by(2)
        .filter_map(|rates| match rates {
            [before, with, after] => Some((with / f64::midpoint(*before, *after) - 1.0) * 100.0),
            _ => None,
        })
        .collect();
    changes.sort_by(f64::total_cmp);
    let pairs = changes.len();
    let trimmed = (pairs as f64 * TRIM_FRACTION) as usize;
    let (least, most) = (*changes.get(trimmed)?, *changes.get(pairs - trimmed - 1)?);
    let kept = &changes[trimmed..pairs - trimmed];
    let percent = kept.iter().sum::<f64>() / kept.len() as f64;
    // The standard error of a trimmed mean is computed from the winsorized values (Yuen 1974).
    let moved = changes.iter().map(|change| change.clamp(least, most));
    let mean = moved.clone().sum::<f64>() / pairs as f64;
    let squares: f64 = moved.map(|change| (change - mean).powi(2)).sum();
    let deviation = (squares / (pairs as f64 - 1.0)).sqrt();
    let error = deviation / ((1.0 - 2.0 * TRIM_FRACTION) * (pairs as f64).sqrt());
    error.is_finite().then_some(Change { percent, error, pairs })
}
