//! Compares the ways to place the learner and the workers on a number of equal GPUs, with and without
//! staleness.

use serde::{Serialize, Serializer};
use tina_base::device::DeviceName;
use tina_config::RunConfig;
use tina_model::{GpuSpeed, ModelError};
use tina_results::forecast::{Candidate, Layout, cheapest, fastest};

use super::fit::{GpuRun, gpus};

pub struct LayoutComparison {
    pub cards: u32,
    layouts: Vec<Layout>,
    /// The layouts that fit in memory.
    candidates: Vec<Candidate>,
    /// The config that the user gave.
    given: RunConfig,
}

#[derive(Serialize)]
pub struct LayoutRow {
    pub name: String,
    pub staleness: u64,
    /// This is `None` if the layout doesn't fit in memory.
    pub time: Option<LayoutTime>,
}

#[derive(Serialize)]
pub struct LayoutTime {
    /// The arguments that lead from the given config to this layout, quoted for a shell.
    pub arguments: String,
    /// With `model.dtype = "auto"`, a layout that needs more memory may get quantized weights.
    pub dtype: &'static str,
    pub sampling_seconds: f64,
    pub training_seconds: f64,
    pub step_seconds: f64,
    pub gpu_hours: f64,
    pub is_limited_by_kv_cache: bool,
}

/// Returns `cards` GPUs. Those of the config come first, so that no role moves without need.
fn choose_gpus(config: &RunConfig, cards: u32) -> Vec<DeviceName> {
    let mut chosen = gpus(config);
    chosen.sort_by_key(|&device| device != config.learner.device);
    for device in (0..cards).map(|card| DeviceName::Cuda(0).plus(card)) {
        if !chosen.contains(&device) {
            chosen.push(device);
        }
    }
    chosen.truncate(cards as usize);
    chosen
}

impl LayoutComparison {
    /// Forecasts each layout on `cards` GPUs with `bytes` of memory each.
    pub fn new(
        run: &GpuRun,
        cards: u32,
        bytes: usize,
        speed: GpuSpeed,
    ) -> Result<Self, ModelError> {
        let devices = choose_gpus(&run.config, cards);
        let layouts = Layout::all(&run.config, devices.len());
        let mut candidates = Vec::new();
        for &layout in &layouts {
            let mut placed = run.clone();
            placed.config = layout.apply(&run.config, &devices);
            let placed = placed.with_resolved_dtype(bytes);
            if let Some(estimate) = placed.forecast(bytes, speed)? {
                candidates.push(Candidate {
                    layout,
                    devices: gpus(&placed.config).len(),
                    forecast: estimate.forecast,
                    config: placed.config,
                });
            }
        }
        Ok(Self {
            cards,
            layouts,
            candidates,
            given: run.config.clone(),
        })
    }

    pub fn rows(&self) -> Vec<LayoutRow> {
        Vec::from_iter(self.layouts.iter().map(|&layout| self.row(layout)))
    }

    pub fn fastest(&self) -> Option<LayoutRow> {
        Some(self.row(fastest(&self.candidates)?.layout))
    }

    pub fn cheapest(&self) -> Option<LayoutRow> {
        Some(self.row(cheapest(&self.candidates)?.layout))
    }

    pub fn fastest_on_policy(&self) -> Option<LayoutRow> {
        let mut on_policy = self.candidates.clone();
        on_policy.retain(|one| one.layout.staleness == 0);
        Some(self.row(fastest(&on_policy)?.layout))
    }

    fn row(&self, layout: Layout) -> LayoutRow {
        let candidate = self.candidates.iter().find(|one| one.layout == layout);
        LayoutRow {
            name: layout.to_string(),
            staleness: layout.staleness,
            time: candidate.map(|candidate| self.time(candidate)),
        }
    }

    fn time(&self, candidate: &Candidate) -> LayoutTime {
        let forecast = &candidate.forecast;
        LayoutTime {
            arguments: candidate.changes_from(&self.given).join(" "),
            dtype: candidate.config.model.dtype.as_str(),
            sampling_seconds: forecast.sampling,
            training_seconds: forecast.training,
            step_seconds: forecast.step,
            gpu_hours: candidate.device_seconds() * self.given.run.steps as f64 / 3600.0,
            is_limited_by_kv_cache: forecast.is_limited_by_kv_cache,
        }
    }
}

impl Serialize for LayoutComparison {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let name = |row: Option<LayoutRow>| row.map(|row| row.name);
        let fields = serde_json::json!({
            "cards": self.cards,
            "layouts": self.rows(),
            "fastest": name(self.fastest()),
            "cheapest": name(self.cheapest()),
            "fastest_on_policy": name(self.fastest_on_policy()),
        });
        fields.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use tina_results::forecast::{Forecast, Placement, RECOMMENDED_STALENESS};

