use std::{
    collections::{HashMap, HashSet},
    path::Path,
    sync::Arc,
};

use serde_json::{Map, Value, json};
use tina_config::{RunConfig, Shares};
use tina_model_files::{ChatTemplate, ModelConfig, TextModel, Tokenizer};

use super::*;
use crate::{prompts::prepared::PreparedPrompts, sources::spec::Sources};

pub(crate) fn config(sets: &[&str]) -> RunConfig {
    let text = "[run]\nname = \"t\"\n[model]\nsource = \"hf:a/b\"\n\
                [data]\nsource = \"arithmetic:addmix\"\n[[reward]]\nkind = \"numeric\"\n";
    let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
    RunConfig::parse(text, "t.toml", Path::new("/"), &sets, check).expect("valid")
}

/// Builds a model with one token per ASCII character and a chat template that adds nothing.
pub(crate) fn model() -> TextModel {
    let config = json!({
        "model_type": "llama", "vocab_size": 128, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1,
        "num_attention_heads": 1, "max_position_embeddings": 1000, "rms_norm_eps": 1e-5,
    });
    let characters = (' '..='~').chain(['\n']);
    let ids: Map<String, Value> = characters
        .map(|c| (c.into(), u32::from(c).into()))
        .collect();
    let tokenizer = json!({"version": "1.0", "model": {"type": "BPE", "vocab": ids, "merges": []}});
    let chat = "{% for turn in messages %}{{ turn.content }}{% endfor %}";
    TextModel {
        config: ModelConfig::from_hf_json(&config.to_string()).expect("a config"),
        tokenizer: Tokenizer::from_json(tokenizer.to_string().as_bytes()).expect("a tokenizer"),
        chat: Some(ChatTemplate::new(chat, &[]).expect("a template")),
        dialect: tina_model_files::TemplateDialect::Transformers,
        special_tokens: Vec::new(),
        stop_token_ids: Vec::new(),
        end_token: None,
    }
}

fn build_config(config: &RunConfig) -> Result<Dataset, DataError> {
    Dataset::load(config, &PromptRenderer::new(config, &mut model())?)
}

fn prepare(config: &RunConfig, note: &(dyn Fn(String) + Sync)) -> PreparedPrompts {
    let sources = Sources::from_config(config, &ReaderOptions::DEFAULT).expect("sources");
    let mut model = model();
    let renderer = PromptRenderer::new(config, &mut model).expect("a renderer");
    PreparedPrompts::read(config, &sources, &renderer, note).expect("prompts")
}

fn build(sets: &[&str]) -> Result<Dataset, DataError> {
    build_config(&config(sets))
}

fn ids(prompts: &[Arc<Prompt>]) -> Vec<&str> {
    prompts.iter().map(|prompt| prompt.id.as_str()).collect()
}

#[test]
fn training_never_sees_what_is_held_out() {
    let data = build(&[]).expect("data");
    let held_out: HashSet<_> = ids(&data.held_out(100))
        .into_iter()
        .map(str::to_owned)
        .collect();
    assert_eq!((held_out.len(), data.train_len()), (100, 170));
    let mut trained = HashSet::new();
    for step in 1..=60 {
        for prompt in data.prompts_of_step(step) {
            assert!(!held_out.contains(&prompt.id));
            trained.insert(prompt.id.clone());
        }
    }
    assert_eq!(trained.len(), 170);
}

