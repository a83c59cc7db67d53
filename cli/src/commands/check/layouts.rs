//! Compares the ways to place the learner and the workers on a number of equal GPUs.

use tina_config::{RunConfig, WorkerSection};
use tina_device::DeviceName;
use tina_model::{GpuSpeed, ModelError};
use tina_run_state::notes::percent;

use super::{
    fit::{GpuRun, gpus},
    forecast::Forecast,
};

/// More GPUs are recommended only if they make a step at least this many times as fast as one GPU.
const MIN_SPEEDUP: f64 = 1.1;

/// The learner is always on the first GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    OneGpu,
    /// Every GPU samples.
    Workers,
    /// Every GPU samples, and then trains.
    WorkersAndRanks,
    /// The other GPUs sample while the first one trains.
    Asynchronous,
}

impl Layout {
    fn name(self) -> &'static str {
        match self {
            Self::OneGpu => "one GPU",
            Self::Workers => "a worker on each GPU",
            Self::WorkersAndRanks => "a worker and a learner rank on each GPU",
            Self::Asynchronous => "the learner on its own GPU, off-policy",
        }
    }

    fn apply(self, config: &mut RunConfig, cards: u32) {
        let sampling = match self {
            Self::OneGpu => 0..1,
            Self::Workers | Self::WorkersAndRanks => 0..cards,
            Self::Asynchronous => 1..cards,
        };
        let worker = |card| WorkerSection {
            device: DeviceName::Cuda(0).plus(card),
            slots: None,
        };
        config.rollout.workers = sampling.map(worker).collect();
        config.learner.device = DeviceName::Cuda(0);
        config.learner.rank_devices = None;
        config.learner.ranks = 1;
        if self == Self::WorkersAndRanks {
            config.learner.ranks = cards;
        }
        let staleness = &mut config.algorithm.max_staleness;
        *staleness = match self {
            Self::Asynchronous => (*staleness).max(1),
            _ => 0,
        };
    }
}

struct Candidate {
    layout: Layout,
    config: RunConfig,
    /// This is `None` if the layout doesn't fit in memory.
    forecast: Option<Forecast>,
}

pub(super) struct Comparison {
    candidates: Vec<Candidate>,
    /// The config that the user gave.
    given: RunConfig,
}

impl Comparison {
    /// Forecasts each layout on `cards` GPUs with `bytes` of memory each.
    pub(super) fn new(
        run: &GpuRun,
        cards: u32,
        bytes: usize,
        speed: GpuSpeed,
    ) -> Result<Self, ModelError> {
        let mut candidates = Vec::new();
        for layout in [
            Layout::OneGpu,
            Layout::Workers,
            Layout::WorkersAndRanks,
            Layout::Asynchronous,
        ] {
            let mut placed = run.clone();
            layout.apply(&mut placed.config, cards);
            let placed = placed.on_gpus_of(bytes);
            candidates.push(Candidate {
                layout,
                forecast: placed.forecast(bytes, speed)?,
                config: placed.config,
            });
        }
        Ok(Self {
            candidates,
            given: run.config.clone(),
        })
    }

    /// Chooses the fastest layout, unless one GPU is nearly as fast. Off-policy training changes
    /// the result, so it is chosen only if the config already has it.
    fn recommended(&self) -> Option<&Candidate> {
        let may_be_stale = self.given.algorithm.max_staleness > 0;
        let weighted_seconds = |one: &Candidate| match (one.layout, &one.forecast) {
            (_, None) => None,
            (Layout::Asynchronous, _) if !may_be_stale => None,
            (Layout::OneGpu, Some(forecast)) => Some(forecast.step / MIN_SPEEDUP),
            (_, Some(forecast)) => Some(forecast.step),
        };
        let timed = self.candidates.iter();
        let timed = timed.filter_map(|one| Some((weighted_seconds(one)?, one)));
        Some(timed.min_by(|a, b| a.0.total_cmp(&b.0))?.1)
    }

    /// Returns the `--set` arguments that change the given config into a candidate's.
    fn changes_to(&self, candidate: &Candidate) -> Vec<String> {
        let keys = |config: &RunConfig| {
            let workers = config.rollout.workers.iter();
            let workers = workers.map(|worker| format!("{{device=\"{}\"}}", worker.device));
            let workers = workers.collect::<Vec<_>>().join(",");
            let mut keys = vec![
                format!("learner.device={}", config.learner.device),
                format!("learner.ranks={}", config.learner.ranks),
                format!("'rollout.workers=[{workers}]'"),
                format!("algorithm.max_staleness={}", config.algorithm.max_staleness),
            ];
            if self.given.learner.rank_devices.is_some() {
                keys.push(format!(
                    "'learner.rank_devices={:?}'",
                    Vec::from_iter(config.rank_devices().iter().map(DeviceName::to_string))
                ));
            }
            keys
        };
        let given = keys(&self.given);
        let changed = keys(&candidate.config).into_iter();
        let changed = changed.filter(|key| !given.contains(key));
        changed.map(|key| format!("--set {key}")).collect()
    }

