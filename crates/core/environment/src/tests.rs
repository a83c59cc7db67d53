//! Tests well-behaved and faulty environment programs against a mock model.

use std::{path::Path, sync::Arc};

use serde_json::{Value, json};
use tina_config::EnvironmentSection;
use tina_model::{ModelSource, TextModel, Tokenizer};
use tina_proto::v1::{self, FinishReason, SamplingParams};
use tina_results::Completion;
use tina_reward::RewardScore;
use tina_scoring::programs::ProgramFiles;
use tina_serve::ChatFormat;
use tina_test_support::{model_without_weights, python_or_skip};
use tokio::sync::mpsc;

use crate::{Environment, EpisodeSpec, FinishedEpisode, ModelCall};

const TEMPLATE: &str = "{% for tool in tools or [] %}{{ tool.function.name }}<e>{% endfor %}\
    {% for m in messages %}{{ m.role }} {{ m.content }}<e>{% endfor %}assistant ";
/// The mock model generates this tool call if the prompt contains a `W`.
const CALL: &str = "<|tool_call_start|>[find(a=1)]<|tool_call_end|>";

/// Each Python function runs one kind of episode. `ask` returns the model's response, or the
/// error's status and code.
const PROGRAM: &str = r#"
import concurrent.futures, contextlib, json, os, socket, sys, time, urllib.error, urllib.request
noted = None
def ask(episode, *said, url=None, **headers):
    messages = [{"role": "assistant" if at % 2 else "user", "content": text} for at, text in enumerate(said)]
    body = json.dumps({"messages": messages, **episode["task"].get("fields", {})}).encode()
    headers = {"Authorization": "Bearer " + episode["api_key"], "Content-Type": "application/json", **headers}
    try:
        with urllib.request.urlopen(urllib.request.Request((url or episode["base_url"]) + "/chat/completions", body, headers)) as got:
            text = got.read().decode()
            return text if text.startswith("data") else json.loads(text)["choices"][0]["message"]["content"]
    except urllib.error.HTTPError as error:
        return f"{error.code} {json.load(error)['error']['code']} {error.headers['x-should-retry']}"
def two_turns(e):
    first = ask(e, "hi")
    return 0.5, ask(e, "hi", first, "and")
def by_variables(e):
    return 1, ask(e, "hi", url=os.environ["OPENAI_BASE_URL"])
def by_proxy(e):
    os.environ["http_proxy"] = e["task"]["proxy"]
    urllib.request.install_opener(urllib.request.build_opener())
    said = ask(e, "hi", url=os.environ["OPENAI_API_BASE"])
    del os.environ["http_proxy"]
    urllib.request.install_opener(None)
    return 1, said
def with_a_tool(e):
    messages = [{"role": "user", "content": "W"}]
    for result in "12":
        body = json.dumps({"messages": messages, "tools": [{"type": "function", "function": {"name": "find"}}]}).encode()
        headers = {"Authorization": "Bearer " + e["api_key"], "Content-Type": "application/json"}
        with urllib.request.urlopen(urllib.request.Request(e["base_url"] + "/chat/completions", body, headers)) as got:
            message = json.load(got)["choices"][0]["message"]
        call = message["tool_calls"][0]
        messages += [message, {"role": "tool", "tool_call_id": call["id"], "content": result}]
    return 1, call["function"]["name"] + call["function"]["arguments"]
def post(e, path, **body):
    headers = {"X-Api-Key": e["api_key"], "Content-Type": "application/json"}
    with urllib.request.urlopen(urllib.request.Request(e["base_url"] + path, json.dumps(body).encode(), headers)) as got:
        return json.load(got)
def by_responses(e):
    items = [{"role": "user", "content": "W"}]
    for result in "12":
        said = post(e, "/responses", input=items, tools=[{"type": "function", "name": "find"}, {"type": "web_search"}])["output"]
        items += said + [{"type": "function_call_output", "call_id": said[-1]["call_id"], "output": result}]
    return 1, said[-1]["name"] + said[-1]["arguments"]
