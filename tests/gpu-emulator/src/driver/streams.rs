//! Emulates streams, events and CUDA graphs. A graph records the operations of one stream, with the
//! addresses that they had during capture.

use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Instant;

use super::context::{check_current, current_gpu, setting};
use super::{Action, Driver, Failure, Outcome, code, exported, write_output};
use crate::streams::Clock;

pub(super) struct Stream {
    gpu: i32,
    number: usize,
    capture: Option<Capture>,
}

#[derive(Clone)]
pub(super) struct Graph {
    gpu: i32,
    actions: Arc<Vec<Action>>,
}

/// The values of `CUstreamCaptureMode` that restrict other calls. The third one is "relaxed".
const GLOBAL: u32 = 0;
const THREAD_LOCAL: u32 = 1;

struct Capture {
    mode: u32,
    thread: ThreadId,
    actions: Vec<Action>,
    /// Whether a call that can't be captured has invalidated the capture.
    broken: bool,
}

#[derive(Default)]
pub(super) struct Event {
    recorded: Option<(Clock, Instant)>,
    /// Whether the event was recorded on a stream during graph capture.
    captured: bool,
}

impl Driver {
    /// Looks up a stream by its handle. The null, legacy and per-thread handles all refer to one
    /// default stream. It doesn't synchronize implicitly with other streams, so a program that
    /// relies on that gets a fault.
    fn stream(&mut self, handle: usize) -> Outcome<&mut Stream> {
        if handle > 2 {
            let stream = self.streams.get(handle)?;
            check_current("the stream", stream.gpu)?;
            return Ok(stream);
        }
        let handle = match self.current_context()?.default_stream {
            Some(handle) => handle,
            None => self.create_stream()?,
        };
        self.current_context()?.default_stream = Some(handle);
        self.streams.get(handle)
    }

    fn create_stream(&mut self) -> Outcome<usize> {
        let number = self.memory.streams.create();
        Ok(self.streams.add(Stream {
            gpu: current_gpu()?,
            number,
            capture: None,
        }))
    }

    pub(super) fn number(&mut self, handle: usize) -> Outcome<usize> {
        self.stream(handle).map(|stream| stream.number)
    }

    pub(crate) fn is_capturing(&mut self, handle: usize) -> Outcome<bool> {
        Ok(self.stream(handle)?.capture.is_some())
    }

    /// Returns the stream's number, for calls that can't be captured. If the stream is capturing,
    /// this fails and invalidates the capture.
    pub(super) fn not_in_capture(&mut self, handle: usize) -> Outcome<usize> {
        let stream = self.stream(handle)?;
        let Some(capture) = &mut stream.capture else {
            return Ok(stream.number);
        };
        capture.broken = true;
        Err(Failure::new(
            code::CAPTURE_UNSUPPORTED,
            "not allowed while this stream is capturing",
        ))
    }

    /// Fails if a capture forbids this thread the calls that CUDA deems potentially unsafe, such as
    /// allocations. A capture in thread-local mode doesn't restrict other threads.
    pub(crate) fn not_capturing(&mut self) -> Outcome {
        self.invalidate_capture(|capture| match capture.mode {
            GLOBAL => true,
            THREAD_LOCAL => capture.thread == thread::current().id(),
            _ => false,
        })
    }

    /// Fails if a capture conflicts with the current call, and invalidates that capture.
    fn invalidate_capture(&mut self, conflicts: impl Fn(&Capture) -> bool) -> Outcome {
        let mut captures = self
            .streams
            .0
            .values_mut()
            .filter_map(|stream| stream.capture.as_mut());
        let Some(capture) = captures.find(|capture| conflicts(capture)) else {
            return Ok(());
        };
        capture.broken = true;
        Err(Failure::new(
            code::CAPTURE_UNSUPPORTED,
            "not allowed during stream capture",
        ))
    }

    /// Executes an action, or records it if the stream is capturing a graph.
    pub(crate) fn submit(&mut self, handle: usize, action: Action) -> Outcome {
        let stream = self.stream(handle)?;
        if let Some(capture) = &mut stream.capture {
            capture.actions.push(action);
            return Ok(());
        }
        let number = stream.number;
        self.perform(number, &action, false)
    }

    fn host_waits(&mut self, clock: &Clock) -> Outcome {
        self.memory.streams.host_waits(clock);
        self.settle()
    }
}

