//! Builds the messages that announce when a worker or the learner joins, leaves or is lost.

use tina_proto::v1;

use crate::{Address, Command, Scheduler, workers::condition::WorkerCondition};

/// How a worker or the learner stopped being part of the run.
#[derive(Clone, Debug)]
pub(crate) enum Departure {
    /// The process was asked to exit, and sent a Goodbye message before disconnecting.
    Left,
    /// The worker has finished its samples and was told to exit, as an operator had asked.
    Drained,
    /// The process crashed, became unreachable or was disconnected. The string describes what
    /// happened.
    Lost(String),
    /// The worker had been refused, for this reason.
    Refused(String),
}

impl Departure {
    pub(crate) fn condition(&self) -> WorkerCondition<'_> {
        match self {
            Self::Left | Self::Drained => WorkerCondition::Left,
            Self::Lost(reason) => WorkerCondition::Lost(reason),
            Self::Refused(reason) => WorkerCondition::Refused(reason),
        }
    }

    /// Describes the departure for a log message. The text follows the name of the worker or
    /// learner.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Left | Self::Refused(_) => "left".to_owned(),
            Self::Drained => "was drained".to_owned(),
            Self::Lost(reason) => format!("was lost: {reason}"),
        }
    }

    /// Returns the command that shows `line`. A loss is a warning, so that it is still visible
    /// after the run.
    pub(crate) fn announce(&self, line: String) -> Command {
        match self {
            Self::Lost(_) => Command::Warn(line),
            Self::Left | Self::Drained | Self::Refused(_) => Command::Announce(line),
        }
    }
}

/// Describes a newly connected worker or learner for a log message, such as `joined (cuda:1, HOST
/// pid 123)`. The text follows the name of the worker or learner.
pub(crate) fn describe_join(device: Option<&v1::DeviceInfo>, address: &Address) -> String {
    let device = device.map_or("unknown device", |info| &info.device);
    let process = match address.process.rsplit_once(':') {
        Some((host, pid)) => format!("{host} pid {pid}"),
        None => address.process.clone(),
    };
    format!("joined ({}, {process})", device.escape_debug())
}

impl Scheduler {
    /// Describes that a worker joined, left or was lost. Update the list of workers first, because
    /// the text includes the number of workers.
    pub(crate) fn describe_worker(&self, id: &str, change: &str) -> String {
        let connected = match self.workers.open.len() {
            1 => "1 worker".to_owned(),
            count => format!("{count} workers"),
        };
        format!("worker {id} {change}; {connected} connected")
    }

    pub(crate) fn announce_worker_departure(&mut self, id: &str, departure: &Departure) {
        let line = self.describe_worker(id, &departure.describe());
        self.out.push(departure.announce(line));
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{
        Event,
        tests::{LEARNER, SchedulerFixture, plan, version},
    };

    fn announcements(commands: &[Command]) -> Vec<&str> {
        let lines = commands.iter().filter_map(|command| match command {
            Command::Announce(line) | Command::Warn(line) => Some(line.as_str()),
            _ => None,
        });
        lines.collect()
    }

    #[test]
    fn a_join_is_announced_with_device_and_process() {
        let mut fixture = SchedulerFixture::new(plan());
        let commands = fixture.send(Event::WorkerHello {
            stream: 0,
            address: Address {
                process: "node-2:4711".into(),
                peer: None,
            },
            hello: v1::WorkerHello {
                worker_id: "w".into(),
                device: Some(v1::DeviceInfo {
                    device: "cuda:1".into(),
                    ..Default::default()
                }),
                ..Default::default()
            },
            max_slots: 8,
        });
        assert_eq!(
            announcements(commands),
            ["worker w joined (cuda:1, node-2 pid 4711); 1 worker connected"]
        );
    }

    #[test]
    fn a_departure_differs_from_a_loss_and_is_announced_once() {
        let mut fixture = SchedulerFixture::with_workers(&[4, 4]);
        let commands = fixture.send(Event::Left(0));
        assert_eq!(
            announcements(commands),
            ["worker w0 left; 1 worker connected"]
        );
        // A worker's stream always closes after its Goodbye message, so the scheduler gets both
        // events.
        let commands = fixture.send(Event::Lost(0, "closed".into()));
        assert!(announcements(commands).is_empty());
        assert_eq!(fixture.status("w0").state, "left");
        assert_eq!(fixture.status("w0").state_code(), v1::WorkerState::Left);

        let commands = fixture.send(Event::Lost(1, "the connection broke".into()));
        assert_eq!(
            announcements(commands),
            ["worker w1 was lost: the connection broke; 0 workers connected"]
        );
        assert_matches!(fixture.commands[0], Command::Warn(_));
        assert_eq!(fixture.status("w1").state, "lost: the connection broke");
        assert_eq!(fixture.status("w1").state_code(), v1::WorkerState::Lost);
        assert_eq!(
            announcements(fixture.send(Event::Left(LEARNER))),
            ["learner left"]
        );
    }

    #[test]
    fn the_samples_of_a_worker_that_left_go_to_another() {
        let mut fixture = SchedulerFixture::with_workers(&[8]);
        fixture.worker_joins(1, 8, "cpu-x");
        fixture.send(Event::Left(0));
        fixture.loads(1, version(0), &[-1.0, -2.0]);
        assert_eq!(fixture.status("w1").slots_used, 8);
    }
}
