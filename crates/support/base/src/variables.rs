//! Keeps the user's other processes, such as the commands of a policy, from reading the environment
//! variables of Tina's processes in `/proc`. Only Linux has that file.

use std::{
    env, io,
    sync::atomic::{AtomicBool, Ordering},
};

/// Starting a program makes its variables readable again, so this one tells it to hide them.
const HIDE_VARIABLE: &str = "TINA_HIDE_VARIABLES";

static ARE_HIDDEN: AtomicBool = AtomicBool::new(false);

/// Hides this process's variables. It then writes no core dump, and a debugger can't attach to it.
#[allow(unsafe_code, reason = "the standard library has no prctl")]
pub fn hide() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    // SAFETY: this operation takes only integers.
    if unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0 as libc::c_ulong) } != 0 {
        return Err(io::Error::last_os_error());
    }
    ARE_HIDDEN.store(true, Ordering::Relaxed);
    Ok(())
}

/// Hides this process's variables if its parent has hidden its own.
pub fn hide_like_parent() -> io::Result<()> {
    match env::var_os(HIDE_VARIABLE) {
        Some(_) => hide(),
        None => Ok(()),
    }
}

/// Returns the variable to give to a child process of Tina's own.
pub fn for_child() -> Option<(&'static str, &'static str)> {
    ARE_HIDDEN
        .load(Ordering::Relaxed)
        .then_some((HIDE_VARIABLE, "1"))
}