#[test]
fn the_digest_tells_of_every_change_in_prompts_and_answers() {
    let rows: Vec<(String, u32)> = (0..20).map(|row| (format!("{row}?"), row)).collect();
    let digest = |rows: &[(String, u32)]| {
        let folder = tempfile::tempdir().expect("a folder");
        let lines = rows.iter();
        let lines = lines.map(|(question, answer)| format!("{question},{answer}\n"));
        let table = format!("question,answer\n{}", lines.collect::<String>());
        std::fs::write(folder.path().join("p.csv"), table).expect("written");
        let config = several(folder.path(), "source = \"p.csv\"\nheld_out = 5", &[]);
        build_config(&config).expect("data").digest()
    };
    let same = digest(&rows);
    assert_eq!(same, digest(&rows));
    for at in [0, 7, 19] {
        let mut changed = rows.clone();
        changed[at].0 += "!";
        assert_ne!(digest(&changed), same, "prompt {at}");
        let mut changed = rows.clone();
        changed[at].1 += 100;
        assert_ne!(digest(&changed), same, "answer {at}");
    }
    assert_ne!(digest(&rows[1..]), same);
}

/// Checks that the prompts of a single-source dataset keep their
/// hash. A run can only be resumed if the hash matches, so a change would break every existing
/// run.
#[test]
fn one_source_has_the_prompts_that_it_always_had() {
    let data = build(&[]).expect("data");
    let digest = "5f30a4dd4369caae1eb6071f19386bede8cf18ba80f1d025855e9cca4de9bd29";
    assert_eq!(data.digest(), digest);
    let first = ["1+6", "26+6", "25+9", "15+7", "18+7", "13+3", "3+3", "4+7"];
    assert_eq!(ids(&data.prompts_of_step(1)), first);
    let later = ["9+8", "2+8", "17+6", "30+8", "20+8", "11+5", "2+3", "21+8"];
    assert_eq!(ids(&data.prompts_of_step(23)), later);
}

#[test]
fn a_step_has_the_same_prompts_whenever_it_is_asked() {
    let (one, two) = (build(&[]).expect("data"), build(&[]).expect("data"));
    for step in [7, 1, 300, 7] {
        assert_eq!(
            ids(&one.prompts_of_step(step)),
            ids(&two.prompts_of_step(step))
        );
    }
    assert_eq!(ids(&one.held_out(100)), ids(&two.held_out(100)));
    let other = build(&["run.seed=43"]).expect("data");
    assert_ne!(ids(&one.prompts_of_step(1)), ids(&other.prompts_of_step(1)));
    assert_ne!(ids(&one.held_out(100)), ids(&other.held_out(100)));
}

#[test]
fn an_epoch_has_every_problem_once_and_the_next_another_order() {
    let data = build(&["algorithm.prompts_per_step=17"]).expect("data");
    let epoch = |first: u64| -> Vec<String> {
        (first..first + 10)
            .flat_map(|step| data.prompts_of_step(step))
            .map(|prompt| prompt.id.clone())
            .collect()
    };
    let (first, second) = (epoch(1), epoch(11));
    assert_ne!(first, second);
    let as_set = |ids: &[String]| ids.iter().cloned().collect::<HashSet<_>>();
    assert_eq!(as_set(&first).len(), 170);
    assert_eq!(as_set(&first), as_set(&second));
}

#[test]
fn without_shuffle_the_source_order_is_kept() {
    let data = build(&["data.shuffle=false", "data.held_out=0"]).expect("data");
    let expected = ["1+1", "1+2", "1+3", "1+4", "1+5", "1+6", "1+7", "1+8"];
    assert_eq!(ids(&data.prompts_of_step(1)), expected);
}

#[test]
fn a_step_larger_than_the_data_goes_round_it() {
    let sets = ["data.source=arithmetic:add1", "data.held_out=80"];
    let data = build(&sets).expect("data");
    let prompts = data.prompts_of_step(1);
    assert_eq!(prompts.len(), 8);
    assert!(prompts.iter().all(|prompt| prompt.id == prompts[0].id));
}

#[test]
fn long_prompts_are_left_out_and_counted() {
    let data = build(&["data.max_prompt_tokens=14", "data.held_out=10"]).expect("data");
    // `What is a + b?` is 14 bytes if both numbers have one digit, which is true for 81 of the 270
    // problems.
    assert_eq!(
        (
            data.train_len(),
            data.report().sources[0].too_long,
            data.longest_prompt()
        ),
        (71, 189, 14)
    );
    assert_eq!(
        data.summary(),
        "71 examples to train on, 10 held out, 189 left out for their length"
    );
}

