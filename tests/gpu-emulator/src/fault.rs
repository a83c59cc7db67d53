//! What a kernel or its caller did wrong, and where.

use std::fmt;

/// The kinds of faults, each with a test of its own in `tests/faults.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// Outside of every allocation, or in one that was freed.
    OutOfBounds,
    /// An address that is no multiple of what is read or written there.
    Misaligned,
    /// Read, though nobody wrote it.
    Unwritten,
    /// Two threads, no barrier between them, and one of them writes.
    Race,
    /// Two streams, no event between them, and one of them writes.
    Unordered,
    /// Bytes of a `cp.async` that nobody waited for.
    CopyInFlight,
    /// A barrier, shuffle or matrix instruction that not all of its threads reach.
    Diverged,
    /// Memory that was never given back.
    Leak,
    /// Pinned memory that the host changed or freed before the GPU was done with it.
    HostMemory,
    /// A launch, call or PTX text that a driver would refuse, or that the emulator doesn't know.
    Refused,
}

/// A fault with its story. Boxed, since kernels return millions of results that have none.
#[derive(Clone, Debug)]
pub struct Fault(Box<FaultDetails>);

#[derive(Clone, Debug)]
struct FaultDetails {
    kind: FaultKind,
    what: String,
    lane: Option<usize>,
    place: String,
}

/// A result with a fault.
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

    /// Says which lane of its warp did it.
    #[cold]
    pub(crate) fn in_lane(mut self, lane: usize) -> Self {
        self.0.lane = Some(lane);
        self
    }

    /// Says where: the kernel, or its instruction.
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

    /// Replaces where, by a longer story of it.
    pub(crate) fn over(mut self, place: String) -> Self {
        self.0.place = place;
        self
    }

    /// What kind it is.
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
