//! The capture thread: decodes frames, passes packets to the flow table, and hands over its reports in
//! pieces.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{SyncSender, TrySendError},
    },
    time::Duration,
};

use super::{PIECE_ROWS, Piece, rows};
use crate::{
    capture::{self, EndTraffic, Progress, Source, Statistics},
    control::Running,
    flow::{self, FlowTable, Output, Traffic},
    guard::{Level, Shedding},
    metrics::{Metrics, Unread, reason, unread},
    packet::{Fragments, Frame, Packet, Skips},
};

/// How long a poll waits for frames. A tick or a stop is delayed by at most this.
const POLL_WAIT: Duration = Duration::from_millis(500);
/// An incomplete piece is handed over after this time.
const HAND_OVER_US: u64 = 100_000;
const SECOND_US: u64 = 1_000_000;
/// While the guard reduces the load, only one in this many flows is decoded.
const SAMPLE_ONE_IN: u64 = 8;

/// What to do when the sealing thread falls behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overflow {
    /// Drop the piece and count it: for live captures.
    Drop,
    /// Wait: for replays.
    Wait,
}

/// The flow table, and its reports that were not handed over yet.
pub struct Feed {
    fragments: Fragments,
    skips: Skips,
    table: FlowTable,
    /// Whether the requests in processes are seen, too. What packets do not show of them is known from there.
    is_second_view: bool,
    output: Output,
    queue: SyncSender<Piece>,
    overflow: Overflow,
    metrics: Arc<Metrics>,
    shedding: Arc<Shedding>,
    /// Time of the latest packet.
    traffic_now: u64,
    handed_over: u64,
    counted: Statistics,
    /// When the traffic that the kernel counted instead of capturing was last read.
    counted_until: u64,
    is_closed: bool,
    /// Settings that nodes may change while the agent runs; a replay has none.
    settings: Option<Running>,
    /// Whether an operator switched the agent off.
    is_disabled: bool,
}

impl Feed {
    pub fn new(
        config: flow::Config,
        queue: SyncSender<Piece>,
        overflow: Overflow,
        metrics: Arc<Metrics>,
        shedding: Arc<Shedding>,
    ) -> Self {
        Self {
            fragments: Fragments::default(),
            skips: Skips::default(),
            is_second_view: false,
            table: FlowTable::new(config),
            output: Output::default(),
            queue,
            overflow,
            metrics,
            shedding,
            traffic_now: 0,
            handed_over: 0,
            counted: Statistics::default(),
            counted_until: 0,
            is_closed: false,
            settings: None,
            is_disabled: false,
        }
    }

    /// Notes that the requests in processes are seen as well.
    pub fn is_second_view(&mut self) {
        self.is_second_view = true;
    }

    /// Follows these settings: new flows are searched for requests as they say.
    pub fn follow(&mut self, settings: Running) {
        self.is_disabled = !settings.borrow().enabled;
        self.settings = Some(settings);
    }

    fn take_settings(&mut self) {
        let Some(settings) = &mut self.settings else { return };
        if settings.has_changed().unwrap_or(false) {
            let config = Arc::clone(&settings.borrow_and_update());
            self.is_disabled = !config.enabled;
            self.table.set_session(Arc::new(config.session.clone()));
        }
    }

    fn frame(&mut self, frame: &Frame<'_>, level: Level) {
        Metrics::add(&self.metrics.packets, 1);
        Metrics::add(&self.metrics.bytes, frame.wire_length.into());
        let packet = match self.fragments.decode(frame) {
            Ok(packet) => packet,
            Err(skip) => {
                Metrics::add(&self.metrics.skipped, 1);
                self.skips.count(skip);
                return;
            }
        };
        if level >= Level::Sample && !is_sampled(&packet) {
            self.shed(1);
            return;
        }
        self.traffic_now = self.traffic_now.max(packet.timestamp);
        self.table.packet(&packet, &mut self.output);
        if rows(&self.output) >= PIECE_ROWS {
            self.hand_over(false);
        }
    }

    /// Reads the traffic that the kernel counted instead of capturing: once a second for the second before,
    /// and with `at_once` at the end.
    fn take_counted(&mut self, source: &mut dyn Source, now: u64, at_once: bool) {
        let second = now - now % SECOND_US;
        let is_over = self.counted_until < second;
        self.counted_until = now;
        let time = if is_over { second.saturating_sub(1) } else { now };
        source.counted(is_over || at_once, &mut |counted| self.add_counted(counted, time));
    }

    fn add_counted(&mut self, counted: &EndTraffic, timestamp: u64) {
        let Traffic { packets, bytes, .. } = counted.traffic;
        Metrics::add(&self.metrics.packets, packets);
        Metrics::add(&self.metrics.bytes, bytes);
        let level = self.shedding.level();
        if level >= Level::Stop || (level >= Level::Sample && !is_sampled(&counted.packet(timestamp))) {
            self.shed(packets);
            return;
        }
        self.table.counted(counted, timestamp, &mut self.output);
    }

    /// Counts frames that are no packets by reason, and what was not read on connections.
    fn tell_unread(&mut self) {
        let mut unread = self.table.take_unread();
        if self.is_second_view {
            unread = Unread::default();
        }
        for (skip, count) in std::mem::take(&mut self.skips).iter() {
            unread.add("frame", skip.name(), "", count);
        }
        self.metrics.leave_unread(unread);
    }