    pub(super) fn to_text(&self) -> String {
        let row = |name: &str, cells: [String; 4]| {
            let [sampling, training, step, hours] = cells;
            format!("{name:<40}{sampling:>10}{training:>10}{step:>10}{hours:>11}")
        };
        let head = ["SAMPLING", "TRAINING", "STEP", "GPU HOURS"];
        let mut lines = vec![row("LAYOUT", head.map(str::to_owned))];
        for one in &self.candidates {
            let name = one.layout.name();
            let Some(forecast) = &one.forecast else {
                lines.push(format!("{name:<40}  doesn't fit in memory"));
                continue;
            };
            let cards = gpus(&one.config).len() as f64;
            let hours = cards * forecast.step * one.config.run.steps as f64 / 3600.0;
            let cells = [
                format!("{:.2} s", forecast.sampling),
                format!("{:.2} s", forecast.training),
                format!("{:.2} s", forecast.step),
                format!("{hours:.1}"),
            ];
            lines.push(row(name, cells));
        }
        if let Some(best) = self.recommended() {
            let name = best.layout.name();
            lines.push(match self.changes_to(best).join(" ").as_str() {
                "" => format!("recommended: {name}, as in the config"),
                changes => format!("recommended: {name}, with {changes}"),
            });
            lines.extend(self.cost_of_one_gpu(best));
        }
        lines.join("\n")
    }

    /// Says what one GPU would save, which matters if the GPUs are rented.
    fn cost_of_one_gpu(&self, best: &Candidate) -> Option<String> {
        let one_gpu = self.candidates.first()?.forecast.as_ref()?;
        let slowdown = one_gpu.step / best.forecast.as_ref()?.step;
        let cost = slowdown / gpus(&best.config).len() as f64;
        (cost < 1.0).then(|| {
            format!(
                "cheapest: one GPU, which takes {slowdown:.2} times as long for {} of the GPU hours",
                percent(cost)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{datasheets::GpuKind, fit::tests::run},
        *,
    };

    /// Compares two L40S for 32 completions of 3,584 tokens, as in the paper.
    fn compare(sets: &[&str]) -> Comparison {
        let paper = [
            "algorithm.prompts_per_step=8",
            "algorithm.completions_per_prompt=4",
            "algorithm.kl_beta=0.04",
            "sampling.max_tokens=3584",
        ];
        let sets: Vec<String> = paper.iter().chain(sets).map(ToString::to_string).collect();
        let kind: GpuKind = "L40S".parse().unwrap();
        Comparison::new(&run(&sets), 2, kind.memory as usize, kind.speed.unwrap()).unwrap()
    }

    fn forecast(comparison: &Comparison, layout: Layout) -> &Forecast {
        let mut candidates = comparison.candidates.iter();
        let found = candidates.find(|one| one.layout == layout).unwrap();
        found.forecast.as_ref().unwrap()
    }

    #[test]
    fn a_second_gpu_hardly_shortens_a_small_batch_of_long_completions() {
        let comparison = compare(&[]);
        let [one, workers, ranks] = [Layout::OneGpu, Layout::Workers, Layout::WorkersAndRanks]
            .map(|layout| forecast(&comparison, layout));
        assert!(workers.sampling > 0.75 * one.sampling);
        assert_eq!(workers.training, one.training);
        assert!(ranks.training > 0.5 * one.training && ranks.training < 0.6 * one.training);
        let overlapping = forecast(&comparison, Layout::Asynchronous);
        assert_eq!(overlapping.step, one.sampling);
    }

    #[test]
    fn the_suggested_keys_lead_to_the_recommended_layout() {
        let many = "algorithm.prompts_per_step=64";
        let comparison = compare(&[many]);
        let best = comparison.recommended().unwrap();
        assert_eq!(best.layout, Layout::WorkersAndRanks);
        let changes = comparison.changes_to(best);
        let keys = changes
            .iter()
            .map(|one| one["--set ".len()..].trim_matches('\''));
        let followed = compare(&keys.chain([many]).collect::<Vec<_>>());
        assert!(followed.to_text().contains("as in the config"));
    }

    #[test]
    fn one_gpu_is_recommended_if_a_second_gains_little() {
        let few = compare(&["algorithm.prompts_per_step=1"]);
        assert_eq!(few.recommended().unwrap().layout, Layout::OneGpu);
    }
}
