//! Tests multi-turn training, in which an environment program has a two-turn conversation with the
//! policy.

use std::fs;

use tina_test_support::python_or_skip;

use crate::fixtures::Bench;

const STEPS: u64 = 12;

/// An environment that rewards the fraction of the letters `a` to `d` in the model's output. It
/// uses only its input line and the API's responses.
const PROGRAM: &str = r#"
import json, sys, urllib.request
def ask(episode, messages):
    body = json.dumps({"model": "tina", "messages": messages}).encode()
    headers = {"Authorization": "Bearer " + episode["api_key"], "Content-Type": "application/json"}
    with urllib.request.urlopen(urllib.request.Request(episode["base_url"] + "/chat/completions", body, headers)) as got:
        return json.load(got)["choices"][0]["message"]["content"]
for line in sys.stdin:
    episode = json.loads(line)
    messages = [{"role": "user", "content": episode["task"]["question"]}]
    for turn in range(2):
        messages.append({"role": "assistant", "content": ask(episode, messages)})
        messages.append({"role": "user", "content": f"go on {turn}"})
    said = messages[1]["content"] + messages[3]["content"]
    reward = sum(letter in "abcd" for letter in said) / max(len(said), 1)
    print(json.dumps({"id": episode["id"], "reward": reward, "metrics": {"length": len(said)}}), flush=True)
"#;

/// Returns a test folder whose config uses the environment instead of a reward function.
fn bench() -> Option<Bench> {
    if !python_or_skip() {
        return None;
    }
    let bench = Bench::new();
    fs::write(bench.path("game.py"), PROGRAM).unwrap();
    let config = fs::read_to_string(bench.path("run.toml")).unwrap();
    let game =
        "[environment]\ncommand = [\"python3\", \"game.py\"]\nprocesses = 16\nmax_tokens = 128\n";
    let with_game = config.replace("[[reward]]\nkind = \"regex\"\npattern = \"[a-d]\"\n", game);
    assert_ne!(with_game, config);
    fs::write(
        bench.path("run.toml"),
        with_game.replace("steps = 120", "steps = 12"),
    )
    .unwrap();
    Some(bench)
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_episodes_teach_and_neither_workers_nor_deaths_change_a_byte() {
    let Some(bench) = bench() else { return };
    let summary = bench.up("one", &[]).finish().summary();
    assert_eq!(summary["steps"], STEPS);
    let steps = bench.steps("one");
    for step in &steps {
        let learner = step.learner.unwrap();
        assert_eq!(learner.logprob_diff_max(), 0.0, "step {}", step.step);
        let names = step.rewards.iter().map(|reward| reward.name.as_str());
        assert_eq!(names.collect::<Vec<_>>(), ["environment", "length"]);
        assert_eq!(step.rewards[0].not_judged, 0);
    }
    let reward = |range: std::ops::Range<usize>| -> f64 {
        steps[range].iter().map(|step| step.reward_mean()).sum()
    };
    let (before, after) = (reward(0..2), reward(10..12));
    assert!(after > 1.5 * before, "{before} {after}");

    // Run with three workers, then kill all of them and finally the coordinator.
    let workers = [
        "--set",
        "rollout.workers=[{}, {}, {slots=3}]",
        "--set",
        "rollout.share_model=false",
    ];
    let mut up = bench.up("killed", &workers);
    up.wait_for_step(2);
    up.kill("rollout-worker");
    up.wait_for_step(5);
    up.kill_coordinator();
    let resumed = bench.up("killed", &[&workers[..], &["--resume"]].concat());
    assert_eq!(resumed.finish().summary()["steps"], STEPS);
    assert!(bench.samplers("killed") > 1);
    assert!(bench.final_adapter("killed") == bench.final_adapter("one"));
}

#[test]
fn episodes_are_played_ahead_of_the_learner() {
    let Some(bench) = bench() else { return };
    let ahead = [
        "--set=algorithm.max_staleness=2",
        "--set=algorithm.prompts_per_step=2",
        "--set=environment.processes=8",
    ];
    let summary = bench.up("ahead", &ahead).finish().summary();
    assert_eq!(summary["steps"], STEPS);
    assert!((1..=2).contains(&bench.staleness("ahead")));
}

#[test]
fn a_fork_imitates_the_same_episodes_as_its_parent() {
    let Some(bench) = bench() else { return };
    let options = [
        "--set=run.steps=3",
        "--set=eval.examples=0",
        "--set=environment.processes=4",
        "--set=algorithm.prompts_per_step=12",
        "--set=algorithm.advantage=maxrl",
        "--set=algorithm.self_imitation=0.5",
        "--set=algorithm.entropy_bonus=1.5",
    ];
    bench.up("parent", &options).finish().summary();
    assert!(
        bench.steps("parent")[2]
            .learner
            .unwrap()
            .completions_imitated()
            > 0
    );

    bench
        .up("fork", &[&options[..], &["--from=parent@2"]].concat())
        .finish()
        .summary();
    assert!(bench.final_adapter("fork") == bench.final_adapter("parent"));
}

/// Requests a judge's verdict with the variables that `OpenAI()` reads, and then a prefill.
const JUDGED: &str = r#"
import json, os, sys, urllib.error, urllib.request
def ask(**fields):
    body = json.dumps({"messages": [{"role": "user", "content": "hi"}], **fields}).encode()
    headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"], "Content-Type": "application/json"}
    try:
        urllib.request.urlopen(urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers))
        return "answered"
    except urllib.error.HTTPError as error:
        return json.load(error)["error"]["message"]
