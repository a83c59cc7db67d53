//! Expands the `--device` flag, which several commands have, into config overrides.

use tina_base::device::DeviceName;

/// Expands `--device` into config overrides, and appends those of `--set`. Each device gets a worker,
/// and the first one also the learner.
pub fn overrides_with_devices(devices: &[DeviceName], sets: &[String]) -> Vec<String> {
    let mut overrides = Vec::new();
    if let [first, others @ ..] = devices {
        let workers = devices.iter().map(|one| format!("{{device='{one}'}}"));
        let workers = Vec::from_iter(workers).join(",");
        overrides.push(format!("learner.device={first}"));
        overrides.push(format!("rollout.workers=[{workers}]"));

        // The other GPUs would otherwise be idle during each update.
        if others.iter().any(|one| one.is_gpu() && one != first) {
            overrides.push("learner.ranks=0".to_owned());
        }
    }
    overrides.extend_from_slice(sets);
    overrides
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::RunConfig;

    /// Returns the devices that train, and those that sample.
    fn placement(devices: &str, sets: &[String]) -> [String; 2] {
        let devices = Vec::from_iter(devices.split(',').map(|name| name.parse().unwrap()));
        let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                    reward = [{kind = 'accuracy'}]";
        let sets = overrides_with_devices(&devices, sets);
        let config = RunConfig::parse(text, "test", Path::new("/"), &sets, |_, _| ()).unwrap();
        let workers = Vec::from_iter(config.rollout.workers.iter().map(|one| one.device));
        [config.learner_devices(), workers]
            .map(|devices| Vec::from_iter(devices.iter().map(DeviceName::to_string)).join(","))
    }

    #[test]
    fn every_device_samples_and_every_gpu_of_the_learners_backend_trains() {
        for (devices, training) in [
            ("cuda:1", "cuda:1"),
            ("cuda:0,cuda:1", "cuda:0,cuda:1"),
            ("cuda:3,cuda:1", "cuda:3,cuda:1"),
            ("cuda:0,cuda:0,cpu", "cuda:0"),
            ("torch:cuda:0,torch:cuda:1", "torch:cuda:0,torch:cuda:1"),
            ("cpu,cpu", "cpu"),
        ] {
            assert_eq!(placement(devices, &[]), [training, devices]);
        }
        let one_rank = ["learner.ranks=1".to_owned()];
        assert_eq!(placement("cuda:0,cuda:1", &one_rank)[0], "cuda:0");
    }
}
