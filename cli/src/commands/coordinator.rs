//! `tina coordinator`: runs only the coordinator. In all else it is `tina up`.

use super::up::{self, Processes, RunArgs};
use crate::Failure;

pub(crate) async fn run(args: &RunArgs) -> Result<(), Failure> {
    up::train(args, Processes::CoordinatorOnly).await
}
