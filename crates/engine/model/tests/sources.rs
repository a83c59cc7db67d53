//! Tests loading from folders in Hugging Face layout, and from a mock Hub that each test runs on
//! loopback.
//!
//! The Hub client is configured by environment variables, so each download runs in a child process.
//! The child is this test binary, and `TINA_TEST_SOURCE` names what it opens.

use std::{collections::BTreeMap, path::Path, process::Command};

use aws_lc_rs::digest::{SHA256, digest};
use candle_core::{DType, Device, Tensor};
use serde_json::{Value, json};
use tina_http_client::hub::DatasetFile;
use tina_model::{ChatMessage, ModelConfig, ModelError, ModelSource, open, open_text};
use tina_test_support::http::{MockServer, Request, Response};

/// A folder's files by name.
type Files = BTreeMap<String, Vec<u8>>;

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
const OTHER: &str = "89abcdef0123456789abcdef0123456789abcdef";

fn config() -> Value {
    json!({
        "model_type": "llama", "architectures": ["LlamaForCausalLM"], "vocab_size": 6,
        "hidden_size": 4, "intermediate_size": 6, "num_hidden_layers": 2, "num_attention_heads": 2,
        "num_key_value_heads": 1, "max_position_embeddings": 32, "rms_norm_eps": 1e-5,
        "hidden_act": "silu", "tie_word_embeddings": true, "eos_token_id": 1
    })
}

/// Creates the files of a tiny model. With `shards`, the weights are split into two files.
fn model(shards: bool) -> Files {
    let tokenizer = json!({
        "version": "1.0", "truncation": {"max_length": 2, "strategy": "LongestFirst", "stride": 0,
        "direction": "Right"}, "padding": null,
        "added_tokens": [{"id": 1, "content": "<e>", "single_word": false, "lstrip": false,
            "rstrip": false, "normalized": false, "special": true}],
        "normalizer": null, "pre_tokenizer": {"type": "ByteLevel", "add_prefix_space": false,
        "trim_offsets": true, "use_regex": true}, "post_processor": null,
        "decoder": {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true,
        "use_regex": true},
        "model": {"type": "BPE", "vocab": {"a": 0, "<e>": 1, "b": 2, "ab": 3, "c": 4},
        "merges": [["a", "b"]]}
    });
    let mut files = BTreeMap::new();
    let mut add = |name: &str, bytes: Vec<u8>| files.insert(name.to_owned(), bytes);
    add("config.json", config().to_string().into());
    add(
        "generation_config.json",
        json!({"eos_token_id": [1, 4]}).to_string().into(),
    );
    add("tokenizer.json", tokenizer.to_string().into());
    let chat = "{{ bos_token }}{% for m in messages %}{{ m.role }}={{ m.content }};{% endfor %}";
    let named =
        json!([{"name": "tool_use", "template": "no"}, {"name": "default", "template": chat}]);
    let tokenizer_config = json!({"chat_template": named, "bos_token": {"content": "<s>"}});
    add("tokenizer_config.json", tokenizer_config.to_string().into());

    let shapes = ModelConfig::from_hf_json(&config().to_string())
        .unwrap()
        .tensors();
    let tensors: Vec<_> = shapes
        .into_iter()
        .map(|(name, shape)| {
            (
                name,
                Tensor::ones(shape, DType::BF16, &Device::Cpu).unwrap(),
            )
        })
        .collect();
    let write = |tensors: &[(String, Tensor)]| {
        safetensors::serialize(tensors.iter().map(|(n, t)| (n.clone(), t.clone())), None).unwrap()
    };
    if shards {
        let (one, two) = tensors.split_at(5);
        let map = |part: &[(String, Tensor)], file: &str| -> Vec<(String, Value)> {
            part.iter()
                .map(|(name, _)| (name.clone(), json!(file)))
                .collect()
        };
        let mut weight_map = map(one, "model-00001-of-00002.safetensors");
        weight_map.extend(map(two, "model-00002-of-00002.safetensors"));
        let weight_map: serde_json::Map<_, _> = weight_map.into_iter().collect();
        add(
            "model.safetensors.index.json",
            json!({"weight_map": weight_map}).to_string().into(),
        );
        add("model-00001-of-00002.safetensors", write(one));
        add("model-00002-of-00002.safetensors", write(two));
    } else {
        add("model.safetensors", write(&tensors));
    }
    files
}

