//! Killed processes, broken networks, full disks and damaged files.

mod chaos;
mod checkpoints;
mod crashes;
mod disk_full;
mod kills;
mod lost_workers;
mod simulation;
