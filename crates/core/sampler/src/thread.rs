//! Runs an engine on its own thread, with a channel for commands and one for events.
//!
//! In simulation tests, an async task replaces the thread, and the simulator decides how long a
//! decoding step takes.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    thread,
};

use tina_base::threads;
use tina_proto::v1::{PassCost, PolicyVersion};
use tokio::{
    runtime,
    sync::{
        Notify,
        mpsc::{self, error::TryRecvError},
        watch,
    },
    time::Instant,
};

use crate::{
    engine::{Engine, Gauges},
    pass_meter::PassMeter,
    request::{Event, PolicyAdapter, Request},
};

/// A command to an engine on another thread. Each calls a method of [`Engine`].
#[derive(Debug)]
pub enum EngineCommand {
    /// Calls [`Engine::submit`].
    Submit {
        request: Arc<Request>,
        /// The indices of the completions to sample.
        indices: Vec<u32>,
    },
    /// Calls [`Engine::cancel`].
    Cancel {
        /// The id of the request.
        id: u64,
        /// The indices of the completions to drop, or an empty list for all.
        indices: Vec<u32>,
    },
    /// Calls [`Engine::load_adapter`].
    LoadAdapter(Box<PolicyAdapter>),
    /// Calls [`Engine::rename_adapter`].
    RenameAdapter(PolicyVersion),
}

impl EngineCommand {
    fn run(self, engine: &mut Engine) {
        match self {
            Self::Submit { request, indices } => engine.submit(&request, &indices),
            Self::Cancel { id, indices } => engine.cancel(id, &indices),
            Self::LoadAdapter(adapter) => engine.load_adapter(*adapter),
            Self::RenameAdapter(version) => engine.rename_adapter(version),
        }
    }
}

/// A handle to an engine that runs on its own thread. Dropping the handle stops the thread after
/// its current step.
#[derive(Debug)]
pub struct EngineThread {
    commands: mpsc::UnboundedSender<EngineCommand>,
    events: mpsc::UnboundedReceiver<Event>,
    gauges: Arc<Gauges>,
    pass_cost: watch::Receiver<Option<PassCost>>,
    idle_after_cancel: Arc<Notify>,
}

impl EngineThread {
    /// Moves the engine to its own thread. The channels have no bound, because there is at most one
    /// event for each requested sample, or for each token.
    ///
    /// # Errors
    /// Fails if the system can't start a thread.
    pub fn start(engine: Engine) -> io::Result<Self> {
        Self::start_with_pauses(engine, watch::channel(0).1)
    }

    /// Like [`EngineThread::start`], but the engine begins no forward pass while `pauses` is above 0.
    /// It keeps its KV cache meanwhile, and still carries out commands.
    ///
    /// # Errors
    /// Fails if the system can't start a thread.
    pub fn start_with_pauses(engine: Engine, pauses: watch::Receiver<usize>) -> io::Result<Self> {
        let (commands, inbox) = mpsc::unbounded_channel();
        let (outbox, events) = mpsc::unbounded_channel();
        let gauges = engine.gauges();
        let (measured, pass_cost) = watch::channel(None);
        let idle_after_cancel = Arc::new(Notify::new());
        let mut driver = Driver {
            idle_after_cancel: Arc::clone(&idle_after_cancel),
            engine,
            inbox,
            outbox,
            pauses,
            has_cancelled: false,
            meter: PassMeter::default(),
            measured,
        };

        match threads::simulated_host() {
            None => {
                let runtime = runtime::Builder::new_current_thread().build()?;
                let thread = thread::Builder::new().name("engine".to_owned());
                thread.spawn(move || {
                    while runtime.block_on(driver.wait_for_work()) {
                        driver.step(Instant::now());
                    }
                })?;
            }
            Some(host) => {
                threads::spawn(async move {
                    while driver.wait_for_work().await {
                        let started = Instant::now();
                        tokio::time::sleep(host.duration()).await;
                        driver.step(started);
                    }
                });
            }
        }

        Ok(Self {
            commands,
            events,
            gauges,
            pass_cost,
            idle_after_cancel,
        })
    }

    /// Sends a command. Returns false if the engine has stopped.
    pub fn send(&self, command: EngineCommand) -> bool {
        self.commands.send(command).is_ok()
    }

    /// Returns the next event, or `None` if the engine has stopped. This is safe to cancel.
    pub async fn event(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    pub fn gauges(&self) -> &Gauges {
        &self.gauges
    }

    /// Returns a signal that is notified when the engine is idle after a cancellation. By then it
    /// has freed the GPU memory that it shares with a learner.
    pub fn idle_after_cancel(&self) -> Arc<Notify> {
        Arc::clone(&self.idle_after_cancel)
    }

    /// The measured cost of a forward pass, or `None` before the first pass.
    pub fn pass_cost(&self) -> Option<PassCost> {
        *self.pass_cost.borrow()
    }
}

struct Driver {
    engine: Engine,
    inbox: mpsc::UnboundedReceiver<EngineCommand>,
    outbox: mpsc::UnboundedSender<Event>,
    pauses: watch::Receiver<usize>,
    idle_after_cancel: Arc<Notify>,
    /// Whether a sample was cancelled since the engine was last idle.
    has_cancelled: bool,
    meter: PassMeter,
    measured: watch::Sender<Option<PassCost>>,
}

impl Driver {
    /// Carries out commands until none is queued and the engine has a pass to run. Returns false if
    /// the command channel is closed.
    async fn wait_for_work(&mut self) -> bool {
        loop {
            match self.inbox.try_recv() {
                Ok(command) => {
                    self.run(command);
                    continue;
                }
                Err(TryRecvError::Disconnected) => return false,
                Err(TryRecvError::Empty) => {}
            }

            if *self.pauses.borrow_and_update() > 0 {
                // The coordinator must hear of a loaded adapter, or it would think the load overdue.
                let events = self.engine.take_events();
                self.send(events);
            } else if !self.engine.is_idle() {
                return true;
            }

            tokio::select! {
                biased;
                command = self.inbox.recv() => match command {
                    Some(command) => self.run(command),
                    None => return false,
                },
                Ok(()) = self.pauses.changed() => {}
            }
        }
    }

    fn run(&mut self, command: EngineCommand) {
        self.has_cancelled |= matches!(command, EngineCommand::Cancel { .. });
        command.run(&mut self.engine);
        self.notify_if_idle();
    }

    fn notify_if_idle(&mut self) {
        if self.has_cancelled && self.engine.is_idle() {
            self.has_cancelled = false;
            self.idle_after_cancel.notify_one();
        }
    }

    /// Runs one step of the engine, and measures it from `started` on.
    fn step(&mut self, started: Instant) {
        let gauges = self.engine.gauges();
        let before = gauges.rows.load(Ordering::Relaxed);
        let kv_bytes = gauges.kv_bytes.load(Ordering::Relaxed);
        let events = self.engine.step();
        let rows = gauges.rows.load(Ordering::Relaxed) - before;
        if rows > 0 {
            let seconds = started.elapsed().as_secs_f64();
            self.meter.record(rows, kv_bytes, seconds);
            self.measured.send_replace(self.meter.cost());
        }
        self.send(events);
    }

    fn send(&mut self, events: Vec<Event>) {
        for event in events {
            // A send error is ignored. It means that the engine's handle was dropped, so the thread
            // will stop when it next reads the command channel.
            let _ = self.outbox.send(event);
        }
        self.notify_if_idle();
    }
}
