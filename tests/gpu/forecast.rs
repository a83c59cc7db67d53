//! Tests the layouts that `tina check --gpu` compares and suggests.

use std::fs;

use serde_json::json;

use crate::fixtures::Bench;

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
    assert!(text.contains("peak memory "), "{text}");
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
