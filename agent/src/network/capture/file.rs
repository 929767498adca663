//! Reads frames from capture files (pcap and pcapng), as fast as possible or at the recorded pace.

mod reader;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tunnel_tests;

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{Error, Progress, Source, Statistics};
use crate::network::packet::{Frame, TIMESTAMP_MAX};
use reader::{ParseError, Reader, Record};

/// Maximum frames delivered per poll.
const POLL_FRAMES_MAX: usize = 256;

/// How a file's timestamps are replayed.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Replay {
    pub at: ReplayAt,
    /// Speed factor relative to the recorded timing. `None` replays as fast as possible.
    pub speed: Option<f64>,
}

/// The timestamp of the first frame; later frames keep their offset from it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReplayAt {
    /// The original capture time.
    #[default]
    Recorded,
    /// The given Unix time, in microseconds.
    Time(u64),
}

/// One capture file.
pub struct FileSource {
    path: PathBuf,
    reader: Reader,
    replay: Replay,
    pace: Option<Pace>,
    /// A packet that has been read but is not due yet.
    held: Option<Record>,
    first: Option<u64>,
    last: u64,
    statistics: Statistics,
}

#[derive(Debug)]
struct Pace {
    start: Option<Instant>,
    speed: f64,
}

impl FileSource {
    /// Opens a file and reads its header.
    pub fn open(path: &Path, replay: Replay) -> Result<Self, Error> {
        let file = File::open(path).map_err(|source| Error::Open { path: path.to_owned(), source })?;
        Self::new(path, BufReader::new(file), replay)
    }

    /// Reads from any reader; `path` is only used in messages.
    pub fn new(path: &Path, input: impl BufRead + Send + 'static, replay: Replay) -> Result<Self, Error> {
        let reader = Reader::new(input).map_err(|error| describe(error, path, 0))?;
        let speed = replay.speed.filter(|speed| speed.is_finite() && *speed > 0.0);
        Ok(Self {
            path: path.to_owned(),
            reader,
            replay,
            pace: speed.map(|speed| Pace { start: None, speed }),
            held: None,
            first: None,
            last: 0,
            statistics: Statistics::default(),
        })
    }

    fn next(&mut self) -> Result<Option<Record>, Error> {
        let number = self.statistics.frames + 1;
        let mut next = self.reader.next().map_err(|error| describe(error, &self.path, number))?;
        if let Some(record) = &mut next {
            if record.timestamp == 0 {
                record.timestamp = self.last;
            }
            if record.timestamp > TIMESTAMP_MAX {
                let damage = ParseError::Invalid("timestamp after the year 2200".to_owned());
                return Err(describe(damage, &self.path, number));
            }
            self.last = record.timestamp;
            self.first.get_or_insert(record.timestamp);
        }
        Ok(next)
    }

    /// Time until the frame is due.
    fn wait_for(&mut self, record: &Record) -> Option<Duration> {
        let pace = self.pace.as_mut()?;
        let start = *pace.start.get_or_insert_with(Instant::now);
        let distance = record.timestamp.saturating_sub(self.first.unwrap_or(0));
        let due = Duration::try_from_secs_f64(distance as f64 / 1e6 / pace.speed).unwrap_or(Duration::MAX);
        due.checked_sub(start.elapsed()).filter(|wait| !wait.is_zero())
    }
}

impl Source for FileSource {
    fn poll(&mut self, wait: Duration, each: &mut dyn FnMut(&Frame<'_>)) -> Result<Progress, Error> {
        for handed in 0..POLL_FRAMES_MAX {
            let record = match self.held.take() {
                Some(record) => record,
                None => match self.next()? {
                    Some(record) => record,
                    None => return Ok(if handed == 0 { Progress::End } else { Progress::Frames }),
                },
            };
            if let Some(due) = self.wait_for(&record) {
                self.held = Some(record);
                if handed > 0 {
                    return Ok(Progress::Frames);
                }
                // Nothing happens before the frame is due, so the thread can sleep until then.
                std::thread::park_timeout(due.min(wait));
                return Ok(Progress::Idle);
            }
            let timestamp = match (self.replay.at, self.first) {
                (ReplayAt::Time(at), Some(first)) => {
                    at.saturating_add(record.timestamp).saturating_sub(first).min(TIMESTAMP_MAX)
                }
                _ => record.timestamp,
            };
            self.statistics.frames += 1;
            each(&Frame {
                timestamp,
                interface_index: record.interface_index,
                link: record.link,
                is_outgoing: false,
                vlan: 0,
                data: self.reader.data(),
                wire_length: record.wire_length,
            });
        }
        Ok(Progress::Frames)
    }

    fn statistics(&mut self) -> Statistics {
        self.statistics
    }
}

fn describe(error: ParseError, path: &Path, packet: u64) -> Error {
    let path = path.to_owned();
    match error {
        ParseError::Invalid(what) => Error::Corrupt { path, packet, what },
        ParseError::Io(source) => Error::Read { path, packet, source },
    }
}