fn write_folder(folder: &Path, files: &Files) {
    for (name, bytes) in files {
        std::fs::write(folder.join(name), bytes).unwrap();
    }
}

#[test]
fn weights_of_a_compiled_or_distributed_model_are_found() {
    for wrapper in ["_orig_mod.", "module.", "module._orig_mod."] {
        let folder = tempfile::tempdir().unwrap();
        write_folder(folder.path(), &model(false));
        let path = folder.path().join("model.safetensors");
        let tensors = candle_core::safetensors::load(&path, &Device::Cpu).unwrap();
        let tensors = tensors.into_iter();
        let tensors = tensors.map(|(name, tensor)| (format!("{wrapper}{name}"), tensor));
        candle_core::safetensors::save(&tensors.collect(), &path).unwrap();
        let opened = open(&ModelSource::Folder(folder.path().to_path_buf())).unwrap();
        let name = "model.layers.1.mlp.down_proj.weight";
        assert!(opened.weights.load(name, &[4, 6]).is_ok(), "{wrapper}");
    }
}

#[test]
fn a_trainers_folder_leads_to_its_last_checkpoint() {
    let folder = tempfile::tempdir().unwrap();
    let error = || open_text(&ModelSource::Folder(folder.path().to_path_buf())).unwrap_err();
    std::fs::write(folder.path().join("small-q8_0.gguf"), "").unwrap();
    let message = error().to_string();
    assert!(message.ends_with("small-q8_0.gguf"), "{message}");
    for step in [900, 1000] {
        let checkpoint = folder.path().join(format!("checkpoint-{step}"));
        std::fs::create_dir(&checkpoint).unwrap();
        write_folder(&checkpoint, &model(false));
    }
    let message = error().to_string();
    assert!(message.ends_with("checkpoint-1000"), "{message}");
    std::fs::write(folder.path().join("adapter_config.json"), "{}").unwrap();
    let message = error().to_string();
    assert!(message.contains("lora.init_from"), "{message}");
}

#[test]
fn a_folder_opens_whole_or_in_shards_with_tokenizer_and_template() {
    let mut digests = Vec::new();
    for shards in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        write_folder(folder.path(), &model(shards));
        let source = ModelSource::Folder(folder.path().to_path_buf());
        let opened = open(&source).unwrap();
        let name = "model.layers.1.mlp.down_proj.weight";
        let tensor = opened.weights.load(name, &[4, 6]).unwrap();
        assert_eq!((tensor.dtype(), tensor.dims()), (DType::BF16, &[4, 6][..]));
        assert!(opened.weights.load("lm_head.weight", &[6, 4]).is_err());
        digests.push(opened.digest);

        let text = open_text(&source).unwrap();
        assert_eq!(text.stop_token_ids, [1, 4]);
        // `tokenizer.json` asks for truncation to two tokens, but the tokenizer must ignore that
        // setting.
        assert_eq!(text.tokenizer.encode("abc<e>a").unwrap(), [3, 4, 1, 0]);
        let message = ChatMessage::user("abc");
        assert_eq!(
            text.chat.unwrap().render(&[message], true).unwrap(),
            "<s>user=abc;"
        );
    }
    assert_ne!(digests[0], digests[1]);

    // Changing one byte of the weights changes the digest.
    let folder = tempfile::tempdir().unwrap();
    let mut files = model(false);
    *files
        .get_mut("model.safetensors")
        .unwrap()
        .last_mut()
        .unwrap() ^= 1;
    write_folder(folder.path(), &files);
    let changed = open(&ModelSource::Folder(folder.path().to_path_buf()))
        .unwrap()
        .digest;
    assert_ne!(changed, digests[0]);
}

