//! What was cached stays usable, whatever happens after a publisher's push.

use super::*;

const PUSHED: &str = "89abcdef0123456789abcdef0123456789abcdef";
const WEIGHTS: &str = "model.safetensors";

/// Starts a Hub whose main branch is `SHA1` at the first request, and `PUSHED` from then on.
/// `pushed` responds for the files of that commit. The old commit is downloaded into the cache.
fn after_push(pushed: impl Fn(&str) -> MockResponse + Send + Sync + 'static) -> Hub {
    let hub = Hub::start(move |line, before| {
        let name = line.rsplit('/').next().unwrap();
        match (name, before) {
            ("main", 0) => commit(SHA1),
            ("main", _) => commit(PUSHED),
            _ if line.contains(PUSHED) => pushed(name),
            ("config.json" | "vocab.json" | WEIGHTS, _) => version(name, "old"),
            _ => refusal(401),
        }
    });
    let repository = hub.open().unwrap();
    for name in ["config.json", "vocab.json", WEIGHTS] {
        repository.require(name).unwrap();
    }
    repository.update_refs(Downloaded::WholeModel);
    assert_eq!(main_ref(&hub), SHA1);
    hub
}

fn version(name: &str, contents: &str) -> MockResponse {
    (
        200,
        format!("ETag: \"{name}-{contents}\"\r\n"),
        contents.to_owned(),
    )
}

fn large_weights(etag: &str) -> MockResponse {
    let headers = format!("X-Linked-ETag: \"{WEIGHTS}-{etag}\"\r\nX-Linked-Size: 99000000\r\n");
    (302, headers, String::new())
}

fn refusal(status: u16) -> MockResponse {
    (status, String::new(), String::new())
}

fn in_cache(hub: &Hub, path: &str) -> PathBuf {
    hub.environment.cache.as_ref().unwrap().join(path)
}

fn main_ref(hub: &Hub) -> String {
    fs::read_to_string(in_cache(hub, "models--acme--tiny/refs/main")).unwrap()
}

fn read_offline(hub: &Hub, name: &str) -> String {
    let environment = Environment {
        offline: true,
        ..hub.environment.clone()
    };
    let repository = Repository::open(&environment, "models", "acme/tiny", None, Some(name));
    fs::read_to_string(repository.unwrap().require(name).unwrap()).unwrap()
}

#[test]
fn the_cached_commit_is_used_if_the_new_one_is_inaccessible() {
    for status in [401, 403, 429, 503] {
        let hub = after_push(move |_| refusal(status));
        let repository = hub.open().unwrap();
        assert_eq!(repository.commit(), SHA1, "{status}");
        repository.update_refs(Downloaded::WholeModel);
        assert_eq!(main_ref(&hub), SHA1, "{status}");
    }
}

#[test]
fn a_cached_gated_model_needs_no_token_for_optional_files() {
    let hub = Hub::start(|line, _| match line {
        line if line.contains("/api/") => commit(SHA1),
        line if line.ends_with(" with a token") => file("{}"),
        _ => refusal(401),
    });
    let uncached = hub.open().unwrap();
    assert!(uncached.fetch_optional("chat_template.jinja").is_err());

    let mut environment = hub.environment.clone();
    environment.token = Some("valid".to_owned());
    let with_token = Repository::open(&environment, "models", "acme/tiny", None, None);
    with_token.unwrap().require("config.json").unwrap();

    for revision in [None, Some(SHA1)] {
        let cached = Repository::open(&hub.environment, "models", "acme/tiny", revision, None);
        cached
            .unwrap()
            .fetch_optional("chat_template.jinja")
            .unwrap();
    }
}

#[test]
fn a_partial_download_leaves_the_ref_with_the_old_weights() {
    for weights in [large_weights("new"), refusal(404), refusal(503)] {
        let hub = after_push(move |name| match name {
            WEIGHTS => weights.clone(),
            _ => version(name, "new"),
        });
        let repository = hub.open().unwrap();
        assert_eq!(repository.commit(), PUSHED);
        repository.require("config.json").unwrap();
        repository.require("added.json").unwrap();
        repository.update_refs(Downloaded::Part);

        assert_eq!(main_ref(&hub), SHA1);
        assert_eq!(read_offline(&hub, WEIGHTS), "old");
        assert_eq!(read_offline(&hub, "added.json"), "new");
    }
}

#[test]
fn unchanged_and_small_files_move_with_the_ref() {
    let hub = after_push(|name| match name {
        WEIGHTS => large_weights("old"),
        _ => version(name, "new"),
    });
    let repository = hub.open().unwrap();
    repository.require("config.json").unwrap();
    repository.update_refs(Downloaded::Part);

    assert_eq!(main_ref(&hub), PUSHED);
    assert_eq!(read_offline(&hub, WEIGHTS), "old");
    assert_eq!(read_offline(&hub, "vocab.json"), "new");
}

#[test]
fn the_process_that_downloads_a_pinned_commit_moves_the_ref() {
    let hub = after_push(|name| match name {
        WEIGHTS => refusal(404),
        _ => version(name, "new"),
    });
    assert_eq!(hub.open().unwrap().commit(), PUSHED);
    assert_eq!(main_ref(&hub), SHA1);

    let pinned = Repository::open(&hub.environment, "models", "acme/tiny", Some(PUSHED), None);
    let pinned = pinned.unwrap();
    pinned.require("shard.safetensors").unwrap();
    pinned.update_refs(Downloaded::WholeModel);
    assert_eq!(main_ref(&hub), PUSHED);
}

#[test]
fn a_ref_that_another_program_has_moved_is_not_moved_back() {
    let hub = after_push(|name| version(name, "new"));
    let repository = hub.open().unwrap();
    fs::write(in_cache(&hub, "models--acme--tiny/refs/main"), SHA256).unwrap();
    repository.require(WEIGHTS).unwrap();
    repository.update_refs(Downloaded::WholeModel);
    assert_eq!(main_ref(&hub), SHA256);
}

#[test]
fn a_failed_download_names_the_cached_commit() {
    let hub = after_push(|name| match name {
        WEIGHTS => refusal(403),
        _ => version(name, "new"),
    });
    let error = hub
        .open()
        .unwrap()
        .require(WEIGHTS)
        .unwrap_err()
        .to_string();
    assert!(error.contains(&format!("name with @{SHA1}")), "{error}");
}

#[test]
fn an_empty_ref_is_repaired() {
    let hub = after_push(|name| match name {
        "config.json" => version(name, "new"),
        _ => refusal(404),
    });
    fs::write(in_cache(&hub, "models--acme--tiny/refs/main"), "").unwrap();
    let repository = hub.open().unwrap();
    repository.require("config.json").unwrap();
    repository.update_refs(Downloaded::Part);
    assert_eq!(main_ref(&hub), PUSHED);
}

#[test]
fn a_cache_that_is_not_writable_keeps_its_commit() {
    let hub = after_push(|name| version(name, "new"));
    // Permissions wouldn't stop a test that runs as root.
    fs::remove_dir_all(in_cache(&hub, ".locks")).unwrap();
    fs::write(in_cache(&hub, ".locks"), "").unwrap();
    assert_eq!(hub.open().unwrap().commit(), SHA1);
}
