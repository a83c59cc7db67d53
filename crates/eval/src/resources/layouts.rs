//! Compares the ways to place the learner and the workers on a number of equal GPUs, with and without
//! staleness.

use tina_base::device::DeviceName;
use tina_config::RunConfig;
use tina_model::{GpuSpeed, ModelError};
use tina_results::{
    advice::notes::percent,
    forecast::{Candidate, Layout, OFF_POLICY_CAVEAT, cheapest, fastest},
};

use super::fit::{GpuRun, gpus};

const NAME_WIDTH: usize = 53;

pub struct LayoutComparison {
    layouts: Vec<Layout>,
    /// The layouts that fit in memory.
    candidates: Vec<Candidate>,
    /// The config that the user gave.
    given: RunConfig,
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
            layouts,
            candidates,
            given: run.config.clone(),
        })
    }

    pub fn to_text(&self) -> String {
        let head = ["SAMPLING", "TRAINING", "STEP", "GPU HOURS"];
        let mut lines = vec![row("LAYOUT", head.map(str::to_owned))];
        lines.extend(self.layouts.iter().map(|&layout| self.row_of(layout)));
        lines.extend(self.advice());
        lines.join("\n")
    }

    fn row_of(&self, layout: Layout) -> String {
        let name = layout.to_string();
        let Some(candidate) = self.candidates.iter().find(|one| one.layout == layout) else {
            return format!("{name:<NAME_WIDTH$}  doesn't fit in memory");
        };
        let forecast = &candidate.forecast;
        let hours = candidate.device_seconds() * self.given.run.steps as f64 / 3600.0;
        let cells = [
            format!("{:.2} s", forecast.sampling),
            format!("{:.2} s", forecast.training),
            format!("{:.2} s", forecast.step),
            format!("{hours:.1}"),
        ];

        let mut line = row(&name, cells);
        // With model.dtype = "auto", a layout that needs more memory may get quantized weights.
        let dtype = candidate.config.model.dtype;
        if dtype != self.candidates[0].config.model.dtype {
            line += &format!("  weights in {}", dtype.as_str());
        }
        if forecast.is_limited_by_kv_cache {
            line += "  limited by the KV cache";
        }
        line
    }

    fn advice(&self) -> Vec<String> {
        let (Some(fast), Some(cheap)) = (fastest(&self.candidates), cheapest(&self.candidates))
        else {
            return Vec::new();
        };
        let mut lines = vec![format!("fastest:   {}", self.describe(fast))];
        if cheap.layout == fast.layout {
            lines.push("cheapest:  the same".to_owned());
        } else {
            lines.push(format!("cheapest:  {}", self.describe(cheap)));
            lines.push(format!(
                "           it takes {:.2} times as long as the fastest, for {} of the GPU hours",
                cheap.forecast.step / fast.forecast.step,
                percent(cheap.device_seconds() / fast.device_seconds())
            ));
        }

        if fast.layout.staleness > 0 || cheap.layout.staleness > 0 {
            let mut on_policy = self.candidates.clone();
            on_policy.retain(|one| one.layout.staleness == 0);
            if let Some(best) = fastest(&on_policy) {
                lines.push(format!("on-policy: {}", self.describe(best)));
            }
            lines.push(OFF_POLICY_CAVEAT.to_owned());
        }
        lines
    }

    fn describe(&self, candidate: &Candidate) -> String {
        let layout = candidate.layout;
        match candidate.changes_from(&self.given).join(" ").as_str() {
            "" => format!("{layout}, as in the config"),
            changes => format!("{layout}, with {changes}"),
        }
    }
}

fn row(name: &str, cells: [String; 4]) -> String {
    let [sampling, training, step, hours] = cells;
    format!("{name:<NAME_WIDTH$}{sampling:>10}{training:>10}{step:>10}{hours:>11}")
}

#[cfg(test)]
mod tests {
    use tina_results::forecast::{Forecast, Placement, RECOMMENDED_STALENESS};

    use super::{
        super::{datasheets::GpuKind, fit::tests::paper},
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
        assert!(comparison.to_text().ends_with(OFF_POLICY_CAVEAT));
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
        assert!(!compare(&[ON_POLICY_ONLY]).to_text().contains("staleness"));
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
