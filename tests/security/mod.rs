//! Authentication, encryption, limits on what a client can make a server do, and what gets out.

mod mutual_tls;
mod request_limits;
mod sharing;
mod terminal;
