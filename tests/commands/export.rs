//! Tests `tina export`, and training a new run from the exported model.

use std::{fs, path::Path};

use candle_core::{DType, Device};
use serde_json::{Map, Value, json};
use tina_model::ChatTemplate;

use crate::fixtures::{Bench, tina};

/// Returns the log-probs that a model assigns to a fixed text.
fn log_probs(folder: &Path, policy: &[&str]) -> Vec<f64> {
    let text = folder.join("text.jsonl");
    fs::write(&text, "{\"text\": \"say 7 and a b c d\"}\n").unwrap();
    let answer = tina()
        .current_dir(folder)
        .arg("logprobs")
        .args(policy)
        .arg(&text)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&answer.stderr);
    assert!(answer.status.success(), "{said}");
    let answer: Value = serde_json::from_slice(&answer.stdout).unwrap();
    let all = answer["logprobs"].as_array().unwrap().iter();
    all.map(|log_prob| log_prob.as_f64().unwrap()).collect()
}

#[test]
fn a_run_is_exported_and_a_new_run_starts_from_the_export() {
    let bench = Bench::new();
    let first = bench.up("first", &["--set", "run.steps=4"]).finish();
    let first = first.summary();
    let export = |arguments: &[&str]| {
        let command = ["export", "runs/first", "--adapter", "latest", "--out"];
        let done = tina()
            .current_dir(bench.path("."))
            .args(command)
            .args(arguments)
            .output()
            .unwrap();
        if done.status.success() {
            Ok(String::from_utf8(done.stdout).unwrap())
        } else {
            Err(String::from_utf8(done.stderr).unwrap())
        }
    };
    let written = export(&["merged"]).unwrap();
    assert!(written.contains("merged/model.safetensors"), "{written}");
    let card = fs::read_to_string(bench.path("merged/README.md")).unwrap();
    assert!(card.contains("| accuracy after | "), "{card}");
    assert!(card.contains(" of 4 held-out examples |"), "{card}");
    assert!(!card.contains("not measured"), "{card}");
    // The model card must not contain local paths.
    assert!(!card.contains(bench.path(".").to_str().unwrap()), "{card}");
    let folder = bench.path(".");
    let expected = log_probs(&folder, &["runs/first"]);
    let merged = log_probs(&folder, &["--model", "merged"]);
    let mut both = expected.iter().zip(&merged);
    assert!(
        both.all(|(a, b)| (a - b).abs() < 1e-4),
        "{expected:?} {merged:?}"
    );

    let error = export(&["merged"]).unwrap_err();
    assert!(error.contains("--overwrite"), "{error}");
    // GGUF can't represent this tokenizer, and the failed export must leave no files.
    let error = export(&["out/model.gguf"]).unwrap_err();
    assert!(error.contains("Export a folder"), "{error}");
    assert_eq!(fs::read_dir(bench.path("out")).unwrap().count(), 0);

    export(&["adapter", "--format", "peft"]).unwrap();
    let tokenizer = |name: &str| fs::read(bench.path(name).join("tokenizer.json")).unwrap();
    assert!(tokenizer("adapter") == tokenizer("model"));
    // Load the exported adapter with a base model that has no chat template.
    fs::create_dir(bench.path("base")).unwrap();
    for name in ["config.json", "model.safetensors", "tokenizer.json"] {
        fs::copy(
            bench.path("model").join(name),
            bench.path("base").join(name),
        )
        .unwrap();
    }
    let plain = ["export", "adapter", "--model", "base", "--out", "plain"];
    let done = tina().current_dir(&folder).args(plain).output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{said}");
    let from = ["--set", "lora.init_from=adapter", "--set", "run.steps=1"];
    let second = bench.up("second", &from).finish().summary();
    assert_eq!(second["accuracy_before"], first["accuracy_after"]);
}

const TEMPLATE: &str = "{% for m in messages %}<|im_start|>{{ m.role[0] }} {{ m.content }}<|im_end|>{% endfor %}\
                        <|im_start|>{% if enable_thinking is false %}go{% endif %}";

