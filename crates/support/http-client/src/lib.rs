//! Blocking HTTP clients for the services outside a cluster.
//!
//! - [`hub`] downloads from the Hugging Face Hub and uploads to it.
//! - [`openai`] calls OpenAI-compatible servers, such as LLM judges and teachers.
//! - `request` has the timeouts, TLS settings and errors that both share, and `retry` their retries.

pub mod hub;
pub mod openai;
mod request;
mod retry;
