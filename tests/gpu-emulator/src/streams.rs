//! Which work comes before which. Work runs at once here, in the order of the calls; a GPU promises only the
//! order that streams, events and waits of the host make. So each launch or copy takes a range of stamps (two a
//! block), and each stream keeps the newest stamp of every stream that it is ordered behind.

use std::sync::Arc;

/// For each stream, the newest stamp that comes before.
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

    /// Whether a stamp of a stream comes before.
    pub(crate) fn saw(&self, stream: usize, stamp: u32) -> bool {
        self.of(stream) >= stamp
    }
}

/// One launch or copy that runs now.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ActiveWork {
    pub(crate) stream: usize,
    /// The stamp of the block that runs; behind it is another, for what it does once it has told others.
    pub(crate) own: u32,
    /// Which of the two it is now.
    pub(crate) stamp: u32,
    /// The first stamp of the launch, which stands for several blocks.
    pub(crate) first: u32,
    /// Every stamp below it is of work that came before.
    pub(crate) floor: u32,
}

struct Started {
    first: u32,
    stream: usize,
    name: Arc<str>,
}

/// All streams, and the host as one that waits for them.
#[derive(Default)]
pub struct Streams {
    clocks: Vec<Clock>,
    host: Clock,
    started: Vec<Started>,
    last: u32,
}

impl Streams {
    /// A stream's number.
    pub fn create(&mut self) -> usize {
        self.clocks.push(Clock::default());
        self.clocks.len() - 1
    }

    /// Whether there are stamps for so many more blocks. They last for days.
    pub(crate) fn has_room(&self, blocks: usize) -> bool {
        self.last as usize + 2 * blocks < u32::MAX as usize
    }

    /// Begins work of so many blocks: behind all of its stream, and all that the host waited for.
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

    /// The name and stream of work that isn't ordered before this stream's; none where it is.
    pub(crate) fn unordered(&self, stream: usize, stamp: u32) -> Option<(&str, usize)> {
        let after = self
            .started
            .partition_point(|started| started.first <= stamp);
        let started = &self.started[after.checked_sub(1)?];
        let before = self.clocks[stream].saw(started.stream, stamp);
        (!before).then_some((&*started.name, started.stream))
    }

    /// What an event holds that is recorded now.
    pub fn record(&self, stream: usize) -> Clock {
        self.clocks[stream].clone()
    }

    /// The stream goes on behind what the event holds.
    pub fn wait(&mut self, stream: usize, event: &Clock) {
        self.clocks[stream].join(event);
    }

    /// The host waits for an event.
    pub fn host_waits(&mut self, event: &Clock) {
        self.host.join(event);
    }

    /// The host waits for everything.
    pub fn host_waits_for_all(&mut self) {
        for clock in &self.clocks {
            self.host.join(clock);
        }
    }

    /// What the host has waited for.
    pub(crate) fn host(&self) -> &Clock {
        &self.host
    }
}