/// Trains a run that has an instruction, a system message and a template variable.
fn train_with_prompt(bench: &Bench) {
    fs::write(bench.path("own.jinja"), TEMPLATE).unwrap();
    let sampling =
        json!({"eos_token_id": 2, "do_sample": true, "top_k": 20, "repetition_penalty": 1.1});
    fs::write(
        bench.path("model/generation_config.json"),
        sampling.to_string(),
    )
    .unwrap();
    let template = format!("data.chat_template={:?}", bench.path("own.jinja"));
    let settings = [
        "run.steps=1",
        &template,
        "data.prompt_template=\"do {question}\"",
        "data.system_prompt=\"be brief\"",
        "data.chat_template_kwargs={enable_thinking=false}",
    ];
    let arguments: Vec<&str> = settings
        .iter()
        .flat_map(|setting| ["--set", setting])
        .collect();
    bench.up("first", &arguments).finish().summary();
}

/// Runs a command in the test folder. Returns its stderr, as an error if the command failed.
fn run(bench: &Bench, command: &str) -> Result<String, String> {
    let mut tina = tina();
    let done = tina
        .current_dir(bench.path("."))
        .args(command.split(' '))
        .output()
        .unwrap();
    let said = String::from_utf8(done.stderr).unwrap();
    if done.status.success() {
        Ok(said)
    } else {
        Err(said)
    }
}

/// Renders a chat of alternating turns with an export's template.
fn render(bench: &Bench, folder: &str, turns: &[&str]) -> String {
    let text = fs::read_to_string(bench.path(folder).join("chat_template.jinja")).unwrap();
    let turns = turns.iter().zip(["user", "assistant"].iter().cycle());
    let messages: Vec<Value> = turns
        .map(|(text, role)| json!({"role": role, "content": text}))
        .collect();
    let template = ChatTemplate::new(&text, &[]).unwrap();
    template.render_json(&messages, &Map::new(), true).unwrap()
}

#[test]
fn an_export_carries_the_prompt_and_the_sampling_parameters_of_its_run() {
    let bench = Bench::new();
    train_with_prompt(&bench);
    let trained = "<|im_start|>s be brief<|im_end|><|im_start|>u do say 7<|im_end|><|im_start|>go";
    run(&bench, "export first --out merged").unwrap();
    run(&bench, "export first --out adapter --format peft").unwrap();
    for folder in ["merged", "adapter"] {
        for turns in [&["say 7"][..], &["do say 7"], &["say 1", "1", "say 7"]] {
            assert_eq!(render(&bench, folder, turns), trained);
        }
    }
    run(&bench, "export first --out chat --keep-history").unwrap();
    assert!(render(&bench, "chat", &["say 1", "1", "say 7"]).contains("u say 1"));

    let read = |name: &str| fs::read_to_string(bench.path(name)).unwrap();
    let sampling: Value = serde_json::from_str(&read("merged/generation_config.json")).unwrap();
    assert_eq!(
        [
            &sampling["do_sample"],
            &sampling["repetition_penalty"],
            &sampling["top_k"]
        ],
        [&json!(false), &json!(1.0), &Value::Null]
    );
    assert!(read("merged/tokenizer_config.json").contains("be brief"));
    assert!(read("adapter/tokenizer_config.json").contains("be brief"));
    let card = read("adapter/README.md");
    for words in [
        "adapter/chat_template.jinja",
        "AutoTokenizer.from_pretrained(\"adapter\")",
        "repetition_penalty=1.0",
        "--max-lora-rank 8",
    ] {
        assert!(card.contains(words), "{words}: {card}");
    }

    // A run that starts from the export has its own prompt, and not both.
    let model = format!("model.source={:?}", bench.path("merged"));
    bench
        .up("second", &["--set", &model, "--set", "run.steps=1"])
        .finish()
        .summary();
    run(&bench, "export second --out again").unwrap();
    assert_eq!(
        render(&bench, "again", &["say 7"]),
        "<|im_start|>u say 7<|im_end|><|im_start|>"
    );
}

#[test]
fn an_export_has_the_template_of_training_or_fails() {
    let bench = Bench::new();
    train_with_prompt(&bench);
    fs::write(bench.path("own.jinja"), TEMPLATE.replace("go{", "stop{")).unwrap();
    run(&bench, "export first --out as-trained").unwrap();
    assert!(render(&bench, "as-trained", &["say 7"]).ends_with("go"));

    fs::remove_file(bench.path("runs/first/training_template.jinja")).unwrap();
    let error = run(&bench, "export first --out merged").unwrap_err();
    assert!(
        error.contains("restore its training_template.jinja"),
        "{error}"
    );
    assert!(!bench.path("merged").exists());
}

