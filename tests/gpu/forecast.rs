//! Tests what `tina check --gpu` says about memory and time, and the layouts that it suggests.

use std::fs;

use serde_json::{Value, json};

use crate::fixtures::{Bench, Ended};

/// The estimate reads no weights, so the model only has the config of Qwen2.5-1.5B.
fn bench_with_a_large_model() -> Bench {
    let bench = Bench::new();
    let config = json!({
        "model_type": "qwen2", "vocab_size": 151_936, "hidden_size": 1536, "intermediate_size": 8960,
        "num_hidden_layers": 28, "num_attention_heads": 12, "num_key_value_heads": 2, "hidden_act": "silu",
        "max_position_embeddings": 32_768, "rms_norm_eps": 1e-6, "tie_word_embeddings": true, "eos_token_id": 2,
    });
    fs::write(bench.path("model/config.json"), config.to_string()).unwrap();
    bench
}

fn check(bench: &Bench, arguments: &[&str]) -> String {
    let command = ["check", "run.toml", "--gpu", "L4"];
    let sets = [
        "--set",
        "run.name=forecast",
        "--set",
        "sampling.max_tokens=2000",
        "--set",
        "algorithm.prompts_per_step=4",
        "--prompt-tokens=10",
    ];
    let ended = bench.run(&[&command[..], &sets, arguments].concat());
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    ended.stdout
}

#[track_caller]
fn line<'a>(text: &'a str, start: &str) -> &'a str {
    text.lines()
        .find(|line| line.starts_with(start))
        .expect(text)
}

#[test]
fn the_keys_of_the_fastest_layout_can_be_passed_back() {
    let bench = bench_with_a_large_model();
    for cards in ["1", "2", "4"] {
        let text = check(&bench, &["--cards", cards]);
        line(&text, "cheapest:");
        let (layout, keys) = line(&text, "fastest:").split_once(", with ").unwrap();

        let mut arguments = vec!["--cards", cards];
        arguments.extend(keys.split(' ').map(|word| word.trim_matches('\'')));
        let followed = check(&bench, &arguments);
        assert_eq!(
            line(&followed, "fastest:"),
            format!("{layout}, as in the config")
        );
    }
}

#[test]
fn the_assumed_lengths_and_the_price_of_staleness_are_stated() {
    let bench = bench_with_a_large_model();
    let text = check(&bench, &["--cards=2"]);
    assert!(text.contains("with a peak of "), "{text}");
    assert!(line(&text, "per step").contains(", host "), "{text}");
    let lengths = line(&text, "lengths");
    assert!(
        lengths.contains("log-normal with a median of 1400 tokens"),
        "{text}"
    );
    assert!(line(&text, "fastest:").contains("staleness"), "{text}");
    assert!(line(&text, "on-policy:").contains("synchronous"), "{text}");
    assert!(text.contains("isn't reproducible"), "{text}");

    let shorter = check(&bench, &["--completion-tokens=100"]);
    assert!(shorter.contains("median of 100 tokens"), "{shorter}");
    let on_policy = check(&bench, &["--set", "algorithm.logprob_temperature=1.0"]);
    assert!(!on_policy.contains("staleness"), "{on_policy}");
}

/// Has the config of Qwen3-8B, and 256 completions of up to 8,192 tokens in a step.
fn bench_with_a_large_job() -> Bench {
    let bench = Bench::new();
    let model = json!({
        "model_type": "qwen3", "vocab_size": 151_936, "hidden_size": 4096, "intermediate_size": 12_288,
        "num_hidden_layers": 36, "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128,
        "hidden_act": "silu", "max_position_embeddings": 40_960, "rms_norm_eps": 1e-6,
        "tie_word_embeddings": false, "eos_token_id": 2,
    });
    fs::write(bench.path("model/config.json"), model.to_string()).unwrap();
    let config = "
        run = { name = 'big', steps = 300 }
        model.source = 'model'
        data = { source = 'problems.jsonl', held_out = 4, max_prompt_tokens = 0 }
        sampling.max_tokens = 8192
        algorithm = { prompts_per_step = 32, completions_per_prompt = 8 }
        reward = [{ kind = 'accuracy' }]
    ";
    fs::write(bench.path("big.toml"), config).unwrap();
    bench
}

#[track_caller]
fn check_large_job(bench: &Bench, arguments: &str, status: i32) -> Ended {
    let command = ["check", "big.toml"].into_iter();
    let ended = bench.run(&Vec::from_iter(command.chain(arguments.split(' '))));
    assert_eq!(ended.status, Some(status), "{arguments}: {}", ended.stderr);
    ended
}

#[track_caller]
fn estimate(bench: &Bench, arguments: &str, status: i32) -> Value {
    let ended = check_large_job(bench, &format!("--json {arguments}"), status);
    let mut json: Value = serde_json::from_str(&ended.stdout).unwrap();
    json["estimate"].take()
}