/// Returns the stop tokens of a model with this tokenizer config. The model's EOS token is `<e>`
/// (1), and its tokenizer also has `<|im_end|>` (5) and a `[PAD]` that is outside the embedding.
fn ends(tokenizer_config: Value) -> Vec<u32> {
    let folder = tempfile::tempdir().unwrap();
    let mut files = model(false);
    let mut tokenizer: Value = serde_json::from_slice(&files["tokenizer.json"]).unwrap();
    let added = tokenizer["added_tokens"].as_array_mut().unwrap();
    for (id, content) in [(5, "<|im_end|>"), (6, "[PAD]")] {
        let mut token = added[0].clone();
        (token["id"], token["content"]) = (json!(id), json!(content));
        added.push(token);
    }
    files.insert("tokenizer.json".into(), tokenizer.to_string().into());
    files.insert("generation_config.json".into(), b"{}".to_vec());
    let tokenizer_config = tokenizer_config.to_string();
    files.insert("tokenizer_config.json".into(), tokenizer_config.into());
    write_folder(folder.path(), &files);
    let text = open_text(&ModelSource::Folder(folder.path().to_path_buf())).unwrap();
    let error = text.tokenizer.encode("a[PAD]").unwrap_err().to_string();
    assert!(error.contains("`[PAD]` is token 6"), "{error}");
    text.stop_token_ids
}

#[test]
fn a_completion_ends_where_any_of_the_files_says() {
    let template =
        |end: &str| format!("{{% for m in messages %}}b{{{{ m.content }}}}{end}\n{{% endfor %}}");
    let cases = [
        (json!({}), vec![1]),
        (json!({"eos_token": "<|im_end|>"}), vec![1, 5]),
        (json!({"eos_token": {"content": "<|im_end|>"}}), vec![1, 5]),
        (json!({"eos_token": "[PAD]"}), vec![1]),
        (json!({"chat_template": template("<|im_end|>")}), vec![1, 5]),
        (json!({"chat_template": template("ab")}), vec![1]),
    ];
    for (tokenizer_config, expected) in cases {
        assert_eq!(
            ends(tokenizer_config.clone()),
            expected,
            "{tokenizer_config}"
        );
    }
}

#[test]
fn a_jinja_file_comes_before_the_tokenizer_config() {
    let folder = tempfile::tempdir().unwrap();
    let mut files = model(false);
    files.insert(
        "chat_template.jinja".to_owned(),
        b"{{ messages | length }}".to_vec(),
    );
    write_folder(folder.path(), &files);
    let text = open_text(&ModelSource::Folder(folder.path().to_path_buf())).unwrap();
    assert_eq!(text.chat.unwrap().render(&[], false).unwrap(), "0");
}

#[test]
fn what_is_wrong_with_a_folder_is_said_by_file_and_tensor() {
    let broken = |change: &dyn Fn(&mut Files)| -> String {
        let folder = tempfile::tempdir().unwrap();
        let mut files = model(false);
        change(&mut files);
        write_folder(folder.path(), &files);
        open(&ModelSource::Folder(folder.path().to_path_buf()))
            .unwrap_err()
            .to_string()
    };
    let with = |key: &'static str, value: Value| {
        move |files: &mut Files| {
            let mut config = config();
            config[key] = value.clone();
            files.insert("config.json".to_owned(), config.to_string().into());
        }
    };
    let without = |name: &'static str| {
        move |files: &mut Files| {
            files.remove(name);
        }
    };
    let cut = |files: &mut Files| {
        let weights = files.get_mut("model.safetensors").unwrap();
        weights.truncate(weights.len() - 3);
    };
    let cases = [
        (broken(&without("config.json")), "config.json: not found"),
        (
            broken(&without("tokenizer.json")),
            "tokenizer.json: not found",
        ),
        (
            broken(&without("model.safetensors")),
            "must be saved as safetensors first",
        ),
        (broken(&cut), "truncated"),
        (
            broken(&with("intermediate_size", json!(7))),
            "tensor `model.layers.0.mlp.down_proj.weight` has shape [4, 6], expected [4, 7]",
        ),
        (
            broken(&with("tie_word_embeddings", json!(false))),
            "tensor `lm_head.weight` is missing: expected shape [6, 4]",
        ),
        (
            broken(&with("num_hidden_layers", json!(1))),
            "has no such tensor",
        ),
        (
            broken(&with("vocab_size", json!(4))),
            "the tokenizer has ids up to 4",
        ),
        (broken(&with("eos_token_id", json!(6))), "eos_token_id is 6"),
    ];
    for (error, expected) in cases {
        assert!(error.contains(expected), "{error}, expected {expected}");
    }
    let none = open(&"no/such/folder".parse().unwrap())
        .unwrap_err()
        .to_string();
    assert!(
        none.contains("for a repository on the Hub write hf:ORG/NAME"),
        "{none}"
    );
}