#[test]
fn the_evaluation_of_the_paper_uses_the_template_of_the_base_model() {
    let bench = Bench::new();
    // The paper's instruction is longer than the tiny model's usual context.
    let file = bench.path("model/config.json");
    let mut model: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    model["max_position_embeddings"] = 1024.into();
    fs::write(file, model.to_string()).unwrap();
    train_with_prompt(&bench);
    fs::write(
        bench.path("suite.jsonl"),
        "{\"question\": \"say 7\", \"answer\": \"7\"}\n",
    )
    .unwrap();
    // Only an evaluation that renders the run's template can fail on it.
    fs::write(
        bench.path("own.jinja"),
        "{{ raise_exception('the template of training') }}",
    )
    .unwrap();
    let evaluate = |style: &str| {
        let command = format!(
            "eval first --suite suite.jsonl --max-tokens 2 --prompt {style} --set data.chat_template=own.jinja"
        );
        run(&bench, &command).err().unwrap_or_default()
    };
    assert!(evaluate("config").contains("the template of training"));
    let error = evaluate("paper");
    assert!(error.is_empty(), "{error}");
}

/// Trains the run `low` at the paper's learning rate, on a base model in bf16.
fn train_at_a_low_rate(bench: &Bench) {
    bench.write_model([128, 256, 4, 2]);
    let file = bench.path("model/model.safetensors");
    let mut weights = candle_core::safetensors::load(&file, &Device::Cpu).unwrap();
    for weight in weights.values_mut() {
        *weight = weight.to_dtype(DType::BF16).unwrap();
    }
    candle_core::safetensors::save(&weights, &file).unwrap();

    let settings = ["--set", "run.steps=4", "--set", "learner.lr=1e-6"];
    bench.up("low", &settings).finish().summary();
}

/// Exports the run `low` with a number of threads, and returns the report.
fn export_report(bench: &Bench, options: &str, threads: &str) -> Value {
    let done = tina()
        .current_dir(bench.path("."))
        .env("RAYON_NUM_THREADS", threads)
        .args(["export", "low", "--json"])
        .args(options.split(' '))
        .output()
        .unwrap();
    assert!(
        done.status.success(),
        "{}",
        String::from_utf8_lossy(&done.stderr)
    );
    serde_json::from_slice(&done.stdout).unwrap()
}

#[test]
fn the_default_export_keeps_a_small_update_with_any_number_of_threads() {
    let bench = Bench::new();
    train_at_a_low_rate(&bench);
    let report = export_report(&bench, "--out one", "1");
    assert_eq!(report["step"], 4);
    assert_eq!(report["dtype"], "bf16");
    assert_eq!(report["lossy"], false, "{report}");
    assert!(report["update_kept"].as_f64().unwrap() > 0.9, "{report}");
    assert!(report["rounding_noise"].as_f64().unwrap() > 3.0, "{report}");
    let card = fs::read_to_string(bench.path("one/README.md")).unwrap();
    assert!(card.contains("of the adapter's update is kept"), "{card}");
    assert!(!card.contains("not measured"), "{card}");

    export_report(&bench, "--out three", "3");
    let weights = |name: &str| fs::read(bench.path(name).join("model.safetensors")).unwrap();
    assert!(weights("one") == weights("three"));
}

#[test]
fn an_export_that_drowns_the_update_warns_and_claims_no_result() {
    let bench = Bench::new();
    // This base model is in f32, so 16 bits add noise to all of its weights.
    let settings = ["--set", "run.steps=4", "--set", "learner.lr=1e-6"];
    bench.up("low", &settings).finish().summary();

    let said = run(&bench, "export low --out coarse --dtype bf16").unwrap();
    assert!(said.contains("exported step 4 of 4 in bf16"), "{said}");
    let card = fs::read_to_string(bench.path("coarse/README.md")).unwrap();
    for text in [&said, &card] {
        assert!(text.contains("bf16 is too coarse"), "{text}");
        assert!(text.contains("`--dtype f32`"), "{text}");
    }
    assert!(
        card.contains("| accuracy after | not measured for these weights |"),
        "{card}"
    );
    assert_eq!(
        export_report(&bench, "--out fine --dtype f32", "1")["lossy"],
        false
    );
}

