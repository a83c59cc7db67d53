//! Runs the binary with scripted reasoning models.

use std::{
    fs,
    io::{self, Write as _},
    net::TcpStream,
};

use serde_json::{Value, json};

use super::{
    recipes,
    scripted::{END, Scripted, TagTokens, Template},
    write_run,
};
use crate::fixtures::{Bench, PATIENCE, Server, tina};

const CORRECT: [&str; 5] = [
    "<think>",
    "\nLet me subtract.\n",
    "</think>",
    "\n\n\\boxed{4}",
    END,
];
const CALL: &str = "<tool_call>\n{\"name\": \"add\", \"arguments\": {\"a\": 1}}\n</tool_call>";

fn problem() -> Value {
    json!({"problem": "9 - 5?", "answer": "4"})
}

#[test]
fn built_in_rewards_and_programs_see_special_think_tokens() {
    let bench = Bench::new();
    let program = "def compute_score(data_source, solution_str, ground_truth, extra_info=None):\n    \
                   return float('think>' in solution_str)\n";
    fs::write(bench.path("plain.py"), program).unwrap();
    let rewards = "reward = [{kind = 'accuracy'}, {kind = 'format', weight = 2.0}, \
                   {kind = 'python', path = 'plain.py', weight = 4.0}]";
    write_run(&bench, &[problem()], rewards);

    let endless = ["<think>", "\nMaybe \\boxed{4}.", " Wait.", " Wait."];
    for (name, template, script, reward) in [
        ("opened", Template::Opened, &CORRECT[1..], 7.0),
        ("endless", Template::Switchable, &endless[..], 4.0),
    ] {
        Scripted::new(template, TagTokens::Special).write(&bench, script);
        bench.up(name, &[]).finish().summary();
        assert_eq!(bench.steps(name)[0].reward_mean(), reward, "{name}");
    }
}

const AGENT: &str = r#"
import json, sys
from urllib.request import Request, urlopen
for line in sys.stdin:
    episode = json.loads(line)
    body = {"messages": [{"role": "user", "content": "?"}], "tools": [{"type": "function", "function": {"name": "add"}}]}
    headers = {"Content-Type": "application/json", "Authorization": "Bearer " + episode["api_key"]}
    reply = json.load(urlopen(Request(episode["base_url"] + "/chat/completions", json.dumps(body).encode(), headers)))
    choice = reply["choices"][0]
    is_text = choice["finish_reason"] == "length" and "tool_calls" not in choice["message"]
    print(json.dumps({"id": episode["id"], "reward": is_text * episode["sample"]}), flush=True)
"#;

#[test]
fn an_episode_that_is_cut_off_in_its_reasoning_is_truncated_and_calls_no_tool() {
    let bench = Bench::new();
    let script = ["I could write\n", CALL, " Wait.", " Wait."];
    Scripted::new(Template::Opened, TagTokens::Added).write(&bench, &script);
    fs::write(bench.path("agent.py"), AGENT).unwrap();
    let more = "algorithm.mask_truncated = true\nenvironment.command = ['python3', 'agent.py']";
    write_run(&bench, &[problem()], more);

    bench.up("agent", &[]).finish().summary();
    let step = &bench.steps("agent")[0];
    assert_eq!(step.reward_mean(), 0.5);
    assert_eq!(step.truncated_share(), 1.0);
    assert_eq!(step.learner.unwrap().tokens_trained(), 0);
}