exported! {
    fn cuStreamCreate(driver, out: *mut usize, _flags: u32) { write_output(out, driver.create_stream()?) }
    fn cuStreamCreateWithPriority(driver, out: *mut usize, _flags: u32, _priority: i32) {
        write_output(out, driver.create_stream()?)
    }
    fn cuStreamDestroy_v2(driver, stream: usize) { driver.streams.remove(stream).map(|_| ()) }
    fn cuStreamSynchronize(driver, stream: usize) {
        let number = driver.not_in_capture(stream)?;
        let clock = driver.memory.streams.record(number);
        driver.host_waits(&clock)
    }
    fn cuCtxSynchronize(driver) {
        // This waits for the capturing stream too, which no mode allows.
        driver.invalidate_capture(|_| true)?;
        driver.memory.streams.host_waits_for_all();
        driver.settle()
    }
    fn cuStreamWaitEvent(driver, handle: usize, event: usize, _flags: u32) {
        let Event { recorded, captured } = driver.events.get(event)?;
        let (clock, captured) = (recorded.as_ref().map(|(clock, _)| clock.clone()), *captured);
        let stream = driver.stream(handle)?;
        match (&mut stream.capture, captured) {
            (Some(_), true) => {}
            (None, false) => {
                let number = stream.number;
                if let Some(clock) = clock {
                    driver.memory.streams.wait(number, &clock);
                }
            }
            (Some(capture), false) => {
                capture.broken = true;
                let message = "a captured stream waits for an event from outside of the graph";
                return Err(Failure::new(code::CAPTURE_ISOLATION, message));
            }
            (None, true) => {
                let message = "the emulator doesn't support graphs that span several streams";
                return Err(Failure::new(code::CAPTURE_UNSUPPORTED, message));
            }
        }
        Ok(())
    }

    fn cuEventCreate(driver, out: *mut usize, _flags: u32) { write_output(out, driver.events.add(Event::default())) }
    fn cuEventDestroy_v2(driver, event: usize) { driver.events.remove(event).map(|_| ()) }
    fn cuEventRecord(driver, event: usize, stream: usize) {
        let stream = driver.stream(stream)?;
        let (number, captured) = (stream.number, stream.capture.is_some());
        let recorded = (!captured).then(|| (driver.memory.streams.record(number), Instant::now()));
        *driver.events.get(event)? = Event { recorded, captured };
        Ok(())
    }
    fn cuEventSynchronize(driver, event: usize) {
        match driver.events.get(event)?.recorded.clone() {
            Some((clock, _)) => driver.host_waits(&clock),
            None => Ok(()),
        }
    }
    fn cuEventQuery(driver, event: usize) {
        match driver.events.get(event)?.recorded.clone() {
            Some((clock, _)) => driver.host_waits(&clock),
            None => Ok(()),
        }
    }
    fn cuEventElapsedTime_v2(driver, out: *mut f32, start: usize, end: usize) {
        let mut time = |event| -> Outcome<Option<Instant>> {
            Ok(driver.events.get(event)?.recorded.as_ref().map(|(_, time)| *time))
        };
        match (time(start)?, time(end)?) {
            (Some(start), Some(end)) => write_output(out, (end - start).as_secs_f32() * 1e3),
            _ => Err(Failure::new(code::INVALID_HANDLE, "an event was never recorded")),
        }
    }

    fn cuStreamBeginCapture_v2(driver, stream: usize, mode: u32) {
        if setting("TINA_GPU_EMULATOR_GRAPHS") == Some(0) {
            return Err(Failure::new(code::NOT_SUPPORTED, "CUDA graphs are disabled"));
        }
        driver.not_in_capture(stream)?;
        let thread = thread::current().id();
        driver.stream(stream)?.capture = Some(Capture { mode, thread, actions: Vec::new(), broken: false });
        Ok(())
    }
    fn cuStreamIsCapturing(driver, stream: usize, out: *mut i32) {
        let status = match &driver.stream(stream)?.capture {
            None => 0,
            Some(capture) => 1 + i32::from(capture.broken),
        };
        write_output(out, status)
    }
    fn cuStreamEndCapture(driver, stream: usize, out: *mut usize) {
        match driver.stream(stream)?.capture.take() {
            Some(Capture { actions, broken: false, .. }) => {
                write_output(out, driver.graphs.add(Graph { gpu: current_gpu()?, actions: Arc::new(actions) }))
            }
            Some(_) => Err(Failure::new(code::CAPTURE_INVALIDATED, "an earlier call invalidated the capture")),
            None => Err(Failure::new(code::INVALID_VALUE, "the stream is not capturing")),
        }
    }
    fn cuGraphInstantiateWithFlags(driver, out: *mut usize, graph: usize, _flags: u64) {
        if driver.failed_instantiations < setting("TINA_GPU_EMULATOR_FAILING_GRAPHS").unwrap_or(0) {
            driver.failed_instantiations += 1;
            return Err(Failure::new(code::OUT_OF_MEMORY, "there is no memory for the graph"));
        }
        let graph = driver.graphs.get(graph)?.clone();
        write_output(out, driver.graphs.add(graph))
    }
    fn cuGraphUpload(driver, graph: usize, _stream: usize) { driver.graphs.get(graph).map(|_| ()) }
    fn cuGraphLaunch(driver, graph: usize, stream: usize) {
        let Graph { gpu, actions } = driver.graphs.get(graph)?.clone();
        check_current("the graph", gpu)?;
        let number = driver.not_in_capture(stream)?;
        if let Some(dry_gpu) = driver.dry_gpus.get_mut(&gpu) {
            dry_gpu.begin_decoding();
        }
        actions.iter().try_for_each(|action| driver.perform(number, action, true))
    }
    fn cuGraphExecDestroy(driver, graph: usize) { driver.graphs.remove(graph).map(|_| ()) }
    fn cuGraphDestroy(driver, graph: usize) { driver.graphs.remove(graph).map(|_| ()) }
}

/// CUDA drivers before 12.8 export the function for the time between two events under this name,
/// without a version suffix.
#[unsafe(no_mangle)]
extern "C" fn cuEventElapsedTime(out: *mut f32, start: usize, end: usize) -> i32 {
    cuEventElapsedTime_v2(out, start, end)
}
