//! Runs the binary with models whose chat templates have delimiters of their own.

use std::fs;

use serde_json::{Value, json};

use super::{
    scripted::{END, write_model},
    write_run,
};
use crate::fixtures::Bench;

const SPECIAL: [&str; 6] = [
    "<|aside>", "<aside|>", "<|use>", "<use|>", "<|over|>", "<|say|>",
];
const ACCURACY: &str = "reward = [{kind = 'accuracy'}]";

/// Replaces the bench's model with one whose template writes an assistant's message `m` as `reply`.
fn write(bench: &Bench, reply: &str, script: &[&str]) {
    let template = [
        "{% for m in messages %}<|im_start|>{{ m.role }}:{% if m.role == 'assistant' %}",
        reply,
        "{% else %}{{ m.content }}{% endif %}<|im_end|>{% endfor %}\
         {% if add_generation_prompt %}<|im_start|>assistant:{% endif %}",
    ];
    write_model(
        bench,
        &template.concat(),
        &SPECIAL.map(|token| (token, true)),
        script,
    );
}

fn problem() -> Value {
    json!({"problem": "5 + 7?", "answer": "12"})
}

#[test]
fn reasoning_that_the_template_only_removes_is_not_scored() {
    let bench = Bench::new();
    write_run(&bench, &[problem()], ACCURACY);
    let finished = ["<|aside>", "idea\n5 + 7 = 12", "<aside|>", "12", END];
    let endless = ["<|aside>", "idea\n", "Maybe 12. ", "Maybe 12. "];
    for (name, script, reward) in [("finished", &finished[..], 1.0), ("endless", &endless, 0.0)] {
        write(&bench, "{{ m.content.split('<aside|>')[-1] }}", script);
        bench.up(name, &[]).finish().summary();
        assert_eq!(bench.steps(name)[0].reward_mean(), reward, "{name}");
    }

    let shown = bench.run(&["data", "run.toml"]).stdout;
    assert!(
        shown.contains("reasoning between <|aside> and <aside|> (unchecked"),
        "{shown}"
    );
}

const ENDS_EACH_PART: &str = "{% if m.reasoning %}<|aside>{{ m.reasoning }}<|over|>{% endif %}\
                              <|say|>{{ m.content }}<|over|>";

#[test]
fn the_end_of_the_reasoning_does_not_stop_sampling_even_in_a_run_in_which_it_did() {
    let bench = Bench::new();
    write_run(
        &bench,
        &[problem()],
        "reward = [{kind = 'regex', pattern = '12'}]",
    );
    write(
        &bench,
        ENDS_EACH_PART,
        &["<|aside>", "7?", "<|over|>", "<|say|>", "12", END],
    );

    // Earlier releases made <|over|>, whose id is 7, a stop token.
    let defaults = bench.path("model/generation_config.json");
    fs::write(&defaults, json!({"eos_token_id": [2, 7]}).to_string()).unwrap();
    bench.up("run", &[]).finish().summary();

    fs::remove_file(defaults).unwrap();
    bench
        .up("run", &["--resume", "--set", "run.steps=2"])
        .finish()
        .summary();
    let rewards: Vec<f64> = bench
        .steps("run")
        .iter()
        .map(|step| step.reward_mean())
        .collect();
    assert_eq!(rewards, [0.0, 1.0]);
}

#[test]
fn a_run_is_refused_only_if_it_needs_what_cant_be_read() {
    let bench = Bench::new();
    write_run(&bench, &[problem()], ACCURACY);

    let only_names = "{{ m.content }}{% for c in m.tool_calls or [] %}<|use>{{ c.function.name }}<use|>{% endfor %}";
    write(&bench, only_names, &["12", END]);
    let ended = bench.run(&["up", "run.toml"]);
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    let output = [ended.stdout, ended.stderr].concat();
    assert_eq!(
        output.matches("can't read this model's tool calls").count(),
        1,
        "{output}"
    );

    write(&bench, "{{ m.reasoning }} {{ m.content }}", &["12", END]);
    let ended = bench.up("reasoning", &[]).finish();
    assert_eq!(ended.status, Some(1));
    assert!(
        ended
            .stderr
            .contains("can't tell this model's reasoning from its answer"),
        "{}",
        ended.stderr
    );
}

