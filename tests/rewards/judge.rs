//! Tests LLM-as-a-judge rewards (`kind = "judge"`) against a mock server.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use tina_reward::{
    CompletionTokens, CompletionView, OutcomeCache, ReferenceAnswer, RewardKind, RewardScore,
    RuleOutput,
};

use crate::fixtures::{
    Bench, PATIENCE,
    judge::{Judge, quoted},
    reward::{lines, reward},
};

/// Returns whether the answer's last number matches the reference answer, as the `numeric` verifier
/// would.
fn has_number(question: &str) -> bool {
    let [_, reference, answer] = quoted(question)[..] else {
        panic!("{question}");
    };
    let reference = ReferenceAnswer::read(reference);
    let view = CompletionView {
        reply: tina_reply::ParsedReply::without_template(answer, ""),
        tokens: CompletionTokens::Unknown,
        reference: &reference,
        truncated: false,
        outcomes: OutcomeCache::default(),
    };
    let numeric = RewardKind::Numeric(tina_reward::Numeric {});
    numeric.rule().score(&view) == RuleOutput::Score(RewardScore::Scored(1.0))
}

fn verdict(question: &str) -> (u16, String) {
    let word = if has_number(question) { "yes" } else { "no" };
    (200, format!("I compared the numbers.\nVerdict: {word}"))
}

fn settings(judge: &[String]) -> Vec<&str> {
    let all = judge.iter().flat_map(|set| ["--set", set.as_str()]);
    all.collect()
}

fn judge_by(url: &str, more: &[&str]) -> Vec<String> {
    let judge = format!(
        "reward=[{{kind=\"judge\", url=\"{url}\", criteria=[\"The last number is right.\"], {}}}]",
        more.join(", ")
    );
    vec![judge, "run.steps=3".to_owned()]
}

#[test]
fn a_judge_that_compares_numbers_teaches_what_numeric_teaches() {
    let bench = Bench::new();
    let judge = Judge::start(verdict);
    let numeric = [
        "reward=[{kind=\"numeric\"}]".to_owned(),
        "run.steps=3".to_owned(),
    ];
    bench.up("numeric", &settings(&numeric)).finish().summary();
    let by_judge = judge_by(&judge.url, &["input_price=1.0", "output_price=10.0"]);
    let judged = bench.up("judge", &settings(&by_judge)).finish().summary();
    assert!(
        bench
            .steps("numeric")
            .iter()
            .any(|step| step.reward_mean() > 0.0)
    );
    assert_eq!(bench.final_adapter("judge"), bench.final_adapter("numeric"));
    let price = judge.asked().len() as f64 * 2e-3;
    let cost = judged["cost_usd"].as_f64().unwrap();
    assert!((cost - price).abs() < 1e-6, "{cost} instead of {price}");
}

#[test]
fn a_resumed_run_does_not_ask_again() {
    const FIRST: usize = 40;
    let bench = Bench::new();
    let answers = Arc::new(AtomicUsize::new(FIRST));
    let left = answers.clone();
    let judge = Judge::start(move |question| {
        // The judge answers a fixed number of requests, and then hangs until the first run is
        // killed.
        while left
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                left.checked_sub(1)
            })
            .is_err()
        {
            thread::sleep(Duration::from_millis(20));
        }
        verdict(question)
    });
    let mut sets = judge_by(&judge.url, &["slots=64"]);
    sets.push("eval.examples=0".to_owned());
    let mut up = bench.up("run", &settings(&sets));
    up.wait_for("a worker", |status| !status.workers.is_empty());
    let began = Instant::now();
    while bench.decode_times("runs/run").len() < FIRST {
        assert!(began.elapsed() < PATIENCE);
        thread::sleep(Duration::from_millis(20));
    }
    let paid: BTreeSet<String> = judge.asked().into_iter().collect();
    up.kill_coordinator();
    answers.store(usize::MAX, Ordering::SeqCst);
    let more = [settings(&sets), vec!["--resume"]].concat();
    bench.up("run", &more).finish().summary();
    let again = judge.asked().split_off(FIRST);
    assert!(!again.iter().any(|question| paid.contains(question)));
}

const CONFIG: &str = "
[run]
name = \"n\"
[model]
source = \"hf:nobody/nothing\"
[data]
source = \"p.jsonl\"
[[reward]]
kind = \"judge\"
timeout_s = 1.5
";

