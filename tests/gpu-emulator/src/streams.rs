//! Tracks the happens-before order between streams with vector clocks. The emulator runs work in
//! call order, but a real GPU guarantees only the order given by streams, events and host
//! synchronization. Each launch or copy therefore gets a range of timestamps, two per thread block.
//! Each stream records the latest timestamp of every stream that it is ordered after.

use std::ops::Range;
use std::sync::Arc;

/// A vector clock: for each stream, the latest timestamp that happened before.
#[derive(Clone, Debug, Default)]
pub struct Clock(Vec<u32>);

impl Clock {
    fn of(&self, stream: usize) -> u32 {
        self.0.get(stream).copied().unwrap_or(0)
    }

    fn join(&mut self, other: &Clock) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        for (mine, theirs) in self.0.iter_mut().zip(&other.0) {
            *mine = (*mine).max(*theirs);
        }
    }

    /// Whether the work with timestamp `stamp` on `stream` happened before the point in time that
    /// this vector clock represents.
    pub(crate) fn saw(&self, stream: usize, stamp: u32) -> bool {
        self.of(stream) >= stamp
    }
}

/// The launch or copy that is currently running.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ActiveWork {
    pub(crate) stream: usize,
    /// The first of the running thread block's two timestamps. The second is used for accesses
    /// after the block has released its writes with a fence and an atomic.
    pub(crate) own: u32,
    /// The timestamp that is recorded for memory accesses now: either `own` or the running thread
    /// block's second timestamp.
    pub(crate) stamp: u32,
    /// The kernel launch's first timestamp. It is recorded for memory that more than one thread
    /// block has accessed.
    pub(crate) first: u32,
    /// Work with a timestamp below `floor` is known to have happened before the running operation,
    /// so it can't race with it.
    pub(crate) floor: u32,
}

impl ActiveWork {
    /// The timestamps of the accesses that may race with those of the running thread block.
    pub(crate) fn concurrent(&self) -> Range<u32> {
        self.floor..self.own
    }
}

/// How earlier work relates to the work that runs now.
pub(crate) enum Order<'a> {
    /// It happened before, and so did everything else with these timestamps.
    Before(Range<u32>),
    /// Nothing orders it. It has this name and ran on this stream.
    Unordered { name: &'a str, stream: usize },
}

struct Started {
    first: u32,
    stream: usize,
    name: Arc<str>,
}

/// The clocks of all streams and of the host.
#[derive(Default)]
pub struct Streams {
    clocks: Vec<Clock>,
    host: Clock,
    started: Vec<Started>,
    last: u32,
}

impl Streams {
    /// Creates a stream and returns its number.
    pub fn create(&mut self) -> usize {
        self.clocks.push(Clock::default());
        self.clocks.len() - 1
    }

    /// Whether enough 32-bit timestamps remain for a launch of `blocks` thread blocks. Timestamps
    /// run out only after days of emulation.
    pub(crate) fn has_room(&self, blocks: usize) -> bool {
        self.last as usize + 2 * blocks < u32::MAX as usize
    }

    /// Starts an operation with the given number of blocks. It is ordered after earlier work on its
    /// stream, and after all work that the host has waited for.
    pub(crate) fn begin(&mut self, stream: usize, blocks: u32, name: &Arc<str>) -> ActiveWork {
        if self
            .clocks
            .iter()
            .enumerate()
            .all(|(other, clock)| self.host.saw(other, clock.of(other)))
        {
            self.started.clear();
        }
        let first = self.last + 1;
        self.last = first + 2 * blocks;
        self.started.push(Started {
            first,
            stream,
            name: name.clone(),
        });
        let Self { clocks, host, .. } = self;
        clocks[stream].join(host);
        let clock = &clocks[stream];
        let unseen = (0..clocks.len()).filter(|&other| clocks[other].of(other) > clock.of(other));
        let floor = unseen
            .map(|other| clock.of(other) + 1)
            .min()
            .unwrap_or(first);
        let count = clocks.len();
        clocks[stream].0.resize(count, 0);
        clocks[stream].0[stream] = self.last;
        ActiveWork {
            stream,
            own: first + 1,
            stamp: first + 1,
            first,
            floor,
        }
    }

    /// Tells whether the work with this timestamp is ordered before the latest work on `stream`.
    /// The timestamp must be older than that work, whose own blocks [`crate::blocks`] orders.
    pub(crate) fn order(&self, stream: usize, stamp: u32) -> Order<'_> {
        let after = self
            .started
            .partition_point(|started| started.first <= stamp);
        let next = self.started.get(after);
        let end = next.map_or(stamp + 1, |next| next.first);

        // Work is forgotten only after the host has waited for it.
        let Some(started) = self.started[..after].last() else {
            return Order::Before(0..end);
        };
        // A clock advances by whole operations, so all timestamps of one have the same order.
        if self.clocks[stream].saw(started.stream, stamp) {
            return Order::Before(started.first..end);
        }
        Order::Unordered {
            name: &started.name,
            stream: started.stream,
        }
    }

    /// Returns the clock that an event captures if it is recorded now.
    pub fn record(&self, stream: usize) -> Clock {
        self.clocks[stream].clone()
    }

    /// Orders the stream's later work after the event.
    pub fn wait(&mut self, stream: usize, event: &Clock) {
        self.clocks[stream].join(event);
    }

    /// Synchronizes the host with an event.
    pub fn host_waits(&mut self, event: &Clock) {
        self.host.join(event);
    }

    /// Synchronizes the host with all streams.
    pub fn host_waits_for_all(&mut self) {
        for clock in &self.clocks {
            self.host.join(clock);
        }
    }

    /// The clock of the work that the host has synchronized with.
    pub(crate) fn host(&self) -> &Clock {
        &self.host
    }
}