#[test]
fn nothing_left_to_train_on_is_an_error_that_says_why() {
    let error = build(&["data.held_out=270"])
        .expect_err("nothing left")
        .to_string();
    assert_eq!(
        error,
        "nothing is left to train on: arithmetic:addmix: 270 rows; data.held_out keeps 270 examples \
         for evaluation, so set it below 270"
    );
}

#[test]
fn the_error_for_an_empty_training_set_names_the_key_that_emptied_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = |name: &str, row: &dyn Fn(usize) -> String| {
        let path = folder.path().join(name);
        let line = |n| {
            format!(
                "{}\n",
                serde_json::json!({"question": row(n), "answer": "12"})
            )
        };
        std::fs::write(&path, (0..20).map(line).collect::<String>()).expect("written");
        path.display().to_string()
    };
    let same = file("same.jsonl", &|_| "1 + 1".to_owned());
    let short = file("short.jsonl", &|n| format!("{n} + 1"));
    let long = file("long.jsonl", &|n| format!("{}{n}", "1 + ".repeat(600)));
    let error = |data: String| {
        let text = format!(
            "run.name = 't'\nmodel.source = '/m'\nreward = [{{kind = 'numeric'}}]\n[data]\nheld_out = 4\n{data}"
        );
        let config =
            RunConfig::parse(&text, "t.toml", folder.path(), &[], check).expect("a config");
        build_config(&config).expect_err(&data).to_string()
    };

    let mixed = format!(
        "sources = [{{source = {short:?}, weight = 3}}, {{source = {long:?}, weight = 1}}]"
    );
    assert!(!error(mixed.clone()).contains("short.jsonl"));
    for (data, key) in [
        (mixed, "data.max_prompt_tokens"),
        (format!("source = {same:?}"), "data.deduplicate"),
        (format!("source = {long:?}"), "data.max_prompt_tokens"),
        (
            format!("source = {short:?}\nmin_prompt_tokens = 500"),
            "data.min_prompt_tokens",
        ),
        (
            format!("source = {short:?}\nfilter = ['answer == 1']"),
            "data.filter",
        ),
    ] {
        let error = error(data);
        assert!(
            error.contains(key) && !error.contains("data.held_out"),
            "{error}"
        );
    }
}

#[test]
fn a_repeated_row_counts_once_unless_a_reward_tells_it_apart() {
    let folder = tempfile::tempdir().expect("a folder");
    let table = "question,answer,tests\n1?,1,a\n2?,2,a\n1?,1,a\n1?,1,b\n1?,7,a\n1?,7,a\n";
    std::fs::write(folder.path().join("p.csv"), table).expect("written");
    let program = "reward=[{kind='external', command=['true']}]";
    for (sets, kept) in [(&[][..], 3), (&[program], 4)] {
        let config = several(folder.path(), "source = \"p.csv\"\nheld_out = 0", sets);
        let data = build_config(&config).expect("data");
        assert_eq!(data.train_len(), kept);
        assert_eq!(data.report().sources[0].repeated, 6 - kept);
    }

    // Whichever row is held out, its prompt isn't trained on.
    for seed in 0..8 {
        let sets = [program, &format!("data.held_out_seed={seed}")];
        let config = several(folder.path(), "source = \"p.csv\"\nheld_out = 1", &sets);
        let data = build_config(&config).expect("data");
        let held_out = data.held_out(1).remove(0);
        assert!(data.train().all(|prompt| prompt.text != held_out.text));
    }
}