#[test]
fn init_keeps_thinking_on_and_sft_trains_every_reply_with_its_reasoning() {
    let bench = Bench::new();
    Scripted::new(Template::Switchable, TagTokens::Added).write(&bench, &CORRECT);
    let row = |number| {
        let question = json!({"role": "user", "content": format!("What is {number} + 0?")});
        let reply = |thought: String| json!({"role": "assistant", "content": format!("\\boxed{{{number}}}"), "reasoning_content": thought});
        json!({"messages": [question, reply("a".repeat(300)), question, reply("b".repeat(20))]})
    };
    write_run(&bench, &(10..50).map(row).collect::<Vec<_>>(), "");

    let init = bench.run(&["init", "rows.jsonl", "--model", "model"]);
    assert_eq!(init.status, Some(0), "{}", init.stderr);
    let config = fs::read_to_string(bench.path("rows.toml")).unwrap();
    assert!(
        config.contains("task = \"reasoning\"") && !config.contains("enable_thinking"),
        "{config}"
    );

    fs::write(bench.path("run.toml"), config).unwrap();
    let sets = [
        "run.steps=1",
        "sft.steps=1",
        "algorithm.prompts_per_step=1",
        "cluster.listen=127.0.0.1:0",
        "cluster.dashboard_port=0",
    ];
    bench
        .up("sft", &sets.map(|set| ["--set", set]).concat())
        .finish()
        .summary();
    // Besides its reasoning, a reply has two tags, four newlines, ten characters and the end of turn.
    assert_eq!(
        bench.steps("sft")[0].learner.unwrap().tokens_trained(),
        320 + 2 * 17
    );
}

#[test]
fn a_constraint_that_excludes_required_reasoning_is_refused() {
    let bench = Bench::new();
    write_run(
        &bench,
        &[problem()],
        "sampling.choices = ['4']\ndata.require_reasoning = true\nreward = [{kind = 'accuracy'}]",
    );
    let ended = bench.up("constrained", &[]).finish();
    assert_eq!(ended.status, Some(1));
    assert!(
        ended.stderr.contains("doesn't let this model reason"),
        "{}",
        ended.stderr
    );
}

#[test]
fn a_dropped_prefill_is_reported() {
    let bench = Bench::new();
    let prompt = json!([{"role": "user", "content": "9 - 5?"}, {"role": "assistant", "content": "In steps: <think>"}]);
    write_run(
        &bench,
        &[json!({"prompt": prompt, "answer": "4"})],
        "reward = [{kind = 'accuracy'}]",
    );
    let shown = bench.run(&["data", "run.toml"]).stdout;
    assert!(
        shown.contains("dropped from the prompts, such as \"In steps: <think>\""),
        "{shown}"
    );
}

#[test]
fn the_recipes_pay_nothing_for_a_guess_in_a_thought_without_its_tag() {
    let bench = Bench::new();
    let line =
        json!({"reference": "$4$", "completion": "Maybe the answer is 4. Wait", "tokens": 3584});
    fs::write(bench.path("line.jsonl"), line.to_string()).unwrap();
    for (name, reward) in [("open_rs2.toml", 0.0), ("open_rs3.toml", -1.0)] {
        let recipe = recipes()[0].with_file_name(name);
        let input = fs::File::open(bench.path("line.jsonl")).unwrap();
        let output = tina()
            .arg("reward")
            .arg(recipe)
            .stdin(input)
            .output()
            .unwrap();
        let scored: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(scored["reward"], reward, "{name}");
        assert_eq!(scored["correct"], false);
    }
}

#[test]
#[ignore = "starts a cluster for each recipe"]
fn slow_every_recipe_takes_a_step() {
    let bench = Bench::new();
    Scripted::new(Template::Opened, TagTokens::Added).write(&bench, &CORRECT);
    // A teacher must differ from its student. This one is less sure of the same reply.
    bench.copy("model", "teacher");
    let file = bench.path("teacher/config.json");
    let mut shape: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    shape["rms_norm_eps"] = json!(0.05);
    fs::write(file, shape.to_string()).unwrap();

    // The row has the fields of every recipe's dataset.
    let row = |number| {
        let question = format!("{} - {number}?", number + 4);
        json!({"problem": question, "prompt": question, "question": question, "messages": [{"content": question}],
               "answer": "4", "solution": "So it is $\\boxed{4}$.", "verification_info": {"answer": {"value": "4"}}})
    };
    write_run(&bench, &(0..10).map(row).collect::<Vec<_>>(), "");

    for recipe in recipes() {
        let config = format!(
            "extends = {recipe:?}\nrun.steps = 1\nmodel.source = 'model'\n\
             data = {{source = 'rows.jsonl', held_out = 2, max_prompt_tokens = 1024}}\n\
             cluster = {{listen = '127.0.0.1:0', dashboard_port = 0}}"
        );
        fs::write(bench.path("run.toml"), config).unwrap();
        let name = recipe.file_stem().unwrap().to_str().unwrap();
        let mut options = vec!["--device", "cpu"];
        if name.starts_with("distill") {
            options.extend(["--set", "teacher.source=teacher"]);
        }
        let summary = bench.up(name, &options).finish().summary();
        assert_eq!(summary["accuracy_after"], 1.0, "{name}");
        assert!(
            bench.steps(name)[0].learner.unwrap().tokens_trained() > 0,
            "{name}"
        );
    }
}