/// A mock Hub with these repositories:
/// - `toy/model`: branch `main` is `COMMIT` with one weights file, and tag `v2` is `OTHER` with
///   shards
/// - `toy/old`: redirects to `toy/model`
/// - `toy/gated`: requires a token
/// - `toy/damaged`: serves corrupted weights
/// - the dataset `toy/model`: its file `a/rows.jsonl` contains the commit hash
struct Hub {
    endpoint: String,
    server: MockServer,
}

impl Hub {
    fn start() -> Self {
        let server = MockServer::start(respond);
        Self {
            endpoint: server.url(),
            server,
        }
    }

    /// Returns the requests that the mock Hub has received since the last call.
    fn requests(&self) -> Vec<String> {
        self.server
            .take_requests()
            .iter()
            .map(Request::line)
            .collect()
    }
}

fn has_token(request: &Request) -> bool {
    request.header("Authorization") == Some("Bearer sesame")
}

fn respond(request: &Request) -> Response {
    let path = &request.path;
    if let Some(path) = path.strip_prefix("/store") {
        return store(request, path);
    }

    let (status, commit, body) = resource(path, has_token(request));
    let body = body.unwrap_or_default();
    let response = if path.ends_with(".safetensors") && status == 200 {
        // Large files are redirected to a separate store, and their ETag is their SHA-256.
        let store = request
            .header("Host")
            .unwrap()
            .replace("127.0.0.1", "localhost");
        let hash: String = digest(&SHA256, &body)
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        Response::new(302)
            .header("X-Linked-ETag", format!("\"{hash}\""))
            .header("X-Linked-Size", body.len())
            .header("Location", format!("http://{store}/store{path}"))
    } else if status == 307 {
        Response::new(status).header("Location", String::from_utf8(body).unwrap())
    } else {
        let tag = body
            .iter()
            .fold(7u64, |h, b| h.wrapping_mul(31) ^ u64::from(*b));
        Response::new(status)
            .header("ETag", format!("W/\"{tag:016x}\""))
            .body(body)
    };
    response.header("X-Repo-Commit", commit)
}

/// Mocks the Hub's large-file store. It drops the connection half-way unless the request has a
/// range, and rejects requests with a token. It corrupts the files of `toy/damaged`.
fn store(request: &Request, path: &str) -> Response {
    if has_token(request) {
        return Response::new(400);
    }

    let mut body = resource(path, true).2.unwrap();
    if path.contains("toy/damaged") {
        body[0] ^= 1;
    }

    let Some(range) = request.header("Range") else {
        return Response::new(200)
            .disconnect_after(body.len() / 2)
            .body(body);
    };
    let from = range.trim_start_matches("bytes=").trim_end_matches('-');
    let from: usize = from.parse().unwrap();
    Response::new(206).body(&body[from..])
}