    fn hand_over(&mut self, end: bool) {
        self.tell_unread();
        self.handed_over = self.traffic_now;
        // Reserves as much memory as this piece needed, to avoid growing step by step.
        let next = Output { sessions: Vec::with_capacity(self.output.sessions.len()), ..Output::default() };
        let output = std::mem::replace(&mut self.output, next);
        let piece = Piece { output, traffic_now: self.traffic_now, end };
        let refused = match self.overflow {
            Overflow::Wait => self.queue.send(piece).err().map(|error| (error.0, true)),
            Overflow::Drop => match self.queue.try_send(piece) {
                Ok(()) => None,
                Err(TrySendError::Full(piece)) => Some((piece, false)),
                Err(TrySendError::Disconnected(piece)) => Some((piece, true)),
            },
        };
        if let Some((piece, is_closed)) = refused {
            self.is_closed |= is_closed;
            self.metrics.lose(reason::EMIT_BACKLOG, rows(&piece.output) as u64);
        }
    }

    /// Moves the clock of the flow table and hands over its reports. Only for live captures: files have their
    /// own time.
    fn tick(&mut self, now: u64) {
        self.traffic_now = self.traffic_now.max(now);
        self.table.tick(now, &mut self.output);
        if now.abs_diff(self.handed_over) >= HAND_OVER_US {
            self.hand_over(false);
        }
    }

    /// Ends all flows, because the source has ended.
    fn finish(&mut self) {
        self.table.finish(&mut self.output);
        self.hand_over(true);
        // The next file may begin at an earlier time.
        self.traffic_now = 0;
    }

    /// Adds the source's statistics. While capturing is paused, packets that the kernel dropped count as left
    /// out by the agent.
    fn count(&mut self, statistics: Statistics, level: Level) {
        let dropped = statistics.dropped.saturating_sub(self.counted.dropped);
        Metrics::add(&self.metrics.kernel_drops, dropped);
        if level >= Level::Stop {
            self.shed(dropped);
        } else {
            self.metrics.lose(reason::KERNEL_DROPS, dropped);
        }
        let lost_ends = statistics.lost_ends.saturating_sub(self.counted.lost_ends);
        self.metrics.lose(reason::CONNECTION_ENDS, lost_ends);
        let mut unread = Unread::default();
        unread.add("TCP", unread::NO_COUNTERS, "", statistics.uncounted - self.counted.uncounted);
        self.metrics.leave_unread(unread);
        self.counted = statistics;
    }

    /// Counts packets that were left out. They are no loss if an operator has disabled the agent.
    fn shed(&self, packets: u64) {
        if !self.is_disabled {
            self.metrics.lose(reason::SHED_PACKETS, packets);
        }
    }
}

/// Whether a flow is in the sample; the same for both directions.
fn is_sampled(packet: &Packet<'_>) -> bool {
    use std::hash::{Hash as _, Hasher as _};
    let (source, destination) = packet.transport.ports();
    let side = |address: std::net::IpAddr, port: u16| {
        let mut hasher = rustc_hash::FxHasher::default();
        (address, port).hash(&mut hasher);
        hasher.finish()
    };
    let both = side(packet.source, source) ^ side(packet.destination, destination);
    (both >> 24).is_multiple_of(SAMPLE_ONE_IN)
}

/// Reads a source to its end, or until told to stop. `clock` moves the time of live captures.
pub fn capture(
    source: &mut dyn Source,
    feed: &mut Feed,
    clock: Option<fn() -> u64>,
    stop: &AtomicBool,
) -> Result<(), capture::Error> {
    feed.counted = Statistics::default();
    let mut result = Ok(());
    while !stop.load(Ordering::Relaxed) && !feed.is_closed {
        crate::watchdog::beat();
        let level = feed.shedding.level();
        feed.take_settings();
        feed.table.set_sessions(level < Level::NoRequests);
        let progress = if level >= Level::Stop {
            // If an operator disabled the agent, capturing stops. Otherwise frames stay in the ring until it
            // is full, and the kernel counts what it drops.
            let result = if feed.is_disabled { source.rest() } else { Ok(()) };
            std::thread::park_timeout(POLL_WAIT);
            result.map(|()| Progress::Idle)
        } else {
            source.poll(POLL_WAIT, &mut |frame| feed.frame(frame, level))
        };
        source.recognised(&feed.table.take_recognised());
        if let Some(clock) = clock {
            let now = clock();
            feed.take_counted(source, now, false);
            feed.tick(now);
        }
        feed.count(source.statistics(), level);
        match progress {
            Ok(Progress::Frames | Progress::Idle) => {}
            Ok(Progress::End) => break,
            Err(error) => {
                result = Err(error);
                break;
            }
        }
    }
    // Packets before a damaged place in a file still count.
    if let Some(clock) = clock {
        feed.take_counted(source, clock(), true);
    }
    feed.finish();
    result
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use tokio::sync::watch;

    use super::*;
    use crate::config::Config;

    #[test]
    fn what_is_left_out_is_a_loss_unless_the_agent_is_disabled() {
        let (metrics, shedding) = (Arc::<Metrics>::default(), Arc::<Shedding>::default());
        let (queue, _taken) = sync_channel(1);
        let mut feed =
            Feed::new(flow::Config::default(), queue, Overflow::Drop, Arc::clone(&metrics), shedding);
        let (enabled, settings) = watch::channel(Arc::new(Config::default()));
        feed.follow(settings);
        let mut lost = |dropped, level| {
            feed.take_settings();
            feed.count(Statistics { dropped, ..Statistics::default() }, level);
            let losses = metrics.losses();
            (losses.get(reason::KERNEL_DROPS), losses.get(reason::SHED_PACKETS))
        };
        assert_eq!(lost(3, Level::Normal), (3, 0));
        assert_eq!(lost(10, Level::Stop), (3, 7), "the host is short of something");
        enabled.send_replace(Arc::new(Config { enabled: false, ..Config::default() }));
        assert_eq!(lost(90, Level::Stop), (3, 7), "an operator disabled the agent");
    }
}
