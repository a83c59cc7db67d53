//! The errors that the emulator detects in a kernel or its caller, with their locations.

use std::fmt;

/// The kinds of faults. Each has a test in `tests/emulator/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// An access outside of every allocation, or a use after free.
    OutOfBounds,
    /// An address that is not a multiple of the access size.
    Misaligned,
    /// A read of uninitialized memory.
    Unwritten,
    /// A data race: two threads access the same memory without a barrier, and one of them writes.
    Race,
    /// Two streams access the same memory without an event that orders them, and one of them
    /// writes.
    Unordered,
    /// The destination of a `cp.async` is used before the copy has been waited for.
    CopyInFlight,
    /// Some of the threads that must take part in a barrier, shuffle or matrix instruction never
    /// reach it.
    Diverged,
    /// Memory, a stream, a module or a handle of one GPU is used in the context of another.
    WrongContext,
    /// Memory that was never freed.
    Leak,
    /// Pinned memory that the host changed or freed before the GPU was done with it.
    HostMemory,
    /// A launch, call or PTX program that a real driver would reject, or that the emulator doesn't
    /// support.
    Refused,
}

/// An error that the emulator detected, with its message and location. The details are boxed to
/// keep `Result` small, because millions of successful operations return one.
#[derive(Clone, Debug)]
pub struct Fault(Box<FaultDetails>);

#[derive(Clone, Debug)]
struct FaultDetails {
    kind: FaultKind,
    what: String,
    lane: Option<usize>,
    place: String,
}

pub type Result<T> = std::result::Result<T, Fault>;

impl Fault {
    #[cold]
    pub(crate) fn new(kind: FaultKind, what: impl Into<String>) -> Self {
        let (what, place) = (what.into(), String::new());
        Self(Box::new(FaultDetails {
            kind,
            what,
            lane: None,
            place,
        }))
    }

    #[cold]
    pub(crate) fn refused(what: impl Into<String>) -> Self {
        Self::new(FaultKind::Refused, what)
    }

    /// Records which lane of the warp caused the fault.
    #[cold]
    pub(crate) fn in_lane(mut self, lane: usize) -> Self {
        self.0.lane = Some(lane);
        self
    }

    /// Records the kernel or instruction at which the fault occurred, unless a location is already
    /// set.
    #[cold]
    pub(crate) fn at(mut self, place: impl FnOnce(Option<usize>) -> String) -> Self {
        if self.0.place.is_empty() {
            self.0.place = place(self.0.lane);
        }
        self
    }

    pub(crate) fn place(&self) -> &str {
        &self.0.place
    }

    /// Replaces the location with a more detailed one.
    pub(crate) fn over(mut self, place: String) -> Self {
        self.0.place = place;
        self
    }

    /// Returns the kind of the fault.
    pub fn kind(&self) -> FaultKind {
        self.0.kind
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FaultDetails {
            kind, what, place, ..
        } = &*self.0;
        write!(f, "{kind:?}: {what}")?;
        if place.is_empty() {
            Ok(())
        } else {
            write!(f, "\n    at {place}")
        }
    }
}

impl std::error::Error for Fault {}
