//! Warnings about requests, which clients repeat thousands of times.

use std::sync::{Mutex, PoisonError};

/// Later warnings are dropped, because clients choose the names that they contain.
const MAX_WARNINGS: usize = 32;
const MAX_CHARACTERS: usize = 1000;

/// Logs a warning, unless this process has logged it before.
pub fn warn_once(warning: &str) {
    static LOGGED: Mutex<Vec<String>> = Mutex::new(Vec::new());

    let warning: String = warning.chars().take(MAX_CHARACTERS).collect();
    let mut logged = LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
    if logged.len() < MAX_WARNINGS && !logged.contains(&warning) {
        tracing::warn!("{warning}");
        logged.push(warning);
    }
}
