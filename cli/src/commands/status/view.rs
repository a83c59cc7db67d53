//! The live view: one screen that shows a watched run, and redraws.
//!
//! - `state` is what the view knows, and changes with each status and each of the `keys`.
//! - `layout` draws it as a `header` and four panels: `curves`, `workers`, `messages` and `completions`.
//! - This module connects them to the coordinator, the terminal and the process's `signals`.

mod chart;
mod completions;
mod curves;
mod header;
mod keys;
mod layout;
mod messages;
mod signals;
mod state;
mod style;
#[cfg(test)]
mod tests;
mod workers;

use std::{
    cell::RefCell,
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use ratatui_core::layout::Size;
use tina_proto::v1::{RunStatus, WatchStatusRequest};
use tokio::time::sleep;

use self::{
    keys::Key,
    signals::{Signal, Signals},
    state::ViewState,
};
use super::{text, watch::Watcher};
use crate::{
    Failure,
    cluster::target::Target,
    terminal::{
        capabilities,
        tty::{self, Tty},
    },
};

/// How often the keys and the terminal's size are read.
const TICK: Duration = Duration::from_millis(50);
/// The time between frames, unless a key is pressed or the terminal is resized.
const FRAME_INTERVAL: Duration = Duration::from_millis(500);
/// The size of a terminal that doesn't know its own, such as a serial console.
const DEFAULT_SIZE: Size = Size::new(80, 24);

/// Whether a person is at a terminal that can show the view.
pub(super) fn is_available() -> bool {
    io::stdin().is_terminal()
        && io::stdout().is_terminal()
        && tty::is_foreground()
        && capabilities::has_full_screen()
}

/// Shows the run until it ends or the user quits. Then prints its last status, and returns it.
pub(super) async fn follow(target: &Target) -> Result<RunStatus, Failure> {
    let state = RefCell::new(ViewState::new(Instant::now()));
    let watcher = Watcher {
        request: WatchStatusRequest {
            interval_ms: FRAME_INTERVAL.as_millis() as u32,
            live_view: true,
            ..WatchStatusRequest::default()
        },
        on_status: &mut |status| {
            state.borrow_mut().update(status, Instant::now());
            Ok(())
        },
        on_saving: &mut |status| state.borrow_mut().update(status.clone(), Instant::now()),
    };

    let mut signals = Signals::new()?;
    let mut console = Console::new()?;
    let closed = tokio::select! {
        ending = watcher.follow(target) => match ending {
            Ok(ending) => {
                console.close(Some(&ending.status));
                return ending.into_result();
            }
            Err(error) => Err(error),
        },
        closed = console.interact(&state, &mut signals) => closed,
    };

    let last = state.into_inner().into_newest_status();
    console.close(last.as_ref());
    if let Closed::BySignal(number) = closed? {
        signals::act_by_default(number);
    }
    Ok(last.unwrap_or_default())
}

enum Closed {
    ByKey,
    BySignal(libc::c_int),
}

/// The terminal, with what it shows.
struct Console {
    tty: Tty,
    /// The size and time of the last frame, unless another is due at once.
    last_frame: Option<(Size, Instant)>,
}

impl Console {
    fn new() -> io::Result<Self> {
        Ok(Self {
            tty: Tty::new()?,
            last_frame: None,
        })
    }

    async fn interact(
        &mut self,
        state: &RefCell<ViewState>,
        signals: &mut Signals,
    ) -> Result<Closed, Failure> {
        loop {
            let result = tokio::select! {
                biased;
                signal = signals.next() => self.handle_signal(signal),
                () = sleep(TICK) => self.tick(&mut state.borrow_mut()),
            };
            match result {
                Ok(None) => {}
                Ok(Some(closed)) => return Ok(closed),
                // The terminal has been closed, and its signal may still be on the way.
                Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                    return Ok(Closed::BySignal(libc::SIGHUP));
                }
                Err(error) => {
                    let remedy = "add `| cat` to print lines instead";
                    return Err(format!("can't draw the live view: {error}; {remedy}").into());
                }
            }
        }
    }

    fn handle_signal(&mut self, signal: Signal) -> io::Result<Option<Closed>> {
        match signal {
            Signal::End(number) => return Ok(Some(Closed::BySignal(number))),
            Signal::Suspend => {
                tty::leave();
                signals::act_by_default(libc::SIGTSTP);
            }
            // SIGSTOP can't be caught, so a shell may have used the terminal meanwhile.
            Signal::Continue => {
                if tty::is_entered() && tty::is_foreground() {
                    self.enter()?;
                } else {
                    tty::leave();
                }
            }
        }
        Ok(None)
    }

    fn tick(&mut self, state: &mut ViewState) -> io::Result<Option<Closed>> {
        let now = Instant::now();
        if !tty::is_foreground() || !state.has_something_to_show(now) {
            return Ok(None);
        }
        if !tty::is_entered() {
            self.enter()?;
        }

        while let Some(key) = self.tty.next_key()? {
            match keys::meaning(key) {
                None => continue,
                Some(Key::Quit) => return Ok(Some(Closed::ByKey)),
                Some(Key::Redraw) => self.tty.invalidate(),
                Some(Key::Navigate(navigation)) => state.navigate(navigation),
                Some(Key::Signal(signal)) => {
                    tty::leave_with_signal(signal)?;
                    return Ok(None);
                }
            }
            self.last_frame = None;
        }

        let size = tty::window_size(io::stdout()).unwrap_or(DEFAULT_SIZE);
        let is_current = |(drawn, at)| drawn == size && now - at < FRAME_INTERVAL;
        if !self.last_frame.is_some_and(is_current) {
            self.tty.draw(layout::draw(state, size, now))?;
            self.last_frame = Some((size, now));
        }
        Ok(None)
    }

    fn enter(&mut self) -> io::Result<()> {
        self.last_frame = None;
        self.tty.enter()
    }

    /// Gives the terminal back, and leaves the summary of `last` on it, unless it has been closed.
    fn close(self, last: Option<&RunStatus>) {
        tty::leave();
        if let Some(status) = last {
            let _ = crate::output::write(&text::to_text(status));
        }
    }
}
