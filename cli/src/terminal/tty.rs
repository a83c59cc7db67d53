//! Takes the terminal over for a full-screen view, and gives it back as it was.

use std::{
    io::{self, BufWriter},
    os::fd::AsFd,
    panic,
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, Sender},
    },
    thread,
    time::Duration,
};

use crossterm::{
    cursor::{Hide, Show},
    event::{self, Event, KeyEvent},
    execute,
    style::Colored,
    terminal::{self, DisableLineWrap, EnableLineWrap, EnterAlternateScreen, LeaveAlternateScreen},
};
use ratatui_core::{
    backend::Backend as _,
    buffer::Buffer,
    layout::Size,
    style::{Color, Style},
};
use ratatui_crossterm::CrosstermBackend;
use rustix::{
    process::{self, Signal},
    termios,
};

/// How often the thread that reads keys checks that the terminal is still taken over.
const KEY_POLL: Duration = Duration::from_millis(50);

static IS_ENTERED: AtomicBool = AtomicBool::new(false);

/// The terminal of standard input and output. It is given back on drop, and before a panic prints
/// its message.
pub(crate) struct Tty {
    keys: Receiver<io::Result<KeyEvent>>,
    /// What the terminal shows, if that is known.
    shown: Option<Buffer>,
}

impl Tty {
    /// Leaves the terminal as it is until [`Tty::enter`].
    pub(crate) fn new() -> io::Result<Self> {
        // The message would otherwise vanish with the alternate screen.
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            leave();
            report(panic);
        }));

        // crossterm's read doesn't return while a key is incomplete, nor once the terminal is closed.
        let (sender, keys) = mpsc::channel();
        let reader = thread::Builder::new().name("keys".to_owned());
        reader.spawn(move || {
            if let Err(error) = send_keys(&sender) {
                let _ = sender.send(Err(error));
            }
        })?;
        Ok(Self { keys, shown: None })
    }

    /// May be repeated, because a shell resets the terminal when it sees this process stopped.
    pub(crate) fn enter(&mut self) -> io::Result<()> {
        self.invalidate();
        terminal::disable_raw_mode()?;
        terminal::enable_raw_mode()?;
        IS_ENTERED.store(true, Ordering::SeqCst);
        execute!(io::stdout(), EnterAlternateScreen, Hide, DisableLineWrap)
    }

    /// Returns the next key that has been pressed, without waiting for one.
    pub(crate) fn next_key(&self) -> io::Result<Option<KeyEvent>> {
        self.keys.try_recv().ok().transpose()
    }

    /// The next frame is drawn whole.
    pub(crate) fn invalidate(&mut self) {
        self.shown = None;
    }

    /// Writes only the changed cells, which keeps a slow connection responsive.
    pub(crate) fn draw(&mut self, mut frame: Buffer) -> io::Result<()> {
        // With NO_COLOR, crossterm resets all attributes at each change of colour, and so removes bold.
        if Colored::ansi_color_disabled_memoized() {
            frame.set_style(frame.area, Style::new().fg(Color::Reset).bg(Color::Reset));
        }

        let mut backend = CrosstermBackend::new(BufWriter::new(io::stdout()));
        let shown = match self.shown.take() {
            Some(shown) if shown.area == frame.area => shown,
            _ => {
                backend.clear()?;
                Buffer::empty(frame.area)
            }
        };
        backend.draw(shown.diff_iter(&frame))?;
        self.shown = Some(frame);
        backend.flush()
    }
}

impl Drop for Tty {
    fn drop(&mut self) {
        leave();
    }
}

fn send_keys(sender: &Sender<io::Result<KeyEvent>>) -> io::Result<()> {
    loop {
        // A background job that reads the terminal is stopped.
        if !is_entered() || !is_foreground() {
            thread::sleep(KEY_POLL);
        } else if event::poll(KEY_POLL)?
            && let Event::Key(key) = event::read()?
            && sender.send(Ok(key)).is_err()
        {
            return Ok(());
        }
    }
}

pub(crate) fn is_entered() -> bool {
    IS_ENTERED.load(Ordering::SeqCst)
}

/// Gives the terminal back. Errors are ignored, because it may have been closed.
pub(crate) fn leave() {
    if !IS_ENTERED.swap(false, Ordering::SeqCst) {
        return;
    }
    let _ = execute!(io::stdout(), EnableLineWrap, Show, LeaveAlternateScreen);
    // A background job that changes the modes is stopped, and its shell has already reset them.
    if is_foreground() {
        let _ = terminal::disable_raw_mode();
    }
}

/// Gives the terminal back, and sends a key's signal to the whole job, as the terminal would. A
/// script that has started the view then ends or stops with it.
pub(crate) fn leave_with_signal(signal: Signal) -> io::Result<()> {
    leave();
    match termios::tcgetpgrp(io::stdout()) {
        Ok(job) if job == process::getpgrp() => process::kill_process_group(job, signal)?,
        _ => process::kill_process(process::getpid(), signal)?,
    }
    Ok(())
}

/// Whether this process may use the terminal. That is also so if the terminal has no job control.
pub(crate) fn is_foreground() -> bool {
    let foreground = termios::tcgetpgrp(io::stdout());
    foreground
        .ok()
        .is_none_or(|group| group == process::getpgrp())
}

/// Returns `None` if this isn't a terminal, or one that doesn't know its width.
pub(crate) fn window_size(terminal: impl AsFd) -> Option<Size> {
    let size = termios::tcgetwinsize(terminal).ok()?;
    (size.ws_col > 0).then_some(Size::new(size.ws_col, size.ws_row))
}

#[cfg(test)]
mod tests {
    use std::{env, fs::File, io::Read as _, process::Command};

    use rustix::{
        fs::{Mode, OFlags},
        pty::{self, OpenptFlags},
    };

    use super::*;

    /// The terminal belongs to the whole process, so the test runs itself in one of its own.
    #[test]
    fn a_panic_on_any_thread_gives_the_terminal_back() {
        const IN_TERMINAL: &str = "TINA_TEST_IN_TERMINAL";
        if env::var_os(IN_TERMINAL).is_some() {
            let modes = || termios::tcgetattr(io::stdin()).unwrap().local_modes;
            let before = modes();
            let mut tty = Tty::new().unwrap();
            tty.enter().unwrap();
            assert_ne!(modes(), before);
            thread::spawn(|| panic!("a bug")).join().unwrap_err();
            assert_eq!(modes(), before);
            return;
        }

        let controller = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        pty::grantpt(&controller).unwrap();
        pty::unlockpt(&controller).unwrap();
        let path = pty::ptsname(&controller, Vec::new()).unwrap();
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let open = || rustix::fs::open(&path, flags, Mode::empty()).unwrap();
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["--exact", "--nocapture", thread::current().name().unwrap()])
            .env(IN_TERMINAL, "1")
            .stdin(open())
            .stdout(open())
            .stderr(open())
            .spawn()
            .unwrap();

        // On Linux, the output ends with an error.
        let mut written = Vec::new();
        let _ = File::from(controller).read_to_end(&mut written);
        let written = String::from_utf8_lossy_owned(written);
        assert!(child.wait().unwrap().success(), "{written}");
        let (_, after_view) = written.split_once("\x1b[?1049l").unwrap();
        assert!(after_view.contains("a bug"), "{written}");
    }
}