def by_messages(e):
    messages = [{"role": "user", "content": "W"}]
    for result in "12":
        asked = {"messages": messages, "tools": [{"name": "find", "input_schema": {}}]}
        count = post(e, "/v1/messages/count_tokens", **asked)["input_tokens"]
        answer = post(e, "/v1/messages", max_tokens=99, **asked)
        assert answer["usage"]["input_tokens"] == count, (answer, count)
        called = answer["content"][-1]
        result = {"type": "tool_result", "tool_use_id": called["id"], "content": result}
        messages += [{"role": "assistant", "content": answer["content"]}, {"role": "user", "content": [result]}]
    return 1, called["name"] + json.dumps(called["input"], separators=(",", ":"))
def one_turn(e):
    return 1, ask(e, "hi")
def by_names(e):
    for name in e["task"]["names"]:
        e["task"]["fields"] = {"model": name}
        said = ask(e, "hi")
    return 1, said
def again(e):
    return 1, ask(e, "hi") + ask(e, "hi", **{"x-stainless-retry-count": "1"}) + ask(e, "hi")
def hangs_up(e):
    url = urllib.parse.urlparse(e["base_url"])
    body = json.dumps({"messages": [{"role": "user", "content": "hi"}]})
    with socket.create_connection((url.hostname, url.port), timeout=0.5) as first:
        first.sendall(f"POST {url.path}/chat/completions HTTP/1.1\r\nHost: {url.netloc}\r\nX-Api-Key: {e['api_key']}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        with contextlib.suppress(TimeoutError):
            first.recv(1)
        first.shutdown(socket.SHUT_WR)
        first.settimeout(None)
        first.recv(1)
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        return 1, " ".join(pool.map(lambda said: ask(e, said), ["hi", "other"]))
def eight(e):
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        return 1, " ".join(pool.map(lambda at: ask(e, f"number {at}"), range(8)))
def many(e):
    return 1, [ask(e, f"number {at}") for at in range(10)][-1]
def long(e):
    return 1, ask(e, "x" * 300)
def dies(e):
    ask(e, "hi"); os._exit(3)
def hangs(e):
    time.sleep(60)
def nonsense(e):
    print("thinking", flush=True)
def null(e):
    ask(e, "hi"); return None, "no idea"
def never(e):
    return 1, ""
def twice(e):
    print(json.dumps({"id": e["id"], "reward": 0.25, "reason": ask(e, "hi")}), flush=True)
    return 1, ""
def late(e):
    global over
    over = e
    return 1, ask(e, "hi")
def what_was_noted(e):
    noted = ask(over, "late")
    return 1, ask(e, "hi") and noted
for line in sys.stdin:
    episode = json.loads(line)
    found = globals()[episode["task"]["play"]](episode)
    if found:
        print(json.dumps({"id": episode["id"], "reward": found[0], "reason": found[1], "metrics": {"seed": episode["seed"]}}), flush=True)
"#;

fn text_model(folder: &Path) -> TextModel {
    let path = model_without_weights(folder);
    let about = json!({"chat_template": TEMPLATE, "eos_token": "<e>"});
    std::fs::write(path.join("tokenizer_config.json"), about.to_string()).unwrap();
    // Add the tokens needed for a tool call.
    let file = path.join("tokenizer.json");
    let mut tokenizer: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    let vocab = tokenizer["model"]["vocab"].as_object_mut().unwrap();
    for sign in ["[", "]", "(", ")", "="] {
        vocab.insert(sign.to_owned(), vocab.len().into());
    }
    let first = vocab.len();
    for (at, mark) in ["<|tool_call_start|>", "<|tool_call_end|>"]
        .into_iter()
        .enumerate()
    {
        let mut token = tokenizer["added_tokens"][0].clone();
        (token["id"], token["content"]) = ((first + at).into(), mark.into());
        tokenizer["added_tokens"]
            .as_array_mut()
            .unwrap()
            .push(token);
    }
    std::fs::write(&file, tokenizer.to_string()).unwrap();
    tina_model::open_text(&ModelSource::Folder(path)).unwrap()
}

/// Generates the mock model's response: a tool call if the prompt contains a `W`, otherwise two
/// copies of a letter derived from the call's key.
fn answer(call: ModelCall, by: &Tokenizer) {
    let letter = 12 + u32::from(call.key[0]) % 26;
    let tokens = if by.decode(&call.prompt, false).unwrap().contains('W') {
        by.encode(&format!("{CALL}<e>")).unwrap()
    } else {
        vec![letter, letter, 0]
    };
    let completion = v1::Completion {
        group_id: call.group_id,
        sample_index: call.sample_index,
        logprobs: vec![-0.5; tokens.len()],
        tokens,
        finish_reason: FinishReason::Stop.into(),
        versions: vec![v1::VersionSpan {
            start: 0,
            version: Some(v1::PolicyVersion::new(0, [0; 32])),
        }],
        prompt_key: call.key.to_vec(),
        ..Default::default()
    };
    let _ = call.answer.send(Completion::new(completion).unwrap());
}

struct EnvironmentFixture {
    environment: Environment,
    text: TextModel,
    _folder: tempfile::TempDir,
}

impl EnvironmentFixture {
    async fn new() -> Self {
        Self::with_concurrent_calls(1).await
    }

    /// Creates a mock model that waits for `at_once` calls and then responds in reverse order.
    async fn with_concurrent_calls(at_once: usize) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let text = text_model(folder.path());
        let format = ChatFormat {
            checked: Default::default(),
            sampling: SamplingParams {
                top_p: 1.0,
                stop_token_ids: text.stop_token_ids.clone(),
                ..SamplingParams::default()
            },
            text: text.clone(),
            system: None,
            tools: Vec::new(),
            reasoning: Default::default(),
        };
        let config = EnvironmentSection {
            command: ["python3", "-c", PROGRAM].map(str::to_owned).to_vec(),
            processes: 1,
            timeout_s: 5.0,
            start_timeout_s: 30.0,
            max_calls: 8,
            max_tokens: 200,
            model_names: vec!["gpt-5".to_owned()],
            pass_env: Vec::new(),
        };
        let (calls, mut asked) = mpsc::unbounded_channel();
        let tokenizer = text.tokenizer.clone();
        tokio::spawn(async move {
            let mut waiting = Vec::new();
            while let Some(call) = asked.recv().await {
                waiting.push(call);
                if waiting.len() == at_once {
                    let calls = waiting.drain(..).rev();
                    calls.for_each(|call| answer(call, &tokenizer));
                }
            }
        });
        let environment =
            Environment::start(&config, ProgramFiles::default(), 200, format, None, calls).await;
        Self {
            environment: environment.unwrap(),
            text,
            _folder: folder,
        }
    }

    async fn play(&self, task: Value) -> FinishedEpisode {
        let spec = EpisodeSpec {
            task,
            seed: 7,
            key: [3; 32],
            params: SamplingParams {
                temperature: 1.0,
                top_p: 1.0,
                max_tokens: 8,
                ..SamplingParams::default()
            },
            ..EpisodeSpec::default()
        };
        self.environment.play(spec).await.unwrap()
    }

    /// Runs an episode and returns a pair. The first item is the reward, or why the episode is
    /// unscored. The second is the `reason` field of the program's response.
    async fn verdict(&self, play: &str) -> (Result<f64, String>, String) {
        let played = self.play(json!({ "play": play })).await;
        let verdict = match played.response.verdict {
            RewardScore::Scored(reward) => Ok(reward),
            RewardScore::Unscored(reason) => Err(reason),
        };
        (verdict, played.response.reason.unwrap_or_default())
    }

    /// Renders the conversations as text, with the responses in brackets.
    fn read(&self, completion: &v1::Completion) -> Vec<String> {
        let text = |tokens: &[u32]| self.text.tokenizer.decode(tokens, false).unwrap();
        let mut rest = &completion.tokens[..];
        let episode = completion.episode.as_ref().unwrap();
        let read = episode.conversations.iter().map(|conversation| {
            let turns = conversation.turns.iter().map(|turn| {
                let (own, behind) = rest.split_at(turn.sampled_tokens as usize);
                rest = behind;
                format!("{}[{}]", text(&turn.context_tokens), text(own))
            });
            turns.collect()
        });
        read.collect()
    }
}

