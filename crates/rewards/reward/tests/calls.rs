//! Checks the reward functions against expected scores: closed-form values in `golden.jsonl`, and
//! scores recorded from the Tina paper's code, Open-R1 and TRL. The environment variable
//! `TINA_VERDICTS` gives the directory of the recordings.

use std::{error::Error, path::Path};

use serde_json::Value;
use tina_config_schema::{ConfigReader, FromNode as _, tree};
use tina_reward::{
    CompletionTokens, CompletionView, OutcomeCache, PendingScore, ReferenceAnswer, Reward,
    RewardScore, RuleOutput,
};

type TestResult<T> = Result<T, Box<dyn Error>>;

/// Maps the parameter names of the published functions to Tina's config keys.
const KEYS: [(&str, &str); 13] = [
    ("judge", "verifier"),
    ("max_completion_len", "max_len"),
    ("max_len", "max_len"),
    ("max_penalty", "max_penalty"),
    ("max_value_correct", "max_correct"),
    ("max_value_wrong", "max_wrong"),
    ("min_value_correct", "min_correct"),
    ("min_value_wrong", "min_wrong"),
    ("ngram_size", "ngram"),
    ("reasoning_delimiters", "after"),
    ("soft_punish_cache", "cache"),
    ("target", "target"),
    ("target_pattern", "target_pattern"),
];

/// Returns the `[[reward]]` table that reproduces the published function of a test case.
fn table(case: &Value) -> Option<String> {
    let suite = case["suite"].as_str().unwrap_or("");
    let projects = [("open-r1", "open-r1"), ("Tina", "tina"), ("trl", "trl")];
    let project = projects.into_iter().find(|(name, _)| suite.contains(name));
    let compat = project.map_or(String::new(), |(_, name)| format!("compat = {name:?}"));
    let rule = match project {
        Some((_, "open-r1")) => "rule = \"open-r1\"",
        _ => "rule = \"tina\"",
    };
    let params = &case["params"];
    let (kind, key) = match case["reward"].as_str()? {
        "reasoning_accuracy_reward" if params["reasoning_delimiters"].is_null() => {
            ("accuracy", &*format!("after = [\"</think>\"]\n{compat}"))
        }
        "accuracy_reward" | "reasoning_accuracy_reward" => ("accuracy", &*compat),
        "format_reward" => ("format", rule),
        "think_format_reward" => ("format", "rule = \"think\""),
        "code_format_reward" => {
            let language = &params["language"];
            (
                "format",
                &*format!("rule = \"code\"\nlanguage = {language}"),
            )
        }
        "tag_count_reward" => ("tag_count", rule),
        "reasoning_steps_reward" => ("reasoning_steps", &*compat),
        "len_reward" => ("length", &*compat),
        "cosine_scaled_reward" => ("cosine", &*compat),
        "repetition_penalty_reward" => ("repetition_penalty", &*compat),
        "soft_overlong_punishment" => ("soft_overlong", ""),
        name @ ("l1_exact" | "l1_max") => (name, &*compat),
        _ => return None,
    };
    let mut table = format!("kind = {kind:?}\n{key}\n");
    for (theirs, ours) in KEYS.iter().filter(|(theirs, _)| !params[theirs].is_null()) {
        // JSON numbers, strings and arrays are also valid TOML.
        table += &format!("{ours} = {}\n", params[theirs]);
    }
    Some(table)
}

/// Parses and validates a `[[reward]]` table.
fn reward(table: &str) -> TestResult<Reward> {
    let node = tree::parse(table, 0).map_err(|(_, message)| message)?;
    let mut reader = ConfigReader::new(&[], |_| None);
    let reward = Reward::read(&node, "reward", &mut reader);
    let invalid_key = reward
        .as_ref()
        .and_then(|reward| reward.kind.rule().validate());
    match reward {
        Some(reward) if reader.errors.is_empty() && invalid_key.is_none() => Ok(reward),
        _ => Err(format!("{table}: {:?} {invalid_key:?}", reader.errors).into()),
    }
}

