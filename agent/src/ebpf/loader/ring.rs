//! The ring buffer through which a group of eBPF programs sends its records.

use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::time::Duration;

use aya::{
    Ebpf,
    maps::{Array, MapData, RingBuf, ring_buf::RingBufItem},
};
use rustix::event::{Timespec, epoll};

use super::explain;
use super::maps::take_map;

/// A program group's ring buffer. The agent polls it at long intervals, and the kernel wakes the agent only
/// when there are many records or an urgent one.
pub(super) struct Ring {
    records: RingBuf<MapData>,
    /// Set to request one wakeup from the kernel.
    wakeup_request: Array<MapData, u32>,
    /// Becomes readable on a wakeup. The ring buffer itself is readable as soon as it holds one record.
    wakeups: OwnedFd,
}

impl Ring {
    pub(super) fn open(ebpf: &mut Ebpf) -> Result<Self, String> {
        let records: RingBuf<MapData> = take_map(ebpf, "EVENTS")?;
        let wakeup_request = take_map(ebpf, "WAITS")?;
        let wakeups = epoll::create(epoll::CreateFlags::CLOEXEC)
            .and_then(|wakeups| {
                let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
                epoll::add(&wakeups, &records, epoll::EventData::new_u64(0), flags)?;
                Ok(wakeups)
            })
            .map_err(|error| explain(&error))?;
        Ok(Self { records, wakeup_request, wakeups })
    }

    pub(super) fn next(&mut self) -> Option<RingBufItem<'_>> {
        self.records.next()
    }

    /// Waits for at most `time` until there are many records or an urgent one.
    pub(super) fn wait(&mut self, time: Duration) {
        self.prepare();
        self.take_wakeup(time);
    }

    /// Requests a wakeup and returns a descriptor that becomes readable on it. For callers that also wait on
    /// other descriptors.
    pub(super) fn prepare(&mut self) -> RawFd {
        self.take_wakeup(Duration::ZERO);
        if let Err(error) = self.wakeup_request.set(0, &1, 0) {
            tracing::debug!(%error, "failed to request a wakeup from the kernel");
        }
        self.wakeups.as_raw_fd()
    }

    fn take_wakeup(&self, time: Duration) {
        let mut events =
            [epoll::Event { flags: epoll::EventFlags::empty(), data: epoll::EventData::new_u64(0) }];
        let time = Timespec { tv_sec: time.as_secs().cast_signed(), tv_nsec: time.subsec_nanos().into() };
        // An interrupted wait just returns early.
        epoll::wait(&self.wakeups, &mut events[..], Some(&time)).ok();
    }
}
