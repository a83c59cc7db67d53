//! Runs an engine on its own thread, with a channel for commands and one for events.
//!
//! In simulation tests, an async task replaces the thread, and the simulator decides how long a
//! decoding step takes.

use std::{io, sync::Arc, thread};

use tina_net::platform;
use tina_proto::v1::PolicyVersion;
use tokio::sync::mpsc;

use crate::{
    engine::{Engine, Gauges},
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
}

impl EngineThread {
    /// Moves the engine to its own thread. The channels have no bound, because there is at most one
    /// event for each requested sample, or for each token.
    ///
    /// # Errors
    /// Fails if the system can't start a thread.
    pub fn start(engine: Engine) -> io::Result<Self> {
        let (commands, mut inbox) = mpsc::unbounded_channel();
        let (outbox, events) = mpsc::unbounded_channel();
        let gauges = engine.gauges();
        let mut driver = Driver { engine, outbox };
        match platform::world() {
            None => {
                let thread = thread::Builder::new().name("engine".to_owned());
                thread.spawn(move || {
                    while driver.take(&mut inbox, mpsc::UnboundedReceiver::blocking_recv) {
                        driver.step();
                    }
                })?;
            }
            Some(world) => {
                tokio::spawn(async move {
                    loop {
                        let first = if driver.engine.is_idle() {
                            inbox.recv().await
                        } else {
                            None
                        };
                        if !driver.take(&mut inbox, |_| first) {
                            return;
                        }
                        tokio::time::sleep(world.duration()).await;
                        driver.step();
                    }
                });
            }
        }
        Ok(Self {
            commands,
            events,
            gauges,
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
}

type Inbox = mpsc::UnboundedReceiver<EngineCommand>;

struct Driver {
    engine: Engine,
    outbox: mpsc::UnboundedSender<Event>,
}

impl Driver {
    /// Runs all queued commands. An idle engine first blocks in `wait`. Returns false if the
    /// channel is closed.
    fn take(
        &mut self,
        inbox: &mut Inbox,
        wait: impl FnOnce(&mut Inbox) -> Option<EngineCommand>,
    ) -> bool {
        if self.engine.is_idle() {
            match wait(inbox) {
                Some(command) => command.run(&mut self.engine),
                None => return false,
            }
        }
        loop {
            match inbox.try_recv() {
                Ok(command) => command.run(&mut self.engine),
                Err(mpsc::error::TryRecvError::Empty) => return true,
                Err(mpsc::error::TryRecvError::Disconnected) => return false,
            }
        }
    }

    fn step(&mut self) {
        for event in self.engine.step() {
            // A send error is ignored. It means that the engine's handle was dropped, so the thread
            // will stop when it next reads the command channel.
            let _ = self.outbox.send(event);
        }
    }
}