#[test]
fn the_median_length_changes_the_time_but_not_the_memory() {
    let bench = bench_with_a_large_job();
    let long = "--gpu 4090 --set sampling.max_tokens=32768";
    let default = estimate(&bench, long, 1);
    let short = estimate(&bench, &format!("{long} --completion-tokens 2000"), 1);
    assert_eq!(short["fits"], false);
    assert_eq!(short["devices"], default["devices"]);

    let default = estimate(&bench, "--gpu H100", 0);
    let short = estimate(&bench, "--gpu H100 --completion-tokens 2000", 0);
    assert_eq!(short["devices"], default["devices"]);
    let seconds = |estimate: &Value| estimate["time"]["step_seconds"].as_f64().unwrap();
    assert!(seconds(&short) < 0.5 * seconds(&default));
}

#[test]
fn there_is_no_forecast_for_a_run_that_cannot_start_or_uses_pytorch() {
    let bench = bench_with_a_large_job();
    for (arguments, error) in [
        ("--set sampling.max_tokens=65536", "context of 40960 tokens"),
        ("--prompt-tokens 33000", "longest prompt (33000 tokens)"),
        ("--set model.dtype=w8a8", "not in w8a8"),
        ("--set model.dtype=f32", "not in f32"),
        ("--device torch:cuda:0", "torch:cuda:0 uses PyTorch"),
        ("--set model.backend=torch", "uses PyTorch"),
    ] {
        let ended = check_large_job(&bench, &format!("--gpu H100 {arguments}"), 1);
        assert!(ended.stderr.contains(error), "{}", ended.stderr);
        assert_eq!(ended.stdout, "");
    }
}

#[test]
fn the_most_accurate_weights_that_fit_are_recommended() {
    let bench = bench_with_a_large_job();
    for (gpu, dtype) in [("4090", "q8_0"), ("19GB --set lora.rank=8", "q4_1")] {
        let arguments = format!("--gpu {gpu} --set model.dtype=bf16");
        let remedy = format!("--set model.dtype={dtype}");
        assert_eq!(estimate(&bench, &arguments, 1)["remedy"], remedy);
        let error = check_large_job(&bench, &arguments, 1).stderr;
        assert!(error.contains(&format!("fits with {remedy}")), "{error}");
        check_large_job(&bench, &format!("{arguments} {remedy}"), 0);
    }
}

#[test]
fn staleness_gets_a_warning_only_where_it_slows_the_run() {
    let bench = bench_with_a_large_job();
    let stale = "--set algorithm.max_staleness=4";
    let warning = check_large_job(&bench, &format!("--gpu 4090 {stale}"), 0).stderr;
    for words in ["times as long", "q4_0 instead of q8_0", "max_staleness=0"] {
        assert!(warning.contains(words), "{warning}");
    }

    assert_eq!(check_large_job(&bench, "--gpu 4090", 0).stderr, "");
    let roomy = format!("--gpu H200 {stale} --set algorithm.prompts_per_step=1");
    assert_eq!(check_large_job(&bench, &roomy, 0).stderr, "");
}

#[test]
fn the_text_names_the_card_and_the_batch_and_keeps_its_columns_apart() {
    let bench = bench_with_a_large_job();
    let text = check_large_job(&bench, "--gpu H100 --set sampling.max_tokens=30000", 0).stdout;
    assert!(text.starts_with("Estimate for H100 SXM (80 GB"), "{text}");
    assert!(line(&text, "batch").contains("256 completions"), "{text}");

    let row = line(&text, "one GPU, synchronous");
    let times = row.split("  ").filter(|cell| cell.ends_with(" s"));
    assert_eq!(times.count(), 3, "{text}");
    let end_of_step = line(&text, "LAYOUT").find("STEP").unwrap() + "STEP".len();
    assert_eq!(row.rfind(" s "), Some(end_of_step - 2), "{text}");
}

#[test]
fn memory_is_planned_for_the_longest_prompt_and_the_derived_limit() {
    let bench = bench_with_a_large_job();
    let mut rows = fs::read_to_string(bench.path("problems.jsonl")).unwrap();
    rows += &json!({"question": "x".repeat(3000), "answer": "1"}).to_string();
    fs::write(bench.path("problems.jsonl"), rows).unwrap();
    let longest = |arguments: &str| {
        let estimate = estimate(&bench, &format!("--gpu H100 {arguments}"), 0);
        estimate["longest_sequence_tokens"].as_u64().unwrap()
    };
    // The chat template adds eight tokens.
    assert_eq!(longest("--prompt-tokens 10"), 3008 + 8192);

    let thinks = "{% for m in messages %}{{ m.content }}{% endfor %}\
        {% if add_generation_prompt %}<think>{% endif %}";
    fs::write(bench.path("model/chat_template.jinja"), thinks).unwrap();
    let unset = "--set sampling.max_tokens={unset=true}";
    assert_eq!(longest(unset), 3007 + 4096);
    let without_dataset = format!("{unset} --set data.source=elsewhere.jsonl");
    assert_eq!(longest(&without_dataset), 200 + 4096);
}

