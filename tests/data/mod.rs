//! Datasets: how `tina init` reads them, their size limits, and synthetic data.

mod detection;
mod hub;
mod size_limits;
mod synthetic;
mod tables;
mod tasks;
