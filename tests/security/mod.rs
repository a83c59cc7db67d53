//! Authentication, encryption, limits on what a client can make a server do, and what gets out.

#[cfg(target_os = "linux")]
mod local_users;
mod mutual_tls;
mod passwords;
mod permissions;
mod request_limits;
mod sharing;
mod terminal;
