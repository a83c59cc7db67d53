//! The devices that can compute a model, as users name them, and where their libraries are
//! installed. `crates/engine/model` opens a device.

mod libraries;
mod name;

pub use libraries::{PYTHON_VARIABLE, SEARCHED_PLACES, nvidia_libraries, python};
pub use name::{DeviceName, Hardware, UnknownDevice};
