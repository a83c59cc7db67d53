//! Schedules weight sync over NCCL, in which the learner sends new adapters to workers on its
//! machine.
//!
//! 1. A worker that can receive adapters over NCCL includes an NCCL unique id in its Ready message.
//! 2. When workers must load the adapter that an idle learner holds, the learner is first told to
//!    send it to the workers on its machine.
//! 3. Those workers are then told to expect the adapter. A worker that receives nothing fetches the
//!    adapter over gRPC.

use tina_base::{Version, device::DeviceName};
use tina_proto::v1;

use super::{
    Scheduler, early_result::shares_adapter, learner::Learner, types::Command, workers::Worker,
};

impl Scheduler {
    /// Tells workers to load the policy version, if they lack it.
    pub(super) fn request_loads(&mut self, version: Version) {
        // A learner can't send an adapter while it is training.
        let sender = self
            .learner
            .as_ref()
            .filter(|learner| learner.is_idle() && learner.held == Some(version));
        let awaits_upload = self.awaits_upload();
        let mut loads = Vec::new();
        let mut gpu_links = Vec::new();
        for worker in self.workers.open.values_mut() {
            if !worker.is_due_to_load(version, self.plan.sync_deadline, self.now) {
                continue;
            }
            if awaits_upload && !sender.is_some_and(|learner| shares_adapter(worker, learner)) {
                continue;
            }
            // The learner blocks until a worker receives, so a worker that is still busy with an
            // earlier adapter fetches this one over gRPC.
            let is_receptive = worker.loading_since.is_none();
            worker.request_load(self.now);
            let by_gpu_link = is_receptive
                && !worker.gpu_link.is_empty()
                && sender.is_some_and(|learner| are_on_peer_gpus(worker, learner));
            if by_gpu_link {
                gpu_links.push(worker.gpu_link.clone());
            }
            loads.push(Command::LoadAdapter {
                stream: worker.stream,
                version,
                by_gpu_link,
            });
        }
        if let Some(learner) = sender
            && !gpu_links.is_empty()
        {
            let send = Command::SendAdapter(learner.stream, version, gpu_links);
            self.out.push(send);
        }
        self.out.append(&mut loads);
    }
}

/// Returns `None` if the device is unknown.
pub(super) fn device_name(device: Option<&v1::DeviceInfo>) -> Option<DeviceName> {
    device?.device.parse().ok()
}

/// Whether the worker and the learner use different GPUs of the same machine.
fn are_on_peer_gpus(worker: &Worker, learner: &Learner) -> bool {
    let own = device_name(worker.device.as_ref()).and_then(DeviceName::native_gpu);
    let other = device_name(learner.device.as_ref()).and_then(DeviceName::native_gpu);
    let are_gpus = own.is_some() && other.is_some();
    are_gpus && own != other && worker.address.machine() == learner.address.machine()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Address, Event, StreamId,
        tests::{LEARNER, SchedulerFixture, address, plan, version},
    };

    fn device(device: &str) -> Option<v1::DeviceInfo> {
        Some(v1::DeviceInfo {
            device: device.into(),
            ..Default::default()
        })
    }

    fn worker_joins(fixture: &mut SchedulerFixture, stream: StreamId, address: Address, on: &str) {
        let hello = v1::WorkerHello {
            worker_id: format!("w{stream}"),
            ..Default::default()
        };
        fixture.send(Event::WorkerHello {
            stream,
            address,
            hello,
            max_slots: 8,
        });
        let ready = v1::WorkerReady {
            slots: 8,
            device: device(on),
            gpu_link: vec![stream as u8],
            ..Default::default()
        };
        fixture.send(Event::WorkerReady(stream, ready));
    }

    /// Connects workers 1, 2, ... on these devices, and a learner on cuda:0 that has loaded its
    /// model.
    fn ready(devices: &[(&str, &str)]) -> SchedulerFixture {
        let mut fixture = SchedulerFixture::new(plan());
        for (stream, (host, on)) in (1..).zip(devices) {
            worker_joins(&mut fixture, stream, address(host, "10.0.0.1:4711"), on);
        }
        let hello = v1::LearnerHello::default();
        let own = address("a:17", "10.0.0.1:4712");
        fixture.send(Event::LearnerHello(LEARNER, own, hello));
        let ready = Box::new(v1::LearnerReady {
            device: device("cuda:0"),
            ..Default::default()
        });
        fixture.send(Event::LearnerReady(LEARNER, version(0), ready));
        fixture
    }

    /// Returns the NCCL ids to which the learner is told to send its adapter, and the workers that
    /// are told to expect the adapter.
    fn sent(fixture: &SchedulerFixture) -> (Vec<Vec<u8>>, Vec<StreamId>) {
        let links = fixture.commands.iter().find_map(|command| match command {
            Command::SendAdapter(LEARNER, _, links) => Some(links.clone()),
            _ => None,
        });
        let told = fixture.commands.iter().filter_map(|command| match command {
            Command::LoadAdapter {
                stream,
                by_gpu_link: true,
                ..
            } => Some(*stream),
            _ => None,
        });
        (links.unwrap_or_default(), told.collect())
    }

    #[test]
    fn the_learner_sends_to_other_gpus_of_its_machine_and_each_worker_is_told() {
        let fixture = ready(&[
            ("a:1", "cuda:1"),
            ("a:2", "cpu"),
            ("a:3", "cuda"),
            ("b:4", "cuda:2"),
            ("a:5", "cuda:3"),
        ]);
        assert_eq!(sent(&fixture), (vec![vec![1], vec![5]], vec![1, 5]));
        let is_load = |command: &&Command| matches!(command, Command::LoadAdapter { .. });
        let before = fixture
            .commands
            .iter()
            .take_while(|command| !is_load(command));
        let sends = |command: &Command| matches!(command, Command::SendAdapter(..));
        assert!(before.last().is_some_and(sends), "{:?}", fixture.commands);
        assert_eq!(fixture.commands.iter().filter(is_load).count(), 5);
    }

    #[test]
    fn a_learner_that_trains_or_is_gone_sends_nothing() {
        let mut fixture = ready(&[("a:1", "cuda:1")]);
        worker_joins(&mut fixture, 2, address("a:2", "10.0.0.1:4713"), "cuda:2");
        assert_eq!(sent(&fixture).1, [2], "it is idle");
        for busy in [true, false] {
            if busy {
                fixture.scheduler.learner.as_mut().unwrap().busy = true;
            } else {
                fixture.send(Event::Lost(LEARNER, String::new()));
            }
            let stream = 3 + u64::from(busy);
            let own = address("a:3", "10.0.0.1:4714");
            worker_joins(&mut fixture, stream, own, "cuda:3");
            let is_told = |command: &Command| matches!(command, Command::LoadAdapter { stream: own, .. } if *own == stream);
            assert!(
                fixture.commands.iter().any(is_told),
                "{:?}",
                fixture.commands
            );
            assert_eq!(sent(&fixture), (Vec::new(), Vec::new()), "busy: {busy}");
        }
    }
}
