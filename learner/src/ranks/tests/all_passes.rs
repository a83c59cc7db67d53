//! Tests that every kind of pass in a step is divided among the ranks, and that this changes no byte.

use std::collections::BTreeSet;

use tina_config::{Importance, KlIn, LossName, OptimizerName};
use tina_model::{Adapter, LoraConfig, LoraModule};
use tina_trainer::ranks::AdapterRole;

use super::*;
use crate::{
    algorithm::teacher::Teacher,
    ranks::messages::{FrameReader, SentJob, decode},
};

/// The length of the longest sequence in [`testing::batch`].
const LONGEST_SEQUENCE: u32 = 11;

/// A change of the default config, and the kinds of jobs that the other ranks must then compute.
struct Case {
    name: &'static str,
    change: fn(&mut RunConfig),
    jobs: &'static [&'static str],
}

fn kind(computation: Computation) -> &'static str {
    match computation {
        Computation::Gradient(_) => "gradient",
        Computation::Loss(_) => "loss",
        Computation::LogProbs(None) => "base",
        Computation::LogProbs(Some(AdapterRole::Policy)) => "policy",
        Computation::LogProbs(Some(AdapterRole::Reference)) => "reference",
        Computation::LogProbs(Some(AdapterRole::Teacher)) => "teacher",
        Computation::TopK(_) => "top-k",
    }
}

fn sft_then_kl(config: &mut RunConfig) {
    config.sft.steps = 1;
    config.algorithm.kl_beta = 0.1;
}

/// Writes an adapter whose rank, scale and modules all differ from the policy's.
fn write_teacher_adapter(folder: &Path) {
    let lora = LoraConfig {
        rank: 2,
        alpha: 5.0,
        dropout: 0.0,
        rslora: true,
        target_modules: vec![LoraModule::V, LoraModule::Up],
    };
    let decoder = testing::decoder();
    let adapter = testing::nonzero_adapter(&Adapter::init(&lora, decoder.config(), 1).unwrap());
    let json = lora.peft_json(&"model".parse().unwrap(), decoder.config());
    let weights = adapter.to_safetensors().unwrap();
    std::fs::create_dir(folder).unwrap();
    std::fs::write(folder.join("adapter_config.json"), json).unwrap();
    std::fs::write(folder.join("adapter_model.safetensors"), weights).unwrap();
}

fn small_micro_batches(change: fn(&mut RunConfig)) -> RunConfig {
    let mut config = testing::config();
    config.learner.micro_batch_tokens = Some(9);
    change(&mut config);
    config
}

fn stage(others: u32, change: fn(&mut RunConfig)) -> Stage {
    let mut stage = Stage::with_spec(others, |folder| {
        let mut config = small_micro_batches(change);
        if let Some(adapter) = &mut config.teacher.adapter {
            let path = folder.join(&adapter);
            write_teacher_adapter(&path);
            *adapter = path.display().to_string();
        }
        RunSpec {
            max_sequence_tokens: LONGEST_SEQUENCE,
            ..testing::run_spec(folder, config)
        }
    });

    let model = &mut stage.loaded;
    if let Some(settings) = &model.settings.train.teacher {
        let teacher = Teacher::load(settings, model, tina_base::device::DeviceName::Cpu).unwrap();
        model.teacher = Some(Arc::new(teacher));
    }
    stage
}

/// Trains one step. SFT steps have held-out examples, and in RL some groups have equal rewards. With
/// `recorded`, the step is a replay with that config.
fn step(run: &mut LearnerRun, recorded: Option<&RunConfig>) -> (Arc<Vec<u8>>, Metrics) {
    let mut batch = testing::batch(run.trainer.decoder(), run.trainer.adapter(), &run.version);
    for sample in &mut batch.groups[2].samples {
        sample.reward = Some(1.0);
    }
    let teacher = run.model.settings.train.teacher.as_ref();
    if teacher.is_some_and(|teacher| teacher.section.system_prompt.is_some()) {
        // With this prefix, the teacher's sequences are longer than the run's limit.
        let samples = batch.groups.iter_mut().flat_map(|group| &mut group.samples);
        for sequence in samples.flat_map(|sample| &mut sample.sequences) {
            sequence.teacher_prompt = Some([&[9, 8, 7], &*sequence.prompt].concat().into());
        }
    }
    // Each group appears twice, so that there are enough micro-batches for three ranks.
    batch.groups.extend_from_within(..);
    let stages = run.model.settings.train.stages;
    if stages.stage_after(run.version.step).is_supervised() {
        batch.held_out = batch.groups.clone();
    }

    let progress = Progress::default();
    let result = match recorded {
        Some(config) => {
            let recorded = crate::replay::RecordedSettings::new(config.clone());
            run.replay(&batch, recorded, &progress)
        }
        None => run.step(&batch, &progress),
    };
    let result = result.unwrap();
    let metrics = result.metrics.unwrap();
    let (done, total) = progress.done_of_total();
    assert!(done == total && metrics.grad_norm() > 0.0 && !metrics.skipped());
    (
        run.trainer.adapter_file().unwrap(),
        without_timings(&result),
    )
}

