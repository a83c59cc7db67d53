//! Tests what ranks share with the rollout workers in their processes: the adapter and the device.

use tina_model::{Adapter, AdapterLoad, Updates};
use tina_proto::v1::PolicyVersion;

use super::*;

fn step(mut run: LearnerRun) -> PolicyVersion {
    let batch = testing::batch(&testing::decoder(), run.trainer.adapter(), &run.version);
    run.step(&batch, &Progress::default()).unwrap();
    run.version
}

async fn until(condition: impl Fn() -> bool) {
    let polling = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(60), polling).await.unwrap();
}

/// Trains a step whose job arrives while the rank's worker loads the policy. `end_load` ends that
/// load. Returns how often the rank has asked for the adapter's file.
async fn file_requests(end_load: fn(AdapterLoad, &Adapter)) -> usize {
    let mut stage = Stage::new(1);
    let mut ranks = stage.open(rank_timeout()).await;
    let options = stage.options("colocated");
    let updates = options.updates.clone();
    tokio::spawn(run(options, std::future::pending()));
    ready(&mut ranks, 1).await;

    let mut learner = stage.trainer();
    let policy = learner.trainer.adapter().clone();
    let load = updates.worker_adapter().begin_load(&learner.version.digest);
    let watch = Watch::default();
    let watched = Watched {
        ranks,
        watch: watch.clone(),
    };
    learner.trainer.options.ranks = Some(Arc::new(Mutex::new(watched)));
    let training = spawn_blocking(move || step(learner));
    until(|| updates.operations().total() > 0).await;
    end_load(load, &policy);

    assert_eq!(training.await.unwrap(), step(stage.trainer()));
    assert!(!watch.sums.lock().unwrap().is_empty());
    watch.file_requests.lock().unwrap().len()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rank_borrows_the_adapter_that_its_worker_is_loading() {
    assert_eq!(file_requests(AdapterLoad::finish).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rank_asks_for_the_file_if_its_worker_fails_or_has_other_lora_settings() {
    fn finish_with_another_scale(load: AdapterLoad, policy: &Adapter) {
        let mut lora = policy.config().clone();
        lora.alpha *= 2.0;
        let other = Adapter::init(&lora, testing::decoder().config(), 0).unwrap();
        load.finish(&other.with_parameters(policy.parameters()).unwrap());
    }

    assert_eq!(file_requests(|load, _| drop(load)).await, 1);
    assert_eq!(file_requests(finish_with_another_scale).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn sampling_goes_on_while_rank_0_waits_for_another_rank() {
    let mut stage = Stage::new(1);
    let mut ranks = stage.open(Duration::from_secs(3600)).await;
    let mute = stage.by_hand("mute", stage.matching_ready_message()).await;
    ready(&mut ranks, 1).await;

    let mut learner = stage.trainer();
    learner.trainer.options.ranks = Some(Arc::new(Mutex::new(ranks)));
    let pauses = learner.trainer.options.updates.running();
    let training = spawn_blocking(move || step(learner));
    until(|| pauses.has_changed().unwrap() && *pauses.borrow() == 0).await;
    assert!(!training.is_finished());

    drop(mute);
    training.await.unwrap();
}

#[test]
fn sampling_pauses_for_a_rank_s_micro_batches_but_not_while_it_sends_its_gradient() {
    let trainer = testing::trainer(testing::settings()).trainer;
    let updates = Updates::default();
    let model = tina_trainer::ranks::RankModel {
        decoder: trainer.decoder(),
        adapter: Some(trainer.adapter()),
        memory: None,
        grammars: None,
        updates: &updates,
    };
    let mut pauses = Vec::new();
    let computed = trial::two_passes().compute(model, &mut |_| {
        pauses.push(*updates.running().borrow());
        Ok(())
    });
    computed.unwrap();
    // Each of the two nodes has a reply for its micro-batch, and one for its gradient.
    assert_eq!(pauses, [1, 0, 1, 0]);
}