#[test]
fn short_prompts_are_left_out_and_a_limit_is_drawn_after_what_is_held_out() {
    let data = build(&["data.min_prompt_tokens=15", "data.limit=20"]).expect("data");
    let report = &data.report().sources[0];
    assert_eq!((report.too_short, report.over_limit), (81, 69));
    assert_eq!(
        (data.train_len(), report.train, report.held_out),
        (20, 20, 100)
    );
    // The held-out set doesn't depend on the limit.
    let all = build(&["data.min_prompt_tokens=15"]).expect("data");
    assert_eq!(ids(&data.held_out(100)), ids(&all.held_out(100)));
    let first = build(&["data.limit=20", "data.shuffle=false", "data.held_out=0"]).expect("data");
    let names: Vec<String> = first.train().map(|prompt| prompt.id.clone()).collect();
    assert_eq!((&*names[0], &*names[19], names.len()), ("1+1", "3+2", 20));
}

/// Creates a directory with a `NAME.jsonl` file for each name and row count. Row `i` has the
/// question `NAME i?`, and `i` as its answer and level.
fn folder(files: &[(&str, usize)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    for (name, rows) in files {
        let text: String = (0..*rows)
            .map(|row| {
                format!(
                    "{{\"question\": \"{name} {row}?\", \"answer\": {row}, \"level\": {row}}}\n"
                )
            })
            .collect();
        std::fs::write(folder.path().join(format!("{name}.jsonl")), text).expect("written");
    }
    folder
}

fn several(folder: &Path, data: &str, sets: &[&str]) -> RunConfig {
    let text = format!(
        "[run]\nname = \"t\"\n[model]\nsource = \"hf:a/b\"\n[data]\n{data}\n\
         [[reward]]\nkind = \"numeric\"\n"
    );
    let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
    RunConfig::parse(&text, "t.toml", folder, &sets, check).expect("valid")
}

const TWO: &str = "held_out = 0\n[[data.sources]]\nsource = \"a.jsonl\"\nweight = 3\n\
                   [[data.sources]]\nsource = \"b.jsonl\"\nweight = 1\nlimit = 10\n\
                   system_prompt = \"S \"\nprompt_template = \"B: {question}\"";

#[test]
fn sources_are_drawn_from_by_weight() {
    let folder = folder(&[("a", 30), ("b", 50)]);
    let data = build_config(&several(folder.path(), TWO, &[])).expect("data");
    assert_eq!(data.train_len(), 40);
    let mut drawn: HashMap<String, usize> = HashMap::new();
    for step in 1..=100 {
        let prompts = data.prompts_of_step(step);
        // With weights of 3 and 1, each step's 8 prompts split into 6 and 2.
        let of_b = prompts
            .iter()
            .filter(|prompt| prompt.id.starts_with("b/"))
            .count();
        assert_eq!((prompts.len(), of_b), (8, 2));
        for prompt in prompts {
            assert_eq!(
                prompt.id.starts_with("b/"),
                prompt.text.starts_with("S B: ")
            );
            *drawn.entry(prompt.id.clone()).or_default() += 1;
        }
    }
    // Each source cycles through its own epochs, so every prompt occurs 20 times: 600 samples of 30
    // prompts in one source, and 200 samples of 10 prompts in the other.
    assert_eq!(drawn.len(), 40);
    assert!(drawn.values().all(|&count| count == 20), "{drawn:?}");
    let report = data.report();
    assert_eq!(
        (report.sources[0].share, report.sources[1].share),
        (Some(0.75), Some(0.25))
    );
    assert_eq!(report.sources[1].over_limit, 40);

    let again = build_config(&several(folder.path(), TWO, &[])).expect("data");
    assert_eq!(
        ids(&data.prompts_of_step(77)),
        ids(&again.prompts_of_step(77))
    );
    let other = build_config(&several(folder.path(), TWO, &["run.seed=1"])).expect("data");
    assert_ne!(
        ids(&data.prompts_of_step(77)),
        ids(&other.prompts_of_step(77))
    );
}

#[test]
fn a_step_has_equal_shares_of_labels_where_that_is_asked_for() {
    let folder = tempfile::tempdir().expect("a folder");
    let labels = [
        "Sales", "sales", "Sales", "Sales", "Billing", "Other", "Other",
    ];
    let rows = (0..70).map(|row| {
        let label = labels[row % labels.len()];
        format!("{{\"question\": \"{row}?\", \"answer\": \"{label}\"}}\n")
    });
    std::fs::write(folder.path().join("a.jsonl"), rows.collect::<String>()).expect("written");
    let source = "source = \"a.jsonl\"\nheld_out = 0";
    let sets = ["data.balance_labels=true", "algorithm.prompts_per_step=6"];
    let data = build_config(&several(folder.path(), source, &sets)).expect("data");
    for step in 1..=20 {
        let mut shares: HashMap<String, usize> = HashMap::new();
        for prompt in data.prompts_of_step(step) {
            *shares
                .entry(prompt.reference.text().to_lowercase())
                .or_default() += 1;
        }
        assert!(
            shares.len() == 3 && shares.values().all(|count| *count == 2),
            "{shares:?}"
        );
    }
}

#[test]
fn unweighted_sources_are_concatenated() {
    let folder = folder(&[("a", 7), ("b", 3)]);
    let data = "sources = [{source = \"a.jsonl\"}, {source = \"b.jsonl\", filter = [\"level != 1\"]}]\n\
                held_out = 0";
    let sets = ["algorithm.prompts_per_step=9"];
    let data = build_config(&several(folder.path(), data, &sets)).expect("data");
    let drawn: HashSet<String> = data
        .prompts_of_step(5)
        .iter()
        .map(|p| p.id.clone())
        .collect();
    assert_eq!((data.train_len(), drawn.len()), (9, 9));
    assert!(drawn.contains("a/2") && !drawn.contains("b/2"), "{drawn:?}");
}

#[test]
fn the_same_question_in_two_sources_counts_once() {
    let folder = folder(&[("a", 7)]);
    let data = "sources = [{source = \"a.jsonl\", limit = 5}, {source = \"a.jsonl\", \
                prompt_template = \"B: {question}\"}, {source = \"arithmetic:add1\"}]\nheld_out = 0";
    let data = build_config(&several(folder.path(), data, &[])).expect("data");
    let counts = |at: usize| {
        let report = &data.report().sources[at];
        (
            report.rows,
            report.repeated,
            report.over_limit,
            report.train,
        )
    };
    assert_eq!(counts(0), (7, 0, 2, 5));
    assert_eq!(counts(1), (7, 7, 0, 0));
    assert_eq!(counts(2), (81, 0, 0, 81));
}

#[test]
fn a_held_out_source_is_asked_and_its_questions_never_trained_on() {
    let folder = folder(&[("a", 20), ("test", 4)]);
    let leak = "{\"question\": \"a 3?\", \"answer\": 3}\n";
    let path = folder.path().join("test.jsonl");
    let text = std::fs::read_to_string(&path).expect("read") + leak;
    std::fs::write(&path, text).expect("written");
    let data = "source = \"a.jsonl\"\nheld_out_source = \"test.jsonl\"\nheld_out = 5\n\
                filter = [\"level >= 2\"]";
    let config = several(folder.path(), data, &[]);
    let data = build_config(&config).expect("data");
    assert_eq!((data.train_len(), data.held_out(9).len()), (17, 5));
    assert!(data.train().all(|prompt| prompt.text != "a 3?"));
    assert_eq!(
        data.summary(),
        "17 examples to train on, 5 held out, 2 left out by data.filter, 1 left out as part of \
         data.held_out_source"
    );
    let config = several(
        folder.path(),
        "source = \"a.jsonl\"\nheld_out_source = \"test.jsonl\"",
        &[],
    );
    // The held-out source has fewer rows than `data.held_out` (100 by default), so all of its rows
    // are held out.
    let data = build_config(&config).expect("data");
    assert_eq!(data.held_out_len(), 5);
}

#[test]
fn epochs_become_steps_when_the_problems_are_known() {
    for (sets, before, after) in [
        (vec!["data.epochs=1"], 0, 22),
        (vec!["data.epochs=2.5"], 0, 54),
        (vec!["data.epochs=2", "run.steps=5"], 5, 5),
        (vec!["data.epochs=0.001"], 0, 1),
        (
            vec!["data.epochs=1", "algorithm.prompts_per_step=17"],
            0,
            10,
        ),
        (vec!["run.steps=7"], 7, 7),
    ] {
        let mut config = config(&sets);
        assert_eq!(config.run.steps, before, "{sets:?}");
        let again = RunConfig::parse(&config.to_toml(), "t.toml", Path::new("/"), &[], check);
        assert_eq!(again.expect("valid"), config, "{sets:?}");
        config.settle_steps(170);
        assert_eq!(config.run.steps, after, "{sets:?}");
        assert_eq!(config.learner.schedule_steps, Some(after), "{sets:?}");
        assert_eq!(config.learner.warmup_steps, Some(after / 10), "{sets:?}");
        assert_eq!(config.data.epochs, None);
        let again = RunConfig::parse(&config.to_toml(), "t.toml", Path::new("/"), &[], check);
        assert_eq!(again.expect("valid"), config, "{sets:?}");
    }
}

#[test]
fn what_the_base_model_always_or_never_solves_is_left_out() {
    let sets = [
        "data.sources=[{source='arithmetic:add1', weight=1}, {source='arithmetic:sub2', weight=1}]",
        "algorithm.prompts_per_step=2",
    ];
    let text = "[run]\nname = \"t\"\n[model]\nsource = \"hf:a/b\"\n[data]\nheld_out = 0\n\
                [[reward]]\nkind = \"numeric\"\n";
    let sets = sets.map(str::to_owned);
    let config = RunConfig::parse(text, "t.toml", Path::new("/"), &sets, check).expect("valid");
    let mut data = build_config(&config).expect("data");
    let before: Vec<Arc<Prompt>> = data.train().collect();
    let [first, second] = [0, 1].map(|source| data.report().sources[source].train);
    // Each of the five pass rates is assigned to a fifth of each source.
    let rates: Vec<f64> = (0..first + second)
        .map(|at| [0.0, 0.25, 0.5, 0.75, 1.0][at % 5])
        .collect();
    data.keep_pass_rates(&rates, Shares([0.25, 0.5]))
        .expect("enough");
    let kept = before
        .iter()
        .zip(&rates)
        .filter(|(_, rate)| [0.25, 0.5].contains(*rate));
    assert!(data.train().eq(kept.map(|(prompt, _)| prompt.clone())));
    let sources = &data.report().sources;
    assert_eq!(
        sources.iter().map(|source| source.train).sum::<usize>(),
        data.train_len()
    );
    for (source, all) in sources.iter().zip([first, second]) {
        assert_eq!(source.train + source.too_hard + source.too_easy, all);
        assert!(source.too_hard.abs_diff(all / 5) <= 1, "{source:?}");
        assert!(source.too_easy.abs_diff(2 * all / 5) <= 1, "{source:?}");
    }
    assert_eq!(data.prompts_of_step(40).len(), 2);

    // Filtering out a whole weighted source is an error, because it could never be sampled.
    let rates: Vec<f64> = (0..data.train_len())
        .map(|at| if at < sources[0].train { 0.5 } else { 0.0 })
        .collect();
    let error = data
        .keep_pass_rates(&rates, Shares([0.1, 0.9]))
        .expect_err("an empty source");
    assert!(
        error.to_string().contains("left out as too hard"),
        "{error}"
    );
}

#[test]
fn an_evaluation_split_has_the_first_training_prompts_and_their_indices() {
    let data = build(&["algorithm.prompts_per_step=8"]).expect("data");
    let whole = data.train_to_evaluate().held_out(usize::MAX);
    let (first, others) = data.split_to_evaluate(16);
    assert_eq!((first.held_out_len(), others.held_out_len()), (16, 154));
    let asked = [data.prompts_of_step(1), data.prompts_of_step(2)].concat();
    assert_eq!(first.held_out(usize::MAX), asked);
    for part in [&first, &others] {
        for (number, prompt) in (0..).zip(part.held_out(usize::MAX)) {
            assert_eq!(whole[part.place(number) as usize], prompt);
        }
    }
    let (all, rest) = data.split_to_evaluate(1000);
    assert_eq!((all.held_out_len(), rest.held_out_len()), (170, 0));
}

#[test]
fn what_is_far_too_long_is_skipped_and_named() {
    let folder = tempfile::tempdir().expect("a folder");
    let rows = ["1?", &"long ".repeat(5000), &"x".repeat(600), "2?"];
    let lines = rows.map(|question| format!("{{\"question\": \"{question}\", \"answer\": 1}}\n"));
    std::fs::write(folder.path().join("p.jsonl"), lines.concat()).expect("written");
    let config = several(folder.path(), "source = \"p.jsonl\"\nheld_out = 0", &[]);
    let notes = std::sync::Mutex::new(Vec::new());
    let note = |text| notes.lock().expect("notes").push(text);
    let prepared = prepare(&config, &note);
    assert_eq!(prepared.index.sources[0].report.too_long, 2);
    assert_eq!(prepared.index.sources[0].prompts, [0, 1]);
    let notes = notes.into_inner().expect("notes");
    assert!(
        notes.len() == 1 && notes[0].contains("example 2 of"),
        "{notes:?}"
    );
}

#[test]
fn prompts_come_out_of_the_cache_as_they_were_and_damage_is_noticed() {
    let folder = folder(&[("a", 30), ("b", 50)]);
    let config = several(folder.path(), TWO, &[]);
    let prepared = prepare(&config, &|_| {});
    let file = prompts::cache::CacheFile::at(folder.path().join("cache/one"));
    assert!(file.read().is_none());
    file.write(&prepared);
    assert_eq!(file.read().expect("kept"), prepared);
    let path = folder.path().join("cache/one");
    let whole = std::fs::read(&path).expect("read");
    for at in [0, 9, whole.len() / 2, whole.len() - 1] {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        std::fs::write(&path, bytes).expect("written");
        assert!(file.read().is_none(), "byte {at}");
    }
    std::fs::write(&path, &whole[..whole.len() - 40]).expect("written");
    assert!(file.read().is_none());
}

#[test]
fn each_row_may_name_the_form_of_its_completions() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("rows.jsonl");
    let rows = [
        json!({"question": "1?", "answer": "1", "form": ["a", "b"]}),
        json!({"question": "2?", "answer": "2", "form": "[\"a\", \"b\"]"}),
        json!({"question": "3?", "answer": "3", "form": "\\d+"}),
        json!({"question": "4?", "answer": "4", "form": {"type": "object"}}),
        json!({"question": "5?", "answer": "5", "form": "("}),
    ];
    let lines: Vec<String> = rows.iter().map(Value::to_string).collect();
    std::fs::write(&file, lines.join("\n")).expect("written");
    let source = format!("data.source={}", file.display());
    let sets = [
        "data.constraint_field=form",
        "data.held_out=0",
        "data.bad_rows=skip",
        &source,
    ];
    let data = build(&sets).expect("four rows");
    let mut grammars: Vec<(String, String)> = data
        .train()
        .map(|prompt| (prompt.text.clone(), prompt.grammar.clone()))
        .collect();
    grammars.sort();
    let grammars: Vec<&str> = grammars
        .iter()
        .map(|(_, grammar)| grammar.as_str())
        .collect();
    assert_eq!(grammars[..3], [r#""a" | "b""#, r#""a" | "b""#, "/[0-9]+/"]);
    assert!(
        grammars[3].starts_with("%json") && grammars.len() == 4,
        "{grammars:?}"
    );
}