fn resource(path: &str, token: bool) -> (u16, &'static str, Option<Vec<u8>>) {
    let commit_of = |revision: &str| match revision {
        "main" | COMMIT => Some(COMMIT),
        "v2" | OTHER => Some(OTHER),
        _ => None,
    };
    let not_found = (404, COMMIT, None);
    if path.contains("toy/gated") && !token {
        return (401, COMMIT, None);
    }
    // This repository was renamed, so the Hub redirects.
    if let Some(rest) = path.strip_prefix("/toy/old/") {
        return (307, COMMIT, Some(format!("/toy/model/{rest}").into()));
    }
    let revision = [
        "models/toy/model",
        "models/toy/gated",
        "models/toy/damaged",
        "models/toy/old",
        "datasets/toy/model",
    ]
    .iter()
    .find_map(|repo| path.strip_prefix(&format!("/api/{repo}/revision/")));
    if let Some(revision) = revision {
        let Some(commit) = commit_of(revision) else {
            return not_found;
        };
        let info = json!({"id": "toy/model", "sha": commit});
        return (200, commit, Some(info.to_string().into()));
    }
    if let Some(rest) = path.strip_prefix("/datasets/toy/model/resolve/") {
        return match rest.split_once('/') {
            Some((COMMIT, "a/rows.jsonl")) => (200, COMMIT, Some(COMMIT.into())),
            Some((OTHER, "a/rows.jsonl")) => (200, OTHER, Some(OTHER.into())),
            _ => not_found,
        };
    }
    let file = ["model", "gated", "damaged"]
        .iter()
        .find_map(|repo| path.strip_prefix(&format!("/toy/{repo}/resolve/")))
        .and_then(|rest| rest.split_once('/'));
    let Some((revision, name)) = file else {
        return not_found;
    };
    let Some(commit) = commit_of(revision) else {
        return not_found;
    };
    match model(commit == OTHER).remove(name) {
        Some(bytes) => (200, commit, Some(bytes)),
        None => (404, commit, None),
    }
}

/// Opens a model source in a child process, and returns its digest or the error.
fn open_elsewhere(
    source: &str,
    hub: &Hub,
    cache: &Path,
    more: &[(&str, &str)],
) -> Result<String, String> {
    let output = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "sources::child_process_opens_the_source_from_the_environment",
            "--ignored",
            "--nocapture",
        ])
        .env_remove("HF_HUB_CACHE")
        .env_remove("HUGGINGFACE_HUB_CACHE")
        .env_remove("HF_TOKEN")
        .env_remove("HF_HUB_OFFLINE")
        .env("NO_PROXY", "127.0.0.1,localhost")
        .env("TINA_TEST_SOURCE", source)
        .env("HF_HOME", cache)
        .env("HF_ENDPOINT", &hub.endpoint)
        .envs(more.iter().copied())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let found = |mark: &str| {
        text.split_once(mark)
            .map(|(_, rest)| rest.split("\u{1}").next().unwrap().to_owned())
    };
    match (found("DIGEST\u{1}"), found("ERROR\u{1}")) {
        (Some(digest), _) => Ok(digest),
        (None, Some(error)) => Err(error),
        (None, None) => panic!("{text}{}", String::from_utf8_lossy(&output.stderr)),
    }
}

#[test]
#[ignore = "run by the tests of the Hub, in a process of its own"]
fn child_process_opens_the_source_from_the_environment() {
    let source = std::env::var("TINA_TEST_SOURCE").expect("the parent test names a source");
    if let Some(file) = source.strip_prefix("file ") {
        let path = file.parse().and_then(|file: DatasetFile| file.fetch());
        match path {
            Ok(path) => println!("DIGEST\u{1}{}\u{1}", std::fs::read_to_string(path).unwrap()),
            Err(error) => println!("ERROR\u{1}{error}\u{1}"),
        }
        return;
    }
    let (source, text_only) = match source.strip_prefix("text ") {
        Some(source) => (source, true),
        None => (source.as_str(), false),
    };
    let source: ModelSource = source.parse().unwrap();
    let digest: Result<String, ModelError> = if text_only {
        open_text(&source).map(|text| text.config.layers.to_string())
    } else {
        open(&source).map(|model| model.digest)
    };
    match digest {
        Ok(digest) => println!("DIGEST\u{1}{digest}\u{1}"),
        Err(error) => println!("ERROR\u{1}{error}\u{1}"),
    }
}