#[test]
fn a_default_type_that_loses_the_update_is_refused_before_anything_is_replaced_or_uploaded() {
    let bench = Bench::new();
    train_at_a_low_rate(&bench);
    let settings = [
        "--set",
        "run.steps=2",
        "--set",
        "learner.lr=1e-9",
        "--set",
        "model.dtype=f32",
    ];
    bench.up("tiny", &settings).finish().summary();
    run(&bench, "export tiny@base --out model-out").unwrap();
    let weights = || fs::read(bench.path("model-out/model.safetensors")).unwrap();
    let before = weights();

    // An upload would fail in another way, because there is no token.
    let refused = bench.run(&[
        "export",
        "tiny@2",
        "--out=model-out",
        "--overwrite",
        "--push=me/m",
    ]);
    assert_eq!(refused.status, Some(1));
    assert!(
        refused.stderr.contains("so nothing was exported"),
        "{}",
        refused.stderr
    );
    assert!(weights() == before);

    let remedy = refused.stderr.split('`').nth(1).unwrap();
    let said = run(&bench, &format!("export tiny@2 --out kept {remedy}")).unwrap();
    assert!(!said.contains("too coarse"), "{said}");
}

#[test]
fn an_rslora_adapter_is_exported_with_its_scale_as_plain_lora() {
    let bench = Bench::new();
    let settings = [
        "--set=run.steps=3",
        "--set=lora.rslora=true",
        "--set=lora.rank=8",
    ];
    bench.up("rs", &settings).finish().summary();
    run(&bench, "export rs@3 --out adapter --format peft").unwrap();

    let config = fs::read(bench.path("adapter/adapter_config.json")).unwrap();
    let config: Value = serde_json::from_slice(&config).unwrap();
    assert_eq!(config["use_rslora"], false);
    // This is the scale that llama.cpp applies.
    let scale = config["lora_alpha"].as_f64().unwrap() / config["r"].as_f64().unwrap();
    assert!((scale - 8.0 / 8f64.sqrt()).abs() < 1e-6, "{config}");
    let folder = bench.path(".");
    assert_eq!(
        log_probs(&folder, &["--adapter", "adapter"]),
        log_probs(&folder, &["--adapter", "runs/rs/adapters/000003"])
    );

    let next = [&settings[..], &["--set=lora.init_from=adapter"]].concat();
    bench.up("next", &next).finish().summary();
}

#[test]
fn a_card_has_only_the_settings_that_its_adapter_was_trained_with() {
    let bench = Bench::new();
    let first = [
        "--set=run.steps=2",
        "--set=run.keep_every=1",
        "--set=sft.steps=1",
        "--set=sampling.max_tokens=16",
        "--set=algorithm.prompts_per_step=3",
        "--set=algorithm.completions_per_prompt=2",
        "--set=reward=[{kind='regex', pattern='a'}, {kind='length'}]",
    ];
    bench.up("first", &first).finish().summary();
    let changes = [
        "--from=runs/first@2",
        "--set=run.steps=3",
        "--set=algorithm.completions_per_prompt=3",
        "--set=run.seed=7",
    ];
    let fork = [&first[..], &changes].concat();
    bench.up("fork", &fork).finish().summary();
    let card = |step: u64| {
        run(
            &bench,
            &format!("export fork@{step} --out {step} --format peft"),
        )
        .unwrap();
        fs::read_to_string(bench.path(&format!("{step}/README.md"))).unwrap()
    };

    let sft = card(1);
    for words in ["prompts_per_step = 3", "| evaluated with | regex |"] {
        assert!(sft.contains(words), "{words}: {sft}");
    }
    for words in [
        "completions_per_prompt",
        "| rewards",
        "sampling.temperature",
    ] {
        assert!(!sft.contains(words), "{words}: {sft}");
    }

    let inherited = card(2);
    for words in ["completions_per_prompt = 2", "| rewards | regex, length |"] {
        assert!(inherited.contains(words), "{words}: {inherited}");
    }
    for words in [
        "completions_per_prompt = 3",
        "run.seed = 7",
        "Earlier settings",
    ] {
        assert!(!inherited.contains(words), "{words}: {inherited}");
    }
    assert!(card(3).contains("up to step 2: algorithm.completions_per_prompt = 2"));
}