    use super::{
        super::{GpuKind, fit::tests::paper},
        *,
    };

    const ON_POLICY_ONLY: &str = "algorithm.logprob_temperature=1.0";

    /// Compares two L40S for the paper's recipe.
    fn compare(sets: &[&str]) -> LayoutComparison {
        let kind: GpuKind = "L40S".parse().unwrap();
        LayoutComparison::new(&paper(sets), 2, kind.memory as usize, kind.speed.unwrap()).unwrap()
    }

    fn forecast(comparison: &LayoutComparison, placement: Placement, staleness: u64) -> Forecast {
        let layout = Layout {
            placement,
            staleness,
        };
        let mut candidates = comparison.candidates.iter();
        candidates
            .find(|one| one.layout == layout)
            .unwrap()
            .forecast
    }

    #[test]
    fn a_second_gpu_hardly_shortens_a_small_batch_of_long_completions() {
        let comparison = compare(&[]);
        let [one, workers, ranks] = [
            Placement::OneGpu,
            Placement::Workers,
            Placement::WorkersAndRanks,
        ]
        .map(|placement| forecast(&comparison, placement, 0));
        assert!(workers.sampling > 0.75 * one.sampling);
        assert_eq!(workers.training, one.training);
        assert!(ranks.training > 0.5 * one.training && ranks.training < 0.7 * one.training);
    }

    #[test]
    fn two_pipelined_gpus_are_fastest_and_one_is_cheapest() {
        let comparison = compare(&[]);
        let best = fastest(&comparison.candidates).unwrap();
        assert_eq!(best.layout.placement, Placement::SeparateLearner);
        assert_eq!(best.layout.staleness, RECOMMENDED_STALENESS);
        // The layout of `deploy/two-gpus.toml` is nearly as fast.
        let shared = forecast(
            &comparison,
            Placement::WorkersAndRanks,
            RECOMMENDED_STALENESS,
        )
        .step;
        assert!(shared < 1.05 * best.forecast.step, "{shared}");
        assert!(2.8 * shared < forecast(&comparison, Placement::OneGpu, 0).step);

        let best = cheapest(&comparison.candidates).unwrap();
        assert_eq!(best.layout.placement, Placement::OneGpu);
        assert_eq!(best.layout.staleness, RECOMMENDED_STALENESS);
        assert_eq!(comparison.fastest_on_policy().unwrap().staleness, 0);
    }

    #[test]
    fn the_suggested_keys_lead_to_each_layout() {
        let starts: [&[&str]; 7] = [
            &[],
            &["algorithm.max_staleness=2"],
            &["learner.ranks=0"],
            &[
                "learner.ranks=0",
                "rollout.workers=[{device='cuda:0'},{device='cuda:3'}]",
            ],
            &[
                "learner.ranks=3",
                "learner.rank_devices=['cuda:5','cuda:2']",
            ],
            &[
                "learner.device=cuda:1",
                "rollout.workers=[{device='cuda:0',slots=8}]",
            ],
            &["learner.device=cpu", "rollout.workers=[{},{}]"],
        ];
        for start in starts {
            let comparison = compare(start);
            for candidate in &comparison.candidates {
                let changes = candidate.changes_from(&comparison.given);
                let keys = changes
                    .iter()
                    .map(|one| one["--set ".len()..].trim_matches('\''));
                let sets: Vec<&str> = start.iter().copied().chain(keys).collect();
                let followed = paper(&sets).config;
                let expected = &candidate.config;
                assert_eq!(
                    followed.learner_devices(),
                    expected.learner_devices(),
                    "{sets:?}"
                );
                assert_eq!(
                    followed.rollout.workers, expected.rollout.workers,
                    "{sets:?}"
                );
                assert_eq!(followed.algorithm.max_staleness, candidate.layout.staleness);
            }
        }
    }

    #[test]
    fn no_staleness_is_suggested_if_the_config_forbids_it() {
        let rows = compare(&[ON_POLICY_ONLY]).rows();
        assert!(rows.iter().all(|row| row.staleness == 0));
    }

    #[test]
    fn one_gpu_is_chosen_if_a_second_gains_little() {
        let few = compare(&["algorithm.prompts_per_step=1", ON_POLICY_ONLY]);
        assert_eq!(
            fastest(&few.candidates).unwrap().layout.placement,
            Placement::OneGpu
        );
    }
}