fn digest_of(files: &Files) -> String {
    let folder = tempfile::tempdir().unwrap();
    write_folder(folder.path(), files);
    open(&ModelSource::Folder(folder.path().to_path_buf()))
        .unwrap()
        .digest
}

#[test]
fn a_repository_is_fetched_once_and_opens_from_the_cache_without_its_hub() {
    let (hub, cache) = (Hub::start(), tempfile::tempdir().unwrap());
    let cache = cache.path();
    // Opening only the config and tokenizer downloads no weights.
    assert_eq!(
        open_elsewhere("text hf:toy/model", &hub, cache, &[]).unwrap(),
        "2"
    );
    let requests = hub.requests();
    assert!(
        requests
            .iter()
            .all(|request| !request.contains(".safetensors")),
        "{requests:?}"
    );
    for name in [
        "special_tokens_map.json",
        "additional_chat_templates/tool_use.jinja",
    ] {
        assert!(
            requests.iter().any(|request| request.ends_with(name)),
            "{requests:?}"
        );
    }

    let digest = open_elsewhere("hf:toy/model", &hub, cache, &[]).unwrap();
    assert_eq!(digest, digest_of(&model(false)));
    let requests = hub.requests();
    let fetched: Vec<_> = requests
        .iter()
        .filter_map(|request| request.strip_prefix("GET "))
        .filter(|path| !path.starts_with("/api/"))
        .collect();
    // The store drops the connection half-way, and the second attempt resumes the download.
    let weights = format!("/toy/model/resolve/{COMMIT}/model.safetensors");
    let stored = format!("/store{weights}");
    assert_eq!(fetched, [&weights, &stored, &weights, &stored]);

    // Once the files are cached, the only request to the Hub resolves the branch to a commit.
    assert_eq!(
        open_elsewhere("hf:toy/model", &hub, cache, &[]).unwrap(),
        digest
    );
    assert_eq!(hub.requests(), ["GET /api/models/toy/model/revision/main"]);

    // A tag resolves to another commit, whose model is sharded.
    let other = open_elsewhere("hf:toy/model@v2", &hub, cache, &[]).unwrap();
    assert_eq!(other, digest_of(&model(true)));

    // The cache also works in offline mode, and when the Hub is unreachable.
    hub.requests();
    let offline = [("HF_HUB_OFFLINE", "1")];
    assert_eq!(
        open_elsewhere("hf:toy/model", &hub, cache, &offline).unwrap(),
        digest
    );
    assert_eq!(hub.requests(), [""; 0]);
    hub.server.stop();
    assert_eq!(
        open_elsewhere("hf:toy/model", &hub, cache, &[]).unwrap(),
        digest
    );
    let by_commit = format!("hf:toy/model@{OTHER}");
    assert_eq!(open_elsewhere(&by_commit, &hub, cache, &[]).unwrap(), other);
    let error = open_elsewhere("hf:toy/model@v3", &hub, cache, &[]).unwrap_err();
    assert!(
        error.starts_with("hf:toy/model@v3: the Hub is unreachable"),
        "{error}"
    );
    let error = open_elsewhere("hf:toy/model@v3", &hub, cache, &offline).unwrap_err();
    assert!(error.contains("HF_HUB_OFFLINE is set"), "{error}");
}