/// Scores all completions of one prompt, in order.
fn score_group(reward: &Reward, group: &[CompletionView<'_>]) -> Vec<RewardScore> {
    let rule = reward.kind.rule();
    let findings: Vec<RuleOutput> = group
        .iter()
        .map(|completion| rule.score(completion))
        .collect();
    let share = |finding: &RuleOutput| match finding {
        RuleOutput::Pending(share) => Some(*share),
        RuleOutput::Score(_) => None,
    };
    let shares: Vec<PendingScore> = findings.iter().filter_map(share).collect();
    let mut values = rule.finish(&shares).into_iter();
    let scores = findings.into_iter().map(|finding| match finding {
        RuleOutput::Score(verdict) => verdict,
        RuleOutput::Pending(_) => RewardScore::Scored(values.next().expect("a value for each")),
    });
    scores.collect()
}

/// Scores the completions of a test case. Fails if the reward's config is invalid.
fn case_scores(case: &Value) -> TestResult<Vec<RewardScore>> {
    let reward = reward(&table(case).ok_or("unknown reward function")?)?;
    let ids: Vec<Vec<u32>> = match &case["completion_ids"] {
        Value::Null => Vec::new(),
        all => serde_json::from_value(all.clone())?,
    };
    let list = |name: &str| case[name].as_array().cloned().unwrap_or_default();
    let (texts, references, lengths) = (
        list("completions"),
        list("solution"),
        list("completion_ids_len"),
    );
    let prompt = case["prompt"].as_str().unwrap_or("");
    let count = texts.len().max(ids.len()).max(lengths.len());
    let text = |all: &[Value], at: usize| {
        let text = all.get(at).and_then(Value::as_str);
        text.unwrap_or("").to_owned()
    };
    let texts: Vec<String> = (0..count).map(|at| text(&texts, at)).collect();
    let references: Vec<ReferenceAnswer> = (0..count)
        .map(|at| ReferenceAnswer::read(&text(&references, at)))
        .collect();
    let group: Vec<CompletionView<'_>> = (0..count)
        .map(|at| CompletionView {
            reply: tina_reply::ParsedReply::without_template(&texts[at], prompt),
            tokens: match (ids.get(at), lengths.get(at).and_then(Value::as_u64)) {
                (Some(ids), _) => CompletionTokens::Ids(ids),
                (_, Some(count)) => CompletionTokens::Count(count as usize),
                _ => CompletionTokens::Unknown,
            },
            reference: &references[at],
            truncated: false,
            outcomes: OutcomeCache::default(),
        })
        .collect();
    Ok(score_group(&reward, &group))
}

/// Describes how a test case's scores differ from the expected ones, if they do.
fn deviation(case: &Value) -> Option<String> {
    let scores = case_scores(case);
    if case["error"].is_string() {
        return scores
            .is_ok()
            .then(|| "was accepted, but should be rejected".to_owned());
    }
    let scores = match scores {
        Ok(scores) => scores,
        Err(error) => return Some(error.to_string()),
    };
    let expected = case["expected"].as_array()?;
    let fits = |(verdict, expected): (&RewardScore, &Value)| match (verdict, expected.as_f64()) {
        (RewardScore::Scored(value), Some(expected)) => (value - expected).abs() < 1e-12,
        (RewardScore::Unscored(_), None) => true,
        _ => false,
    };
    let fine = scores.len() == expected.len() && scores.iter().zip(expected).all(fits);
    (!fine).then(|| format!("{scores:?}, expected {expected:?}"))
}

/// Runs the cases in a file, and returns their number and the failures.
fn run(path: &Path) -> TestResult<(usize, Vec<String>)> {
    let text = std::fs::read_to_string(path)?;
    let mut wrong = Vec::new();
    for line in text.lines() {
        let case: Value = serde_json::from_str(line)?;
        if let Some(message) = deviation(&case) {
            wrong.push(format!("{} {}: {message}", case["id"], case["reward"]));
        }
    }
    Ok((text.lines().count(), wrong))
}

#[test]
fn numbers_in_closed_form() -> TestResult<()> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden.jsonl");
    let (count, wrong) = run(&path)?;
    assert!(count >= 20 && wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

/// The recorded test cases in which Tina's score differs from the published implementation's, each
/// with the reason.
const LEFT_OUT: [(&str, &str); 10] = [
    ("or1-031", "Chinese words are not segmented"),
    ("tina-101", "204 is not 204 in base 5"),
    ("tina-108", "42 is 52 in base 8"),
    (
        "tina-111",
        "a tuple in the braces of a set, in the tuple's order",
    ),
    (
        "tina-139",
        "a union is the same in any order, whichever side it is on",
    ),
    (
        "tina-140",
        "x in an interval is the interval, whichever side it is on",
    ),
    ("tina-141", "as tina-140"),
    ("tina-074", "`x = 1 or x = 2` is not read as the list 1, 2"),
    ("tina-124", "as tina-074"),
    ("tina-125", "as tina-074"),
];

#[test]
#[ignore = "needs calls of TRL's rewards in TINA_VERDICTS, which `.ci/nightly verifier` generates"]
fn recorded_calls_of_the_published_code() -> TestResult<()> {
    let folder = std::env::var("TINA_VERDICTS")?;
    let mut all = Vec::new();
    for name in ["tina", "open_r1", "trl"] {
        let path = Path::new(&folder).join(format!("{name}_reward_cases.jsonl"));
        // Only TRL is on PyPI, so the nightly check has no recorded scores for the Tina paper's
        // code and Open-R1.
        if name != "trl" && !path.exists() {
            continue;
        }
        let (count, wrong) = run(&path)?;
        assert!(count > 0, "{name} has no calls");
        eprintln!(
            "{name}: {} of {count} calls as recorded",
            count - wrong.len()
        );
        all.extend(wrong);
    }
    all.retain(|line| !LEFT_OUT.iter().any(|(id, _)| line.contains(id)));
    assert!(all.is_empty(), "{}", all.join("\n"));
    Ok(())
}