#[tokio::test]
async fn an_episode_is_what_the_model_read_and_sampled() {
    if !python_or_skip() {
        return;
    }
    let fixture = EnvironmentFixture::new().await;
    let played = fixture.play(json!({"play": "two_turns"})).await;
    assert_eq!(played.response.verdict, RewardScore::Scored(0.5));
    assert_eq!(played.response.metrics, [("seed".to_owned(), 7.0)]);
    let second = played.response.reason.unwrap();
    let found = fixture.read(&played.completion);
    let first = &found[0]["user hi<e>assistant [".len()..][..2];
    assert_eq!(
        found,
        [format!(
            "user hi<e>assistant [{first}<e>]user and<e>assistant [{second}<e>]"
        )]
    );
    // Repeat the request with the base URL from the environment variables, and then with streaming.
    let played = fixture.play(json!({"play": "by_variables"})).await;
    assert_eq!(played.response.reason.as_deref(), Some(first));
    let stream = json!({"play": "one_turn", "fields": {"stream": true, "temperature": 0.1}});
    let played = fixture.play(stream).await;
    let events = played.response.reason.unwrap();
    assert!(events.ends_with("data: [DONE]\n\n"), "{events}");
}

#[tokio::test]
async fn tool_calls_and_results_form_one_conversation_with_the_sampled_tokens() {
    if !python_or_skip() {
        return;
    }
    let fixture = EnvironmentFixture::new().await;
    let first = fixture.play(json!({"play": "with_a_tool"})).await;
    assert_eq!(first.response.reason.as_deref(), Some(r#"find{"a":1}"#));
    let expected = format!("find<e>user W<e>assistant [{CALL}<e>]tool 1<e>assistant [{CALL}<e>]");
    assert_eq!(fixture.read(&first.completion), [expected]);
    // The OpenAI Responses API and the Anthropic Messages API must give the same training sequence
    // as chat completions.
    for play in ["by_responses", "by_messages"] {
        let played = fixture.play(json!({ "play": play })).await;
        assert_eq!(played.response, first.response, "{play}");
        assert_eq!(played.completion, first.completion, "{play}");
    }
}

#[tokio::test]
async fn a_request_whose_client_hung_up_is_answered_once_when_it_comes_again() {
    if !python_or_skip() {
        return;
    }
    // The model waits for two calls, so the first is still pending when its client disconnects.
    let fixture = EnvironmentFixture::with_concurrent_calls(2).await;
    let played = fixture.play(json!({"play": "hangs_up"})).await;
    assert_eq!(played.response.verdict, RewardScore::Scored(1.0));
    assert_eq!(fixture.read(&played.completion).len(), 2);
}

#[tokio::test]
async fn programs_don_t_ask_a_proxy_for_the_model() {
    if !python_or_skip() {
        return;
    }
    let fixture = EnvironmentFixture::new().await;
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.set_nonblocking(true).unwrap();
    let url = format!("http://{}", proxy.local_addr().unwrap());
    let played = fixture
        .play(json!({"play": "by_proxy", "proxy": url}))
        .await;
    assert_eq!(played.response.verdict, RewardScore::Scored(1.0));
    assert_eq!(played.response.reason.map(|said| said.len()), Some(2));
    assert!(proxy.accept().is_err(), "the proxy was contacted");
}

#[tokio::test]
async fn repeated_and_parallel_calls_are_one_turn_each_in_an_order_that_always_is_the_same() {
    if !python_or_skip() {
        return;
    }
    let fixture = EnvironmentFixture::new().await;
    let played = fixture.play(json!({"play": "again"})).await;
    let said = played.response.reason.unwrap();
    assert_eq!(
        (&said[..2], fixture.read(&played.completion).len()),
        (&said[2..4], 2)
    );
    assert_ne!(
        said[..2],
        said[4..],
        "a new request must be sampled independently"
    );
    let first = fixture.play(json!({"play": "eight"})).await;
    assert_eq!(fixture.read(&first.completion).len(), 8);
    let other = EnvironmentFixture::with_concurrent_calls(8).await;
    for fixture in [&fixture, &other, &fixture, &other] {
        let next = fixture.play(json!({"play": "eight"})).await;
        assert_eq!(
            (&next.completion, &next.response),
            (&first.completion, &first.response)
        );
    }
}

#[tokio::test]
async fn what_is_beyond_the_limits_is_refused_and_the_program_still_gives_its_reward() {
    if !python_or_skip() {
        return;
    }
    let fixture = EnvironmentFixture::new().await;
    for play in ["long", "many"] {
        let played = fixture.play(json!({ "play": play })).await;
        let refused = played.response.reason.as_deref();
        assert_eq!(refused, Some("400 episode_limit false"), "{play}");
        assert_eq!(played.completion.finish_reason(), FinishReason::Length);
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_variables_of_the_program_s_parent_are_hidden() {
    use rustix::process::{DumpableBehavior, dumpable_behavior};

    let _fixture = EnvironmentFixture::new().await;
    assert_eq!(dumpable_behavior(), Ok(DumpableBehavior::NotDumpable));
}

#[tokio::test]
async fn the_policy_is_not_trained_in_the_role_of_another_model() {
    if !python_or_skip() {
        return;
    }
    let fixture = EnvironmentFixture::new().await;
    let play = |names: [&str; 2]| fixture.play(json!({"play": "by_names", "names": names}));

    let judged = play(["tina", "large-judge"]).await;
    let refused = judged.response.reason.as_deref();
    assert_eq!(refused, Some("404 model_not_found false"));
    assert_eq!(fixture.read(&judged.completion).len(), 1);

    let simulated = play(["user-simulator", "tina"]).await;
    assert_eq!(fixture.read(&simulated.completion).len(), 1);

    // An unchanged agent never uses the policy's own name, so the config has the agent's.
    let unchanged = play(["gpt-5", "claude"]).await;
    assert_eq!(unchanged.response.verdict, RewardScore::Scored(1.0));
    assert_eq!(fixture.read(&unchanged.completion).len(), 1);
}

#[tokio::test]
async fn programs_that_misbehave_cost_one_episode() {
    if !python_or_skip() {
        return;
    }
    let fixture = EnvironmentFixture::new().await;
    for (play, reason) in [
        ("never", "never called the model"),
        ("null", "no idea"),
        ("dies", "exited before responding"),
        ("nonsense", "not a JSON object"),
        ("hangs", "more than 5 s"),
    ] {
        // Run a successful episode first, so that the following failure is blamed on the episode
        // and not on a program that can't start.
        assert_eq!(fixture.verdict("two_turns").await.0, Ok(0.5));
        let (verdict, _) = fixture.verdict(play).await;
        let found = verdict.expect_err(play);
        assert!(found.contains(reason), "{play}: {found}");
    }
    assert_eq!(
        fixture.verdict("twice").await.0,
        Ok(0.25),
        "the first answer counts"
    );
    assert_eq!(fixture.verdict("late").await.0, Ok(1.0));
    let (_, noted) = fixture.verdict("what_was_noted").await;
    assert_eq!(noted, "409 episode_over false");
}

#[tokio::test]
async fn three_unresponsive_processes_fail_the_environment_with_the_log_tail() {
    let folder = tempfile::tempdir().unwrap();
    let text = text_model(folder.path());
    let format = ChatFormat {
        text,
        sampling: SamplingParams::default(),
        system: None,
        tools: Vec::new(),
        reasoning: Default::default(),
        checked: Default::default(),
    };
    let config = EnvironmentSection {
        command: ["sh", "-c", "echo no such game >&2; exit 1"]
            .map(str::to_owned)
            .to_vec(),
        processes: 2,
        timeout_s: 5.0,
        start_timeout_s: 5.0,
        max_calls: 8,
        max_tokens: 200,
        model_names: Vec::new(),
        pass_env: Vec::new(),
    };
    let log = Some(folder.path().join("environment.log"));
    let (calls, _asked) = mpsc::unbounded_channel();
    let environment =
        Environment::start(&config, ProgramFiles::default(), 200, format, log, calls).await;
    let error = Arc::new(environment.unwrap());
    let error = error
        .play(EpisodeSpec::default())
        .await
        .unwrap_err()
        .to_string();
    for words in [
        "environment: the program `sh -c",
        "processes in a row",
        "no such game",
    ] {
        assert!(error.contains(words), "{error}");
    }
}