#[test]
fn what_the_hub_does_not_give_is_said_with_what_to_do() {
    let (hub, cache) = (Hub::start(), tempfile::tempdir().unwrap());
    let fetch =
        |source: &str, more: &[(&str, &str)]| open_elsewhere(source, &hub, cache.path(), more);
    let cases = [
        (
            "hf:toy/none",
            "hf:toy/none@main: there is no such repository or revision (404)",
        ),
        (
            "hf:toy/model@v9",
            "hf:toy/model@v9: there is no such repository or revision (404)",
        ),
        (
            "hf:toy/gated",
            "hf:toy/gated@main: authentication is required (401)",
        ),
    ];
    for (source, expected) in cases {
        let error = fetch(source, &[]).unwrap_err();
        assert!(
            error.starts_with(expected) && error.contains(&hub.endpoint),
            "{error}"
        );
    }
    let digest = fetch("hf:toy/gated", &[("HF_TOKEN", "sesame")]).unwrap();
    assert_eq!(digest, digest_of(&model(false)));
    assert_eq!(fetch("hf:toy/old", &[]).unwrap(), digest);

    // A corrupted download isn't cached, so the second attempt fails in the same way.
    for _ in 0..2 {
        let error = fetch("hf:toy/damaged", &[]).unwrap_err();
        assert!(error.contains("has SHA-256"), "{error}");
    }
    let error = fetch("hf:toy/model", &[("HF_ENDPOINT", "no such place")]).unwrap_err();
    assert!(error.contains("HF_ENDPOINT or HF_TOKEN"), "{error}");
}

#[test]
fn processes_that_want_the_same_fetch_it_once() {
    let (hub, cache) = (Hub::start(), tempfile::tempdir().unwrap());
    let fetch = || open_elsewhere("hf:toy/model", &hub, cache.path(), &[]).unwrap();
    let digests = std::thread::scope(|scope| {
        let threads = [scope.spawn(fetch), scope.spawn(fetch), scope.spawn(fetch)];
        threads.map(|thread| thread.join().unwrap())
    });
    assert_eq!(digests, [(); 3].map(|()| digest_of(&model(false))));
    let requests = hub.requests();
    let stored = requests.iter().filter(|r| r.starts_with("GET /store/"));
    assert_eq!(stored.count(), 2, "two halves: {requests:?}");
}

#[test]
fn a_datasets_file_is_fetched_once_and_beside_a_model_of_the_same_name() {
    let (hub, cache) = (Hub::start(), tempfile::tempdir().unwrap());
    let fetch =
        |source: &str, more: &[(&str, &str)]| open_elsewhere(source, &hub, cache.path(), more);
    let (main, tag) = (
        "file hf:toy/model:a/rows.jsonl",
        "file hf:toy/model@v2:a/rows.jsonl",
    );
    assert_eq!(fetch(main, &[]).unwrap(), COMMIT);
    assert!(hub.requests().contains(&format!(
        "GET /datasets/toy/model/resolve/{COMMIT}/a/rows.jsonl"
    )));
    // Once the file is cached, the only request to the Hub resolves the branch to a commit.
    assert_eq!(fetch(main, &[]).unwrap(), COMMIT);
    assert_eq!(
        hub.requests(),
        ["GET /api/datasets/toy/model/revision/main"]
    );
    assert_eq!(fetch(tag, &[]).unwrap(), OTHER);
    assert_eq!(
        fetch("text hf:toy/model", &[]).unwrap(),
        "2",
        "the model of this name is another repository"
    );

    let error = fetch("file hf:toy/model:b.jsonl", &[]).unwrap_err();
    let expected = "hf:toy/model@main:b.jsonl: the repository has no b.jsonl";
    assert_eq!(error, expected);
    let error = fetch("file hf:toy/none:b.jsonl", &[]).unwrap_err();
    assert!(error.contains("(404)"), "{error}");

    // The cache also works in offline mode, and when the Hub is unreachable.
    hub.requests();
    let offline = [("HF_HUB_OFFLINE", "1")];
    assert_eq!(fetch(main, &offline).unwrap(), COMMIT);
    let error = fetch("file hf:toy/model:c.jsonl", &offline).unwrap_err();
    assert!(
        error.contains("HF_HUB_OFFLINE is set and c.jsonl"),
        "{error}"
    );
    assert_eq!(hub.requests(), [""; 0]);
    hub.server.stop();
    assert_eq!(fetch(main, &[]).unwrap(), COMMIT);
    let error = fetch("file hf:toy/model:c.jsonl", &[]).unwrap_err();
    assert!(error.contains("the Hub is unreachable"), "{error}");
}
