//! Datasets: how they are read, what `tina init` makes of them, their size limits, and synthetic data.

mod detection;
mod encodings;
mod hub;
mod published;
mod round_trip;
mod rows;
mod same_rows;
mod size_limits;
mod synthetic;
mod tables;
mod tasks;
