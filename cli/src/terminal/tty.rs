//! Takes a terminal over for a full-screen view, and gives it back as it was.
//!
//! Ctrl-C and Ctrl-Z remain signals, so a shell sees them as it does with any other command.

#![allow(unsafe_code, reason = "terminals are controlled through C functions")]

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    mem::MaybeUninit,
    os::fd::{AsFd, AsRawFd as _},
    panic,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use ratatui_core::layout::Size;

/// Switches to the alternate screen, hides the cursor, and turns line wrapping off.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[0m\x1b[?7h\x1b[?25h\x1b[?1049l";

/// The terminal is given back on drop, and before a panic prints its message.
pub(crate) struct Tty {
    input: File,
    output: File,
    /// The terminal's own modes, while it is taken over.
    saved: Mutex<Option<libc::termios>>,
}

impl Tty {
    /// Leaves the terminal as it is until [`Tty::enter`].
    pub(crate) fn new(input: impl AsFd, output: impl AsFd) -> io::Result<Arc<Self>> {
        let tty = Arc::new(Self {
            input: input.as_fd().try_clone_to_owned()?.into(),
            output: output.as_fd().try_clone_to_owned()?.into(),
            saved: Mutex::new(None),
        });

        // The message would otherwise vanish with the alternate screen.
        let in_hook = Arc::downgrade(&tty);
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            if let Some(tty) = in_hook.upgrade() {
                tty.leave();
            }
            report(panic);
        }));
        Ok(tty)
    }

    fn saved(&self) -> MutexGuard<'_, Option<libc::termios>> {
        self.saved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_entered(&self) -> bool {
        self.saved().is_some()
    }

    pub(crate) fn is_foreground(&self) -> bool {
        is_foreground(&self.output)
    }

    pub(crate) fn size(&self) -> Option<Size> {
        window_size(&self.output)
    }

    /// May be repeated, because a shell resets the terminal when it sees this process stopped.
    pub(crate) fn enter(&self) -> io::Result<()> {
        let mut saved = self.saved();
        let mut modes = match *saved {
            Some(modes) => modes,
            None => *saved.insert(read_modes(&self.input)?),
        };

        modes.c_lflag &= !(libc::ICANON | libc::ECHO);
        // Ctrl-S would block the next frame, and with it the handling of signals.
        modes.c_iflag &= !libc::IXON;
        // A read returns at once, with or without keys.
        modes.c_cc[libc::VMIN] = 0;
        modes.c_cc[libc::VTIME] = 0;
        write_modes(&self.input, &modes)?;
        self.write(ENTER)
    }

    /// Errors are ignored, because the terminal may have been closed.
    pub(crate) fn leave(&self) {
        let Some(modes) = self.saved().take() else {
            return;
        };
        let _ = self.write(LEAVE);
        // A background job that changes the modes is stopped, and its shell has already reset them.
        if self.is_foreground() {
            let _ = write_modes(&self.input, &modes);
        }
    }

    pub(crate) fn write(&self, text: &str) -> io::Result<()> {
        (&self.output).write_all(text.as_bytes())
    }

    /// Returns what has been typed since the last call. The terminal must have been entered.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let mut typed = vec![0; 4096];
        let length = (&self.input).read(&mut typed)?;
        typed.truncate(length);
        Ok(typed)
    }
}

impl Drop for Tty {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Whether this process may use the terminal. That is also so if the terminal has no job control.
pub(crate) fn is_foreground(terminal: impl AsFd) -> bool {
    // SAFETY: the call takes only a descriptor, which is open.
    let foreground = unsafe { libc::tcgetpgrp(terminal.as_fd().as_raw_fd()) };
    foreground <= 0 || foreground == rustix::process::getpgrp().as_raw_nonzero().get()
}

/// Returns `None` if this isn't a terminal, or one that doesn't know its width.
pub(crate) fn window_size(terminal: impl AsFd) -> Option<Size> {
    let mut size = libc::winsize {
        ws_row: 0,
        ws_col: 0,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    let descriptor = terminal.as_fd().as_raw_fd();
    // SAFETY: TIOCGWINSZ writes at most one `winsize`, and `size` outlives the call.
    let result = unsafe { libc::ioctl(descriptor, libc::TIOCGWINSZ, &raw mut size) };
    (result == 0 && size.ws_col > 0).then_some(Size::new(size.ws_col, size.ws_row))
}

fn read_modes(terminal: &File) -> io::Result<libc::termios> {
    let mut modes = MaybeUninit::<libc::termios>::zeroed();
    // SAFETY: the call writes at most one `termios`, and `modes` outlives it.
    if unsafe { libc::tcgetattr(terminal.as_raw_fd(), modes.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the structure has only integers, and all of its bytes have been written.
    Ok(unsafe { modes.assume_init() })
}

fn write_modes(terminal: &File, modes: &libc::termios) -> io::Result<()> {
    // SAFETY: the call only reads `modes`, which outlives it.
    if unsafe { libc::tcsetattr(terminal.as_raw_fd(), libc::TCSANOW, modes) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{os::fd::FromRawFd as _, ptr::null_mut, thread};

    use super::*;

    #[test]
    fn a_panic_on_any_thread_gives_the_terminal_back() {
        let (mut controller, mut terminal) = (0, 0);
        let (first, second) = (&raw mut controller, &raw mut terminal);
        // SAFETY: the first two pointers are valid for writing, and the others may be null.
        let status = unsafe { libc::openpty(first, second, null_mut(), null_mut(), null_mut()) };
        assert_eq!(status, 0);
        // SAFETY: both descriptors have just been opened, and nothing else owns them.
        let [mut controller, terminal] =
            [controller, terminal].map(|descriptor| unsafe { File::from_raw_fd(descriptor) });
        let modes = || read_modes(&terminal).unwrap().c_lflag;
        let before = modes();

        let tty = Tty::new(&terminal, &terminal).unwrap();
        tty.enter().unwrap();
        assert_ne!(modes(), before);
        thread::spawn(|| panic!("a bug")).join().unwrap_err();
        assert_eq!(modes(), before);

        let mut written = [0; ENTER.len() + LEAVE.len()];
        controller.read_exact(&mut written).unwrap();
        assert!(written.ends_with(LEAVE.as_bytes()));
    }
}
