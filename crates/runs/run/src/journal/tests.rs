use std::sync::{Arc, Mutex};

use tina_base::RoundId;
use tina_results::{Completion, RewardValue};
use tina_reward::PendingScore;

use super::*;

pub(super) fn config(sets: &[&str]) -> RunConfig {
    let text = "[run]\nname = \"t\"\n[model]\nsource = \"m\"\n[data]\nsource = \
                \"arithmetic:add1\"\nheld_out = 5\n[[reward]]\nkind = \"numeric\"\n[learner]\nlr = 1e-6\n";
    let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
    RunConfig::parse(text, "test", Path::new("/"), &sets, |_, _| ()).unwrap()
}

pub(super) fn version(step: u64) -> Version {
    Version {
        step,
        digest: [step as u8; 32],
    }
}

pub(super) fn scored(round: RoundId, group: u32, index: u32) -> Arc<Completion> {
    let completion = v1::Completion {
        group_id: round.group(group).to_wire(),
        sample_index: index,
        tokens: vec![1, 70_000, 3],
        logprobs: vec![-0.1, -f32::MIN_POSITIVE, -2.5e7],
        finish_reason: v1::FinishReason::Stop.into(),
        versions: vec![v1::VersionSpan {
            start: 0,
            version: Some(version(round.base_step()).into()),
        }],
        decode_seconds: 0.25,
        ..Default::default()
    };
    let value = |name: &str, value| RewardValue {
        name: name.into(),
        value,
        ..RewardValue::default()
    };
    let mut completion = Completion::new(completion).unwrap();
    completion.worker = "w".into();
    completion.text = "it's 12 \u{1F980}".into();
    completion.rewards = vec![value("numeric", Some(1.0)), value("other", None)];
    (completion.reward, completion.correct) = (0.75, true);
    Arc::new(completion)
}

pub(super) fn step(step: u64) -> JournalWrite {
    let version = Some(version(step).into());
    let record = StepRecord {
        step,
        metrics: [(tina_metrics::Metric::RewardMean, 0.5)].into(),
        version,
        ..Default::default()
    };
    let counters = Counters {
        tokens_sampled: step * 10,
        ..Counters::default()
    };
    JournalWrite::Step(Box::new(record), counters)
}

pub(super) fn start() -> JournalWrite {
    JournalWrite::Start(version(0), "model".into())
}

pub(super) async fn batch(
    journal: &Journal,
    round: RoundId,
) -> Result<Vec<Arc<Completion>>, JournalError> {
    journal.read(move |reader| reader.batch(round)).await
}

pub(super) fn open(
    path: &Path,
    config: &RunConfig,
) -> Result<(Journal, ResumeState), JournalError> {
    Journal::open(path, &fingerprint(config), "problems", "run-1", |_| {})
}

#[tokio::test]
async fn a_run_is_restored_as_it_was_left() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run.db");
    let (journal, fresh) = open(&path, &config(&[])).unwrap();
    assert!(fresh.restored.versions.is_empty());
    journal.write(start());
    journal.write(JournalWrite::Completion(scored(RoundId::train(1), 0, 0)));
    journal.write(step(1));
    let open_round = [
        scored(RoundId::train(2), 0, 1),
        scored(RoundId::train(2), 3, 0),
    ];
    for scored in &open_round {
        journal.write(JournalWrite::Completion(scored.clone()));
    }
    let record = v1::EvalRecord {
        step: 0,
        accuracy: 0.5,
        problems: 4,
        ..Default::default()
    };
    journal.write(JournalWrite::Eval(
        Box::new(record.clone()),
        Counters::default(),
    ));
    let record_1 = v1::EvalRecord { step: 1, ..record };
    let counters = Counters {
        elapsed_seconds: 1.5,
        tokens_sampled: 12,
        ..Counters::default()
    };
    journal.write(JournalWrite::Eval(Box::new(record_1), counters));
    journal.flush().await.unwrap();
    journal.close().await;

    assert_eq!(steps_done(&path).unwrap(), 1);
    let (journal, resumed) = open(&path, &config(&[])).unwrap();
    assert_eq!(resumed.restored.versions, [version(0), version(1)]);
    assert_eq!(resumed.restored.evals, [0, 1]);
    assert_eq!(resumed.restored.completions, open_round);
    assert_eq!(resumed.restored.model_digest.as_deref(), Some("model"));
    assert_eq!(resumed.counters, counters);
    assert_eq!(resumed.tail.len(), 1);
    assert_eq!(resumed.run_id, "run-1");
    assert_eq!(batch(&journal, RoundId::train(1)).await.unwrap().len(), 1);
}

#[tokio::test]
async fn the_best_completion_is_the_first_correct_one() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run.db");
    let (journal, _) = open(&path, &config(&[])).unwrap();
    journal.write(start());
    let round = RoundId::eval(0);
    let prompt = |number| PromptRow {
        group: round.group(number),
        example_id: number.to_string(),
        text: "?".to_owned(),
        reference: "12".to_owned(),
        tokens: vec![number, 9],
    };
    journal.write(JournalWrite::Prompts((0..3).map(prompt).collect()));
    // Each inner array says which completions of one example are correct.
    let all = [[false, true, true], [false, false, true], [false; 3]];
    for (group, answers) in (0..).zip(all) {
        for (index, correct) in (0..).zip(answers) {
            let (mut wire, from) = (scored(round, group, index).wire().clone(), index + 1);
            wire.tokens = vec![from; 3];
            let mut completion = Completion::new(wire).unwrap();
            completion.correct = correct;
            journal.write(JournalWrite::Completion(Arc::new(completion)));
        }
    }
    journal.close().await;
    let reader = JournalReader::open(&path).unwrap().unwrap();
    let best = |samples| -> Vec<(Vec<u32>, u32, bool)> {
        let best = reader.best_completions(0, samples).unwrap().into_iter();
        best.map(|best| (best.prompt, best.tokens[0], best.correct))
            .collect()
    };
    let found = |first, second, third| {
        let all: [(u32, bool); 3] = [first, second, third];
        let all = (0..).zip(all);
        all.map(|(number, (answer, correct))| (vec![number, 9], answer, correct))
            .collect::<Vec<_>>()
    };
    assert_eq!(best(3), found((2, true), (3, true), (1, false)));
    assert_eq!(best(2), found((2, true), (1, false), (1, false)));
}