#[test]
fn a_slow_failing_or_unparsable_judge_leaves_completions_unscored() {
    let judge = Judge::start(|question| match *quoted(question).last().unwrap() {
        "slow" => {
            // The response comes long after any timeout, however busy the machine is.
            thread::sleep(PATIENCE);
            (200, "Verdict: yes".to_owned())
        }
        "broken" => (500, "out of memory".to_owned()),
        "long" => (400, "the prompt is too long".to_owned()),
        "talk" => (200, "That is a deep question.".to_owned()),
        _ if question.contains("short") => (200, "It has a word.\nVerdict: yes".to_owned()),
        _ => (200, "It is rude.\n**Verdict:** no".to_owned()),
    });
    let criteria = "criteria = [\"It is short.\", { text = \"It is polite.\", weight = 3 }]";
    let config = format!("{CONFIG}url = \"{}\"\n{criteria}\n", judge.url);
    let completion = |text: &str| format!("{{\"completion\": \"{text}\"}}\n");
    // The first request must succeed, because a failure before the judge's first response may be
    // fatal.
    let texts = ["fine", "slow", "broken", "long", "talk"].map(completion);
    let replies = lines(&reward(
        &config,
        &["--set", "reward.0.slots=1"],
        &texts.concat(),
    ));
    assert_eq!(replies[0]["reward"], 0.25);
    let why = replies[0]["reasons"]["judge"].as_str().unwrap();
    assert_eq!(
        why,
        "It is short. yes: It has a word\nIt is polite. no: It is rude"
    );
    for (reply, words) in
        replies[1..]
            .iter()
            .zip(["timeout", "out of memory", "too long", "no verdict"])
    {
        let why = reply["not_judged"]["judge"].as_str().unwrap();
        assert!(why.contains(words) && reply["judged"] == false, "{reply}");
    }
    let no_key = Judge::start(|_| (401, "no such key".to_owned()));
    let config = format!("{CONFIG}url = \"{}\"\n{criteria}\n", no_key.url);
    let refused = reward(&config, &[], &completion("fine"));
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && error.contains("no such key") && error.contains("key_env"),
        "{error}"
    );
}

#[test]
fn completions_of_a_prompt_are_ranked_in_one_question() {
    let judge = Judge::start(|question| {
        // The mock judge ranks longer answers higher.
        let mut answers: Vec<(usize, &str)> = (1..).zip(quoted(question).split_off(2)).collect();
        answers.sort_by_key(|(_, text)| std::cmp::Reverse(text.len()));
        let order: Vec<String> = answers
            .iter()
            .map(|(number, _)| number.to_string())
            .collect();
        (
            200,
            format!("Longer is better.\nRanking: {}", order.join(" > ")),
        )
    });
    let more = "criteria = [\"It is long.\"]\ncompare = \"group\"";
    let config = format!(
        "{CONFIG}url = \"{}\"\n{more}\n[[reward]]\nkind = \"numeric\"\nweight = 0\n",
        judge.url
    );
    let texts = ["aa", "a", "aaa", "a"]
        .map(|text| format!("{{\"completion\": \"{text}\", \"reference\": \"1\"}}\n"));
    let replies = lines(&reward(&config, &[], &texts.concat()));
    let values: Vec<_> = replies
        .iter()
        .map(|reply| reply["reward"].as_f64().unwrap())
        .collect();
    assert_eq!((values, judge.asked().len()), (vec![0.5, 0.0, 1.0, 0.0], 1));

    let bench = Bench::new();
    let sets = format!(
        "reward=[{{kind=\"judge\", url=\"{}\", criteria=[\"It is long.\"], compare=\"group\"}}, {{kind=\"regex\", \
         pattern=\"a\", weight=0.0}}]",
        judge.url
    );
    let sets = [
        sets,
        "run.steps=2".to_owned(),
        "eval.reward=regex".to_owned(),
    ];
    bench.up("ranked", &settings(&sets)).finish().summary();
    for step in bench.steps("ranked") {
        let ranked = &step.rewards[0];
        assert!(
            (ranked.mean - 0.5).abs() < 0.1 && ranked.not_judged == 0,
            "{ranked:?}"
        );
    }
    assert_eq!(judge.asked().len(), 1 + 2 * 8);
}

#[test]
fn a_judge_whose_credit_runs_out_ends_the_run() {
    let asked = AtomicUsize::new(0);
    let judge = Judge::start(
        move |question| match asked.fetch_add(1, Ordering::Relaxed) {
            0..3 => verdict(question),
            _ => (400, "Your credit balance is too low".to_owned()),
        },
    );
    let sets = judge_by(&judge.url, &[]);
    let ended = Bench::new().up("spent", &settings(&sets)).finish();
    assert_eq!(ended.status, Some(1));
    assert!(ended.stderr.contains("no credit left"), "{}", ended.stderr);
}