fn steps(mut run: LearnerRun, recorded: Option<&RunConfig>) -> StepResults {
    (0..3).map(|_| step(&mut run, recorded)).collect()
}

/// Starts the stage's other ranks, and returns a run that uses them.
async fn run_with_ranks(stage: &mut Stage, watch: &Watch) -> LearnerRun {
    let mut ranks = stage.open(rank_timeout()).await;
    for rank in 1..stage.ranks {
        stage.start(&format!("rank-{rank}"));
    }
    ready(&mut ranks, stage.ranks as usize - 1).await;

    let mut run = stage.trainer();
    let watch = watch.clone();
    run.trainer.options.ranks = Some(Arc::new(Mutex::new(Watched { ranks, watch })));
    run
}

/// Checks that two and three ranks give the results of one, and that each of them does its part.
async fn check(case: &Case, recorded: Option<RunConfig>) {
    let name = case.name;
    let alone = steps(stage(0, case.change).trainer(), recorded.as_ref());
    for others in [1, 2] {
        let mut stage = stage(others, case.change);
        let watch = Watch::default();
        let run = run_with_ranks(&mut stage, &watch).await;
        let recorded = recorded.clone();
        let together = spawn_blocking(move || steps(run, recorded.as_ref()));
        assert!(together.await.unwrap() == alone, "{name}, {others} others");

        let listener = stage.listener.take().unwrap();
        assert_eq!(listener.ranks.count(), others as usize, "{name}");
        listener.close("done").await;

        let sums = watch.sums.lock().unwrap();
        let workers: BTreeSet<RankId> = sums.iter().map(|sum| sum.rank).collect();
        assert_eq!(workers.len(), others as usize, "{name}: a rank was lost");
        let kinds: BTreeSet<&str> = sums.iter().map(|sum| kind(sum.computation)).collect();
        assert_eq!(kinds, case.jobs.iter().copied().collect(), "{name}");
        let rows: u64 = sums.iter().map(|sum| sum.rows).sum();
        let forwarded = alone.iter().map(|step| step.1.get(Metric::TokensForwarded));
        let all_rows = forwarded.sum::<Option<f64>>().unwrap() as u64;
        assert!(3 * rows > all_rows, "{name}: {rows} of {all_rows} rows");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_ranks_compute_sft_steps_and_the_held_out_loss() {
    let plain = Case {
        name: "SFT",
        change: |config| config.sft.steps = 3,
        jobs: &["gradient", "loss"],
    };
    let with_options = Case {
        name: "SFT with gradient filtering, dropout and Muon",
        change: |config| {
            config.sft.steps = 3;
            config.sft.gradient_filter = 0.1;
            config.lora.dropout = 0.1;
            config.learner.optimizer = OptimizerName::Muon;
        },
        ..plain
    };
    check(&plain, None).await;
    check(&with_options, None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_ranks_run_the_reference_model() {
    let cases = [
        Case {
            name: "an adapter, with KL in the loss",
            change: sft_then_kl,
            jobs: &["gradient", "loss", "reference"],
        },
        Case {
            name: "an adapter, with KL in the reward",
            change: |config| {
                sft_then_kl(config);
                config.algorithm.kl_in = KlIn::Reward;
            },
            jobs: &["gradient", "loss", "reference"],
        },
        Case {
            name: "the base model, with KL in the reward",
            change: |config| {
                config.algorithm.kl_beta = 0.1;
                config.algorithm.kl_in = KlIn::Reward;
            },
            jobs: &["gradient", "base"],
        },
    ];
    for case in &cases {
        check(case, None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_ranks_run_the_policy_s_other_passes() {
    let cases = [
        Case {
            name: "importance weights and iterations",
            change: |config| {
                config.algorithm.importance = Some(Importance::Token);
                config.algorithm.iterations = 2;
            },
            jobs: &["gradient"],
        },
        Case {
            name: "logprob_temperature",
            change: |config| config.algorithm.logprob_temperature = Some(1.0),
            jobs: &["gradient", "policy"],
        },
        Case {
            name: "full_entropy",
            change: |config| config.learner.full_entropy = true,
            jobs: &["gradient", "loss"],
        },
    ];
    for case in &cases {
        check(case, None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_ranks_run_a_teacher_on_the_base_model() {
    let cases = [
        Case {
            name: "an adapter",
            change: |config| config.teacher.adapter = Some("teacher".to_owned()),
            jobs: &["gradient", "teacher"],
        },
        Case {
            name: "a system prompt",
            change: |config| config.teacher.system_prompt = Some("hint".to_owned()),
            jobs: &["gradient", "base"],
        },
        Case {
            name: "the top tokens",
            change: |config| {
                config.teacher.adapter = Some("teacher".to_owned());
                config.teacher.top_k = Some(5);
            },
            jobs: &["gradient", "top-k"],
        },
    ];
    for case in &cases {
        check(case, None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_ranks_replay_a_step_with_its_recorded_settings() {
    let case = Case {
        name: "replay",
        change: |_| {},
        jobs: &["gradient"],
    };
    let recorded = small_micro_batches(|config| {
        config.algorithm.loss = LossName::Cispo;
        config.algorithm.kl_beta = 0.3;
        config.lora.dropout = 0.2;
    });
    check(&case, Some(recorded)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rank_that_is_lost_in_the_reference_pass_gets_the_reference_adapter_again() {
    let mut stage = stage(1, sft_then_kl);
    let alone = steps(stage.trainer(), None);
    let watch = Watch::default();
    let mut run = run_with_ranks(&mut stage, &watch).await;

    // The SFT step has two jobs, so the third is the first pass of the reference model.
    let server = stage.listener.as_ref().unwrap().ranks.clone();
    let running = watch.running.clone();
    watch.after(3, move || {
        let running = running.lock().unwrap();
        let (rank, job) = running.first_key_value().unwrap();
        assert_eq!(kind(job.computation), "reference");
        server.lose(*rank, "the test has cut the connection");
    });
    let ranks = run.trainer.options.ranks.clone().unwrap();
    let training = spawn_blocking(move || {
        let mut results = vec![step(&mut run, None), step(&mut run, None)];
        while ranks.lock().unwrap().idle().is_empty() {
            std::thread::sleep(Duration::from_millis(5));
        }
        results.push(step(&mut run, None));
        results
    });
    let together = timeout(Duration::from_secs(60), training).await.unwrap();
    assert!(together.unwrap() == alone);

    let sums = watch.sums.lock().unwrap();
    let after_reconnect = sums.iter().filter(|sum| sum.rank != sums[0].rank);
    let kinds: BTreeSet<&str> = after_reconnect.map(|sum| kind(sum.computation)).collect();
    assert_eq!(kinds, ["gradient", "reference"].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_adapter_is_sent_only_if_the_rank_lacks_it() {
    let mut stage = Stage::new(1);
    let mut ranks = stage.open(rank_timeout()).await;
    let mut mock = stage.by_hand("mock", stage.matching_ready_message()).await;
    ready(&mut ranks, 1).await;
    let rank = ranks.idle()[0];

    let mut run = stage.trainer();
    let first = run.trainer.policy().unwrap();
    let reference = RankAdapter {
        role: AdapterRole::Reference,
        ..first.clone()
    };
    step(&mut run, None);
    let second = run.trainer.policy().unwrap();

    let mut was_sent = Vec::new();
    let mut frames = FrameReader::default();
    for adapter in [&reference, &first, &first, &reference, &second, &reference] {
        ranks.assign(rank, Some(adapter), &trial::two_passes());
        let Ok(Command::Frame(frame)) = mock.receive().await else {
            panic!("the rank got no job");
        };
        let message = frames.push(&frame).unwrap().unwrap();
        let sent: SentJob<'_> = decode(&message).unwrap();
        was_sent.push(sent.adapter.is_some());
    }
    assert_eq!(was_sent, [true, true, false, false, true, false]);
}