#[tokio::test]
async fn a_completion_is_acknowledged_only_after_its_commit() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run.db");
    let seen = Arc::new(Mutex::new(Vec::new()));
    let (told, reader) = (seen.clone(), path.clone());
    let (journal, _) = Journal::open(&path, &fingerprint(&config(&[])), "problems", "r", move |note| {
        if let Ok((samples, _)) = note {
            let db = rusqlite::Connection::open(&reader).unwrap();
            for sample in samples.iter().map(|scored| scored.id()) {
                let found: i64 = db
                    .query_row(
                        "SELECT count(*) FROM completions WHERE group_id = ?1 AND sample_index = ?2",
                        rusqlite::params![sample.group.to_wire() as i64, sample.index],
                        |row| row.get(0),
                    )
                    .unwrap();
                told.lock().unwrap().push(found);
            }
        }
    })
    .unwrap();
    for index in 0..50 {
        journal.write(JournalWrite::Completion(scored(
            RoundId::train(1),
            0,
            index,
        )));
    }
    journal.flush().await.unwrap();
    assert_eq!(*seen.lock().unwrap(), vec![1; 50]);
}

#[tokio::test]
async fn a_rollback_forgets_all_that_followed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run.db");
    let (journal, _) = open(&path, &config(&[])).unwrap();
    journal.write(start());
    for s in 1..=3 {
        journal.write(JournalWrite::Completion(scored(RoundId::train(s), 0, 0)));
        journal.write(step(s));
    }
    let other = Version {
        step: 1,
        digest: [99; 32],
    };
    journal.write(JournalWrite::Rollback(other));
    journal.flush().await.unwrap();
    assert_eq!(batch(&journal, RoundId::train(1)).await.unwrap().len(), 1);
    assert!(batch(&journal, RoundId::train(2)).await.unwrap().is_empty());
    journal.close().await;
    let (_, resumed) = open(&path, &config(&[])).unwrap();
    assert_eq!(resumed.restored.versions, [version(0), other]);
    assert_eq!(resumed.tail.len(), 1);
    assert_eq!(resumed.tail[0].version, Some(other.into()));
}

#[tokio::test]
async fn a_journal_of_another_config_is_refused_with_the_keys_that_differ() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run.db");
    open(&path, &config(&[])).unwrap().0.close().await;
    let same = config(&[
        "cluster.listen=\"127.0.0.1:0\"",
        "learner.micro_batch_tokens=7",
    ]);
    open(&path, &same).unwrap().0.close().await;
    let error = open(&path, &config(&["learner.lr=0.5"]))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("learner.lr: was 0.000001, is 0.5"),
        "{error}"
    );
    assert!(!error.contains("lora"), "{error}");
    // A fork is only suggested if it can use the trained adapter.
    let can_fork = |set: &str| {
        let error = open(&path, &config(&[set])).unwrap_err();
        matches!(error, JournalError::Changed { can_fork: true, .. })
    };
    assert!(can_fork("learner.lr=0.5"));
    assert!(!can_fork("lora.rank=3"));
}

#[tokio::test]
async fn a_journal_of_other_problems_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run.db");
    open(&path, &config(&[])).unwrap().0.close().await;
    let error =
        Journal::open(&path, &fingerprint(&config(&[])), "others", "run-1", |_| {}).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("created with a different dataset"),
        "{error}"
    );
    open(&path, &config(&[])).unwrap();
}

#[tokio::test]
async fn a_journal_of_another_schema_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run.db");
    open(&path, &config(&[])).unwrap().0.close().await;
    let db = rusqlite::Connection::open(&path).unwrap();
    db.execute("UPDATE meta SET value = '99' WHERE key = 'schema'", [])
        .unwrap();
    let error = open(&path, &config(&[])).unwrap_err().to_string();
    assert!(error.contains("schema 99"), "{error}");
}

#[tokio::test]
async fn pending_group_rewards_are_stored_and_then_updated() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run.db");
    let (journal, _) = open(&path, &config(&[])).unwrap();
    journal.write(start());
    let round = RoundId::train(1);
    let mut waiting = Completion::clone(&scored(round, 0, 0));
    waiting.rewards[1].share = Some(PendingScore {
        length: 9,
        value: 0.1,
    });
    journal.write(JournalWrite::Completion(Arc::new(waiting.clone())));
    let kept = batch(&journal, round).await.unwrap();
    assert_eq!(*kept[0], waiting);

    let mut given = waiting;
    (given.rewards[1].share, given.rewards[1].value) = (None, Some(-0.5));
    (given.reward, given.is_scored) = (0.25, true);
    journal.write(JournalWrite::Rewards(vec![Arc::new(given.clone())]));
    assert_eq!(*batch(&journal, round).await.unwrap()[0], given);
}
