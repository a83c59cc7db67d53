//! Tests base models whose chat template has tokens that they were never trained on.

use std::fs;

use candle_core::{Device, Tensor};
use serde_json::{Value, json};
use tina_data::sft_schedule;
use tina_prepare::{DownloadScope, EarlierStart, Inputs, load_config};

use super::reasoning::scripted::{END, write_model};
use crate::fixtures::{Bench, Ended, tina};

const TEXT_END: &str = "<|endoftext|>";
const CHATML: &str = "{% for m in messages %}<|im_start|>{{ m.role }}:{{ m.content }}<|im_end|>{% endfor %}\
    {% if add_generation_prompt %}<|im_start|>assistant:{% endif %}";
const CONFIG: &str = r#"
    run = { name = "base", steps = 2 }
    model.source = "model"
    lora.rank = 2
    data = { source = "rows.jsonl", held_out = 2 }
    algorithm = { prompts_per_step = 2, completions_per_prompt = 2 }
    sampling.max_tokens = 32
    cluster = { listen = "127.0.0.1:0", dashboard_port = 0 }
    reward = [{ kind = "accuracy" }]
"#;

/// Writes a model that answers 4, and then ends with `end`. It was trained on no other special token.
fn bench_with(template: &str, tokens: &[&str], end: &str) -> Bench {
    let bench = Bench::new();
    let added = Vec::from_iter(tokens.iter().map(|token| (*token, true)));
    write_model(&bench, template, &added, &["4", end]);
    write_rows(
        &bench,
        |at| json!({"question": format!("{at} + {}?", 4 - at), "answer": "4"}),
    );
    fs::write(bench.path("run.toml"), CONFIG).unwrap();
    bench
}

fn write_rows(bench: &Bench, row: impl Fn(i32) -> Value) {
    let rows: String = (0..8).map(|at| format!("{}\n", row(at))).collect();
    fs::write(bench.path("rows.jsonl"), rows).unwrap();
}

fn run(bench: &Bench, line: &str) -> Ended {
    let ended = bench.run(&Vec::from_iter(line.split_whitespace()));
    assert_eq!(ended.status, Some(0), "{line}: {}", ended.stderr);
    ended
}

/// Returns the targets of a new run's first example, and its warning about untrained tokens.
fn targets(bench: &Bench, sets: &[&str]) -> (Vec<String>, String) {
    let sets = Vec::from_iter(sets.iter().chain(&["sft.steps=1"]).map(ToString::to_string));
    let config = load_config(&bench.path("run.toml"), &sets).unwrap();
    let inputs = Inputs::load(config, EarlierStart::default(), DownloadScope::Text, drop).unwrap();
    let Inputs {
        config,
        text,
        data,
        record,
    } = inputs;

    let schedule = sft_schedule(&config, &text, &data, &Default::default()).unwrap();
    let example = &schedule.steps[0][0];
    let separate = example.separate.iter().map(|sequence| &sequence.target);
    let mut targets = Vec::new();
    for tokens in separate.chain([&example.tokens]) {
        assert!(text.stop_token_ids.contains(tokens.last().unwrap()));
        targets.push(text.tokenizer.decode(tokens, false).unwrap());
    }
    (targets, record.untrained_tokens_warning.unwrap_or_default())
}

#[test]
fn targets_end_with_a_token_that_the_model_was_trained_on() {
    // These imitate the tokens of Qwen, Llama 3, Gemma, Phi, Granite, Mistral and DeepSeek.
    for (turn_end, text_end) in [
        (END, TEXT_END),
        ("<|eot_id|>", "<|end_of_text|>"),
        ("<end_of_turn>", "<eos>"),
        ("<|end|>", TEXT_END),
        ("<|end_of_turn|>", "<|end_of_text|>"),
        (END, "</s>"),
        ("<|EOT|>", "<｜end▁of▁sentence｜>"),
    ] {
        let template = CHATML.replace(END, turn_end);
        let mut tokens = vec![turn_end, text_end];
        tokens.retain(|token| *token != END);

        let base = bench_with(&template, &tokens, text_end);
        let (found, warning) = targets(&base, &[]);
        assert_eq!(found, [format!("4{text_end}")]);
        assert!(warning.contains(&format!("{turn_end}. LoRA")), "{warning}");
        assert!(
            warning.contains(&format!("end with {text_end}")),
            "{warning}"
        );

        let chat = bench_with(&template, &tokens, turn_end);
        let (found, warning) = targets(&chat, &[]);
        assert_eq!(found, [format!("4{turn_end}")]);
        assert!(!warning.contains(turn_end), "{warning}");
    }
}

#[test]
fn every_reply_of_a_conversation_and_a_plain_text_get_that_token() {
    let bench = bench_with(CHATML, &[TEXT_END], TEXT_END);
    assert_eq!(targets(&bench, &["data.chat=false"]).0, [" 4<|endoftext|>"]);

    write_rows(&bench, |at| {
        let turns = [
            ("user", &*format!("{at}?")),
            ("assistant", "3"),
            ("user", "No."),
            ("assistant", "4"),
        ]
        .map(|(role, content)| json!({"role": role, "content": content}));
        json!({"messages": turns})
    });
    assert_eq!(targets(&bench, &[]).0, ["3<|endoftext|>", "4<|endoftext|>"]);
}

