//! Authentication, encryption, and limits on what a client can make a server do.

mod mutual_tls;
mod request_limits;