for line in sys.stdin:
    said = [ask(model="tina", temperature=0.123), ask(model="large-judge"), ask(continue_final_message=True)]
    reason = " | ".join([os.environ["TINA_ORIGINAL_OPENAI_API_KEY"], *said])
    print(json.dumps({"id": json.loads(line)["id"], "reward": 1, "reason": reason}), flush=True)
"#;

#[test]
fn a_program_gets_a_key_that_the_config_names_and_is_told_what_it_does_not_get() {
    let Some(bench) = bench() else { return };
    fs::write(bench.path("game.py"), JUDGED).unwrap();
    let mut play = crate::fixtures::tina();
    play.current_dir(bench.path("."))
        .env("OPENAI_API_KEY", "the-users-key")
        .args(["play", "run.toml", "--set=run.name=game", "--episodes=2"])
        .arg("--set=environment.pass_env=['OPENAI_API_KEY']");
    let output = play.output().unwrap();
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));

    let told = "the-users-key | answered | model: \"large-judge\" is not the policy";
    assert!(stdout.contains(told), "{stdout}{stderr}");
    assert!(stdout.contains("continue_final_message: is not supported in an environment"));
    for warning in ["is refused", "sampling.temperature"] {
        assert_eq!(stderr.matches(warning).count(), 1, "{warning}: {stderr}");
    }
    assert!(!stderr.contains("the-users-key"), "{stderr}");
}

/// Prompts the policy as Anthropic's client does, and shows it all variables, as an agent's shell can.
const CURIOUS: &str = r#"
import json, os, sys, urllib.request
for line in sys.stdin:
    body = {"model": os.environ["ANTHROPIC_MODEL"], "max_tokens": 4, "messages": [{"role": "user", "content": "hi"}]}
    headers = {"X-Api-Key": os.environ["ANTHROPIC_API_KEY"], "Content-Type": "application/json"}
    url = os.environ["ANTHROPIC_BASE_URL"] + "/v1/messages"
    urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers))
    print(dict(os.environ), file=sys.stderr, flush=True)
    print(json.dumps({"id": json.loads(line)["id"], "reward": 1}), flush=True)
"#;

#[test]
fn a_program_reaches_the_policy_and_sees_none_of_the_users_keys() {
    let Some(bench) = bench() else { return };
    fs::write(bench.path("game.py"), CURIOUS).unwrap();
    let mut play = crate::fixtures::tina();
    play.current_dir(bench.path(".")).args([
        "play",
        "run.toml",
        "--set=run.name=game",
        "--episodes=1",
    ]);
    let keys = "OPENAI_API_KEY ANTHROPIC_API_KEY ANTHROPIC_AUTH_TOKEN ANTHROPIC_BASE_URL ANTHROPIC_MODEL \
                HF_TOKEN WANDB_API_KEY AWS_SECRET_ACCESS_KEY GITHUB_TOKEN DATABASE_URL MY_OWN";
    play.envs(keys.split(' ').map(|name| (name, "the-users-key")));
    let output = play.output().unwrap();
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));

    let unset = "--set=environment.pass_env=['NOT_SET']";
    let refused = bench.run(&["up", "run.toml", "--set=run.name=game", unset]);
    assert_eq!(refused.status, Some(1));
    assert!(
        refused.stderr.contains("NOT_SET isn't set"),
        "{}",
        refused.stderr
    );

    assert!(stdout.contains("reward 1"), "{stdout}{stderr}");
    assert!(stderr.contains("'PATH'"), "{stderr}");
    assert!(!stderr.contains("the-users-key"), "{stderr}");
}

#[test]
fn environment_processes_are_killed_when_an_episode_fails() {
    let Some(bench) = bench() else { return };
    // Episodes with even ids return no reward. The others write to stderr until they are killed.
    let program = "import json, sys, time\nepisode = json.loads(input())\n\
        while episode['id'] % 2: print('still here', file=sys.stderr, flush=True); time.sleep(0.01)\n\
        print(json.dumps({'id': episode['id'], 'score': 1}), flush=True)\n";
    fs::write(bench.path("game.py"), program).unwrap();
    let mut play = crate::fixtures::tina();
    play.current_dir(bench.path(".")).args([
        "play",
        "run.toml",
        "--set",
        "run.name=game",
        "--episodes",
        "8",
    ]);
    let ended = Bench::launch(play, bench.path("runs")).finish();
    let (_, behind) = ended.stderr.split_once("error: ").unwrap();
    assert!(
        behind.contains("reward") && !behind.contains("still here"),
        "{behind}"
    );
}