#[test]
fn a_constraint_is_refused_if_the_workers_would_expect_other_delimiters() {
    let bench = Bench::new();
    let more = "data.chat_template = 'plain.jinja'\nsampling.choices = ['12']";
    write_run(&bench, &[problem()], &[ACCURACY, more].join("\n"));
    write(&bench, ENDS_EACH_PART, &["12", END]);
    let plain = "{% for m in messages %}<|im_start|>{{ m.content }}<|im_end|>{% endfor %}";
    fs::write(bench.path("plain.jinja"), plain).unwrap();

    let ended = bench.up("run", &[]).finish();
    assert_eq!(ended.status, Some(1));
    assert!(
        ended
            .stderr
            .contains("delimits reasoning or answers differently"),
        "{}",
        ended.stderr
    );
}

const AGENT: &str = r#"
import json, sys
from urllib.request import Request, urlopen
tool = {"type": "function", "function": {"name": "wait", "parameters": {"properties": {"seconds": {"type": "integer"}}}}}
for line in sys.stdin:
    episode = json.loads(line)
    headers = {"Content-Type": "application/json", "Authorization": "Bearer " + episode["api_key"]}
    messages, calls = [{"role": "user", "content": "?"}], []
    for _ in range(2):
        body = json.dumps({"messages": messages, "tools": [tool]}).encode()
        reply = json.load(urlopen(Request(episode["base_url"] + "/chat/completions", body, headers)))
        message = reply["choices"][0]["message"]
        call = message["tool_calls"][0]
        calls.append((message["reasoning_content"], call["function"]["name"], json.loads(call["function"]["arguments"])))
        messages += [message, {"role": "tool", "tool_call_id": call["id"], "content": "Done."}]
    print(json.dumps({"id": episode["id"], "reward": float(calls == [("Hm.", "wait", {"seconds": 5})] * 2)}), flush=True)
"#;

#[test]
fn an_environment_gets_the_reasoning_and_the_calls_of_any_format() {
    let bench = Bench::new();
    let reply = "{% if m.reasoning %}<|aside>{{ m.reasoning }}<aside|>{% endif %}{{ m.content }}\
                 {% for c in m.tool_calls or [] %}<|use>run:{{ c.function.name }}\
                 {% for k, v in c.function.arguments.items() %}<{{ k }}>{{ v }}</{{ k }}>{% endfor %}<use|>{% endfor %}";
    let script = [
        "<|aside>",
        "Hm.",
        "<aside|>",
        "<|use>",
        "run:wait<seconds>5</seconds>",
        "<use|>",
        END,
    ];
    write(&bench, reply, &script);
    fs::write(bench.path("agent.py"), AGENT).unwrap();
    write_run(
        &bench,
        &[problem()],
        "environment.command = ['python3', 'agent.py']",
    );

    bench.up("agent", &[]).finish().summary();
    assert_eq!(bench.steps("agent")[0].reward_mean(), 1.0);
}

#[test]
fn tina_verify_knows_the_channels_of_gpt_oss_and_gemma_without_their_templates() {
    let bench = Bench::new();
    let cases = [
        ("<|channel|>analysis<|message|>It is 12", false),
        (
            "<|channel|>analysis<|message|>7?<|end|><|start|>assistant<|channel|>final<|message|>12",
            true,
        ),
        ("<|channel>thought\nIt is 12", false),
        ("<|channel>thought\n5 + 7 = 12<channel|>12", true),
    ];
    for (completion, is_correct) in cases {
        let line = json!({"reference": "12", "completion": completion}).to_string();
        fs::write(bench.path("answers.jsonl"), line).unwrap();
        let output = bench.run(&["verify", "answers.jsonl"]).stdout;
        let verdict: Value = serde_json::from_str(&output).unwrap();
        assert_eq!(verdict["verdict"], is_correct, "{completion}");
    }
}