#[test]
fn a_time_that_assumes_a_worker_says_so() {
    let bench = bench_with_a_large_job();
    let warnings = &estimate(&bench, "--gpu H100 --set rollout.workers=[]", 0)["warnings"];
    assert!(
        warnings.to_string().contains("assumes one worker"),
        "{warnings}"
    );
}

#[test]
fn episodes_and_epochs_set_the_length_and_the_steps() {
    let bench = bench_with_a_large_job();
    let epochs = "--gpu H100 --set run.steps=0 --set data.epochs=16";
    // There are 20 training examples, and 32 prompts in a step.
    assert_eq!(estimate(&bench, epochs, 0)["time"]["steps"], 10);

    let game = "--gpu H100 --set reward=[] --set environment.command=['true']";
    let episodes = estimate(
        &bench,
        &format!("{game} --set environment.max_tokens=16000"),
        0,
    );
    assert_eq!(episodes["longest_sequence_tokens"], 16_000);
    assert!(episodes["warnings"].to_string().contains("one model call"));
}

#[test]
fn the_bill_has_its_rate_its_evaluations_and_the_step_at_which_a_limit_ends_it() {
    let bench = bench_with_a_large_job();
    let rows = (0..96).map(|i| json!({"question": format!("test {i}"), "answer": "1"}));
    let rows: String = rows.map(|row| format!("{row}\n")).collect();
    fs::write(bench.path("test.jsonl"), rows).unwrap();
    let priced = "--gpu H100 --set cost.usd_per_hour=3";
    let sampling = "--set eval.samples=16 --set eval.temperature=0.6 --set eval.max_tokens=32768";
    let evaluated =
        format!("{priced} {sampling} --set eval.every=100 --set eval.suites=['test.jsonl']");
    let number = |value: &Value| value.as_f64().unwrap();

    let plain = estimate(&bench, priced, 0)["time"].take();
    let time = estimate(&bench, &evaluated, 0)["time"].take();
    let evaluations = &time["evaluations"];
    assert_eq!(
        [&evaluations["count"], &evaluations["completions"]],
        [4, 1600]
    );
    assert!(number(&evaluations["usd"]) > 20.0 * number(&plain["evaluations"]["usd"]));
    let seconds = 300.0 * number(&time["step_seconds"]) + number(&evaluations["seconds"]);
    assert!((number(&time["usd"]) - 3.0 * seconds / 3600.0).abs() < 1e-6);
    assert!(time["limit"].is_null());

    let half = number(&plain["usd"]) / 2.0;
    let limited = format!("{priced} --set cost.budget_usd={half}");
    let step = estimate(&bench, &limited, 0)["time"]["limit"]["step"].take();
    assert!((145.0..=150.0).contains(&number(&step)), "{step}");
    let text = check_large_job(&bench, &limited, 0).stdout;
    assert!(line(&text, "rate").contains("$3.00 per hour"), "{text}");
    let words = format!("cost.budget_usd ends the run near step {step} of 300");
    assert!(line(&text, "limit").contains(&words), "{text}");

    // The same completions cost about as much in `tina eval`, whose adapters don't exist yet.
    let command = format!(
        "eval big.toml {priced} --json --suite held-out,test.jsonl --prompt config --samples 16 --adapter base,best"
    );
    let ended = bench.run(&Vec::from_iter(command.split(' ')));
    let alone: Value = serde_json::from_str(&ended.stdout).expect(&ended.stderr);
    let alone = &alone["estimate"]["evaluations"];
    assert_eq!([&alone["count"], &alone["completions"]], [2, 1600]);
    let ratio = 2.0 * number(&alone["usd"]) / number(&evaluations["usd"]);
    assert!((0.8..1.05).contains(&ratio), "{ratio}");
    assert!(!bench.path("runs").exists());
}

#[test]
fn sft_steps_sample_nothing_and_pass_rates_are_priced() {
    let bench = bench_with_a_large_job();
    let time = |sets: &str| estimate(&bench, &format!("--gpu H100 {sets}"), 0)["time"].take();
    let filtered = time("--set data.pass_rate=[0.1,0.9]");
    assert_eq!(filtered["pass_rates"]["completions"], 20 * 4);

    let seconds = |time: &Value| time["all_steps"]["seconds"].as_f64().unwrap();
    // An SFT step trains on an eighth of an RL step's sequences.
    let sft_step = seconds(&time("--set sft.steps=300")) / 300.0;
    let ratio = sft_step / filtered["training_seconds"].as_f64().unwrap();
    assert!((0.1..0.2).contains(&ratio), "{ratio}");
}

#[test]
fn the_assumptions_about_sft_layouts_and_long_evaluations_are_warned_about() {
    let bench = bench_with_a_large_job();
    let warnings = |sets: &str| {
        estimate(&bench, &format!("--gpu H100 --set {sets}"), 0)["warnings"].to_string()
    };
    let usual = warnings("eval.every=100");
    for (sets, words) in [
        ("sft.steps=300", "GPU hours are too high"),
        ("eval.max_tokens=32768", "may sample"),
    ] {
        assert!(warnings(sets).contains(words), "{sets}");
        assert!(!usual.contains(words), "{usual}");
    }
}