#[test]
fn untrained_tokens_that_have_no_replacement_are_named() {
    let thinking = CHATML.replace("assistant:{%", "assistant:<think>{%") + "{# </think> #}";
    let bench = bench_with(
        &thinking,
        &[TEXT_END, "<think>", "</think>", "<|unused|>"],
        TEXT_END,
    );
    let (_, warning) = targets(&bench, &[]);
    let names = "never trained on <|im_start|>, <|im_end|>, <think>, </think>. LoRA can't";
    assert!(warning.contains(names), "{warning}");

    let (_, warning) = targets(&bench_with(CHATML, &[], "."), &[]);
    assert!(warning.contains("sampling.stop"), "{warning}");
}

#[test]
fn a_base_model_still_stops_after_sft_and_so_does_its_export() {
    let bench = bench_with(CHATML, &[TEXT_END], TEXT_END);
    assert!(
        run(&bench, "check run.toml")
            .stderr
            .contains("end with <|endoftext|>")
    );

    run(&bench, "up run.toml --set sft.steps=2");
    run(&bench, "up run.toml --resume --set run.steps=3");
    let fork = "up run.toml --from runs/base@1 --set run.name=fork --json";
    assert_eq!(run(&bench, fork).summary()["accuracy_after"], 1.0);
    for name in ["base", "fork"] {
        let loss = bench.steps(name)[1].learner.as_ref().unwrap().loss();
        assert!(loss < 0.01, "{name}: {loss}");
    }

    run(&bench, "export runs/fork --out merged");
    bench.copy("runs/fork/adapters/000002", "adapter");
    run(&bench, "export adapter --out of-adapter");
    for model in ["runs/fork", "merged", "adapter", "of-adapter"] {
        let ended = run(&bench, &format!("sample {model} 2+2?"));
        assert_eq!(ended.stdout.trim(), "4", "{model}");
    }
}

#[test]
fn a_run_that_began_with_an_untrained_end_token_keeps_it_until_a_fork_replaces_it() {
    let bench = bench_with(CHATML, &[TEXT_END], TEXT_END);
    // A coordinator without the weights starts the run as an earlier release did.
    let weights = bench.path("model/model.safetensors");
    let hidden = bench.path("hidden");
    fs::rename(&weights, &hidden).unwrap();
    // The fixture's own command has `--json`, which leaves out the warnings.
    let line = "coordinator run.toml --set run.name=old --set sft.steps=3 --set run.steps=3";
    let mut command = tina();
    command.current_dir(bench.path("")).args(line.split(' '));
    let mut up = Bench::launch(command, bench.path("runs/old"));
    up.address();
    fs::rename(&hidden, &weights).unwrap();
    let _roles = ["learner", "rollout-worker"].map(|role| bench.join(&mut up, role, 1));
    let began = up.finish();
    began.summary();
    let output = began.stdout + &began.stderr;
    assert!(output.contains("end token can't be checked"), "{output}");

    let resumed = run(
        &bench,
        "up run.toml --resume --set run.name=old --set run.steps=3",
    );
    let output = resumed.stdout + &resumed.stderr;
    assert!(
        output.contains("--set 'sampling.end_token=<|endoftext|>'"),
        "{output}"
    );
    let fork = "up run.toml --from runs/old --set run.steps=4 --set sft.steps=4 --set run.name";
    run(&bench, &format!("{fork}=kept"));
    run(
        &bench,
        &format!("{fork}=new --set sampling.end_token=<|endoftext|>"),
    );

    let loss = |name| bench.steps(name)[3].learner.as_ref().unwrap().loss();
    assert!(loss("kept") > 1.0, "{}", loss("kept"));
    assert!(loss("new") < 0.5 * loss("kept"), "{}", loss("new"));
}

#[test]
fn a_row_that_has_barely_left_the_unused_ones_is_untrained() {
    // The rows have an RMS distance of 0.56 from their mean, so these are 0.05 and 0.18 of that.
    for (distance, end) in [(0.03, TEXT_END), (0.1, END)] {
        let bench = bench_with(CHATML, &[TEXT_END], TEXT_END);
        let file = bench.path("model/model.safetensors");
        let mut weights = candle_core::safetensors::load(&file, &Device::Cpu).unwrap();
        let head = weights.get_mut("lm_head.weight").unwrap();
        let mut rows = head.to_vec2::<f32>().unwrap();
        rows[2][20] = distance;
        *head = Tensor::new(rows, &Device::Cpu).unwrap();
        candle_core::safetensors::save(&weights, file).unwrap();
        assert_eq!(targets(&bench, &[]).0, [format!("4{end}")]);
    }
}

#[test]
fn a_chat_models_end_token_counts_as_that_of_its_student() {
    let bench = bench_with(CHATML, &[TEXT_END], TEXT_END);
    bench.copy("model", "student");
    // This teacher would begin with another token, but agrees that the reply ends after the 4.
    write_model(&bench, CHATML, &[(TEXT_END, true)], &["5", "4", END]);

    let up = "up run.toml --set model.source=student --set teacher.source=model --set run.steps=1 \
              --set sampling.temperature=1";
    // The first token differs by 22.6 nats, which are clamped to 10 without `teacher.top_k`.
    for (name, more, first) in [
        ("sampled", "", 10.0),
        ("top", "--set teacher.top_k=200", 22.6),
    ] {
        run(&bench, &format!("{up} --set run.name={name} {more}"));
        let mean = bench.steps(name)[0].learner.as_ref().unwrap().teacher_kl();
        assert!((mean - first / 2.0).abs() < 0.5, "{name}: {mean}");
    }
}