fn chat(server: &Server, mut request: Value) -> String {
    request["model"] = "base".into();
    request["messages"] = json!([{"role": "user", "content": "?"}]);
    let body = request.to_string();
    let address = &server.address;
    let head = format!(
        "POST /v1/chat/completions HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );

    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all((head + &body).as_bytes()).unwrap();
    let answer = io::read_to_string(stream).unwrap();
    answer.split_once("\r\n\r\n").unwrap().1.to_owned()
}

#[test]
fn a_chat_completion_has_the_opening_tag_that_the_template_wrote() {
    let bench = Bench::new();
    Scripted::new(Template::Opened, TagTokens::Added).write(&bench, &CORRECT[1..]);
    let server = Server::start(&bench, &["serve", "model"]);
    let expected = format!("<think>\n{}", CORRECT[1..4].concat());

    let whole: Value = chat(&server, json!({})).parse().unwrap();
    assert_eq!(whole["choices"][0]["message"]["content"], expected);
    let mut streamed = String::new();
    for event in chat(&server, json!({"stream": true})).split("data: ") {
        let chunk: Value = event.parse().unwrap_or_default();
        streamed += chunk["choices"][0]["delta"]["content"]
            .as_str()
            .unwrap_or_default();
    }
    assert_eq!(streamed, expected);
}

#[test]
fn a_chat_completion_without_reasoning_effort_has_thinking_off() {
    let bench = Bench::new();
    Scripted::new(Template::Switchable, TagTokens::Added).write(&bench, &CORRECT);
    let server = Server::start(&bench, &["serve", "model"]);
    let length = |request| {
        chat(&server, request).parse::<Value>().unwrap()["usage"]["prompt_tokens"].clone()
    };

    let without = length(json!({"chat_template_kwargs": {"enable_thinking": false}}));
    assert_eq!(length(json!({"reasoning_effort": "none"})), without);
    assert_ne!(length(json!({"reasoning_effort": "low"})), without);
}

#[test]
fn a_chat_with_a_run_without_a_template_names_the_key() {
    let bench = Bench::new();
    bench
        .up("raw", &["--set=run.steps=1", "--set=data.chat=false"])
        .finish()
        .summary();
    let error = chat(&Server::start(&bench, &["serve", "runs/raw"]), json!({}));
    assert!(error.contains("data.chat = false"), "{error}");
}

#[test]
fn a_custom_reward_gets_the_result_that_init_promises() {
    let bench = Bench::new();
    let row = |at| json!({"question": format!("What is {at} + 1000?"), "answer": format!("I add.\n#### 1,00{at}")});
    write_run(&bench, &Vec::from_iter((0..8).map(row)), "");
    let program =
        "def compute_score(solution_str, ground_truth):\n    return int(ground_truth) // 1000\n";
    fs::write(bench.path("own.py"), program).unwrap();

    let init = bench.run(&[
        "init",
        "rows.jsonl",
        "--model=model",
        "--reward=own.py",
        "--out=run.toml",
        "--overwrite",
    ]);
    assert!(
        init.stdout.contains("only the result after ####"),
        "{}",
        init.stderr
    );
    let short = [
        "--set=run.steps=1",
        "--set=sampling.max_tokens=4",
        "--set=cluster.listen=127.0.0.1:0",
        "--set=cluster.dashboard_port=0",
    ];
    bench.up("own", &short).finish().summary();
    assert_eq!(bench.steps("own")[0].reward_mean(), 1.0);
}
