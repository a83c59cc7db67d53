//! Tests uploads against a mock of the Hub and its LFS storage on loopback.

use tina_test_support::http::{MockServer, Request, Response};

use super::*;

/// Starts a mock Hub. `known` says whether the repository and its LFS files already exist.
fn hub(known: bool) -> (String, MockServer) {
    let server = MockServer::start(move |request| response(known, request));
    (server.url(), server)
}

fn response(known: bool, request: &Request) -> Response {
    // The Hub's LFS storage doesn't accept chunked transfer encoding.
    assert_eq!(request.header("Transfer-Encoding"), None);

    let hub = format!("http://{}", request.header("Host").unwrap());
    let fine = |json: Value| Response::new(200).json(&json);
    match request.line().as_str() {
        _ if request.header("Authorization") == Some("Bearer expired") => Response::new(401),
        "GET /api/models/acme/tiny" => fine(json!({"private": true})),
        "GET /api/models/acme/public" => fine(json!({"private": false})),
        "POST /api/repos/create" if known => Response::new(409),
        "POST /api/repos/create" => fine(json!({"url": format!("{hub}/acme/tiny")})),
        // Fail once, to test the retry.
        "POST /api/models/acme/tiny/preupload/main" if request.index == 1 => Response::new(503),
        "POST /api/models/acme/tiny/preupload/main" => {
            let mode = |file: &Value| {
                let large = file["path"].as_str().unwrap().ends_with(".safetensors");
                json!({"path": file["path"], "uploadMode": if large { "lfs" } else { "regular" },
                       "shouldIgnore": false, "oid": null})
            };
            let files = request.json()["files"]
                .as_array()
                .unwrap()
                .iter()
                .map(mode)
                .collect::<Vec<_>>();
            fine(json!({"files": files}))
        }
        "POST /acme/tiny.git/info/lfs/objects/batch" => {
            let object = |object: &Value| {
                let (oid, size) = (
                    object["oid"].as_str().unwrap(),
                    object["size"].as_u64().unwrap(),
                );
                let verify = json!({"href": format!("{hub}/verify")});
                // LFS storage has a different host name than the Hub.
                let store = hub.replace("127.0.0.1", "localhost");
                let upload = match size {
                    0..=1000 => json!({"href": format!("{store}/whole")}),
                    _ => json!({"href": format!("{store}/complete"), "header": {
                        "chunk_size": "1000", "00001": format!("{store}/part/1"),
                        "00002": format!("{store}/part/2"), "00003": format!("{store}/part/3")}}),
                };
                if known {
                    json!({"oid": oid, "size": size})
                } else {
                    json!({"oid": oid, "size": size, "actions": {"upload": upload, "verify": verify}})
                }
            };
            let objects = request.json()["objects"]
                .as_array()
                .unwrap()
                .iter()
                .map(object)
                .collect::<Vec<_>>();
            fine(json!({"transfer": "multipart", "objects": objects}))
        }
        "POST /api/models/acme/tiny/commit/main" => fine(json!({"commitOid": "0123"})),
        "POST /api/models/acme/other/preupload/main" => {
            Response::new(403).header("X-Error-Message", "you are no member of acme")
        }
        line if line.starts_with("PUT /") => {
            Response::new(200).header("ETag", format!("\"{}\"", request.body.len()))
        }
        _ => Response::new(200),
    }
}

/// Creates three files, two of which need Git LFS.
fn files(folder: &Path) -> Vec<(String, PathBuf)> {
    let long: Vec<u8> = (0..2500u32).map(|at| (at % 251) as u8).collect();
    [
        ("README.md", b"# Tiny\n".to_vec()),
        ("small.safetensors", b"abc".to_vec()),
        ("large.safetensors", long),
    ]
    .map(|(name, bytes)| {
        let path = folder.join(name);
        std::fs::write(&path, bytes).unwrap();
        (name.to_owned(), path)
    })
    .to_vec()
}

fn client(endpoint: &str, repo: &str, token: Option<&str>) -> Client {
    let environment = Environment {
        endpoint: endpoint.to_owned(),
        token: token.map(str::to_owned),
        cache: None,
        offline: false,
        timeout: crate::request::READ_TIMEOUT,
    };
    Client::new(&environment, "models", repo)
}

#[test]
fn files_are_stored_and_named_by_one_commit() {
    let folder = tempfile::tempdir().unwrap();
    let (endpoint, server) = hub(false);
    let client = client(&endpoint, "acme/tiny", Some("sesame"));
    let page = upload_by(&client, &files(folder.path()), true, "From a test").unwrap();
    assert_eq!(page, format!("{endpoint}/acme/tiny"));

    let log = server.requests();
    let lines: Vec<String> = log.iter().map(Request::line).collect();
    assert_eq!(
        lines,
        [
            "POST /api/repos/create",
            "POST /api/models/acme/tiny/preupload/main",
            "POST /api/models/acme/tiny/preupload/main",
            "POST /acme/tiny.git/info/lfs/objects/batch",
            "PUT /whole",
            "POST /verify",
            "PUT /part/1",
            "PUT /part/2",
            "PUT /part/3",
            "POST /complete",
            "POST /verify",
            "POST /api/models/acme/tiny/commit/main",
        ]
    );
    for request in &log {
        let stored = ["PUT", "POST /complete"]
            .iter()
            .any(|to| request.line().starts_with(to));
        let token = (!stored).then_some("Bearer sesame");
        assert_eq!(request.header("Authorization"), token, "{}", request.line());
    }
    assert_eq!(log[0].json()["visibility"], "private");
    assert_eq!(log[2].json()["files"][1]["sample"], "YWJj");
    let parts: Vec<usize> = log[6..9].iter().map(|part| part.body.len()).collect();
    assert_eq!(parts, [1000, 1000, 500]);
    assert_eq!(log[7].body[0], (1000 % 251) as u8);
    assert_eq!(
        log[9].json()["parts"][2],
        json!({"partNumber": 3, "etag": "\"500\""})
    );

    assert_eq!(log[11].header("Content-Type"), Some("application/x-ndjson"));
    let commit = String::from_utf8(log[11].body.clone()).unwrap();
    let commit: Vec<Value> = commit
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(commit[0]["value"]["summary"], "From a test");
    assert_eq!(
        commit[1]["value"],
        json!({"content": "IyBUaW55Cg==", "path": "README.md", "encoding": "base64"})
    );
    // This is the SHA-256 of `abc`.
    let oid = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    let small = json!({"path": "small.safetensors", "algo": "sha256", "oid": oid, "size": 3});
    assert_eq!(
        (&commit[2]["key"], &commit[2]["value"]),
        (&json!("lfsFile"), &small)
    );
}

#[test]
fn what_the_hub_has_is_not_sent_again() {
    let folder = tempfile::tempdir().unwrap();
    let (endpoint, server) = hub(true);
    let client = client(&endpoint, "acme/tiny", Some("sesame"));
    upload_by(&client, &files(folder.path()), false, "Again").unwrap();
    let log = server.requests();
    // The request must not set a visibility, because an organisation may default to private
    // repositories.
    assert_eq!(log[0].json().get("visibility"), None);
    assert!(
        log.iter().all(|request| !request.line().starts_with("PUT")),
        "{log:?}"
    );
    assert!(log.last().unwrap().line().ends_with("/commit/main"));
}

#[test]
fn an_upload_without_write_access_explains_the_fix() {
    let folder = tempfile::tempdir().unwrap();
    let (endpoint, server) = hub(false);
    let upload = |repo: &str, token| {
        let error = upload_by(
            &client(&endpoint, repo, token),
            &files(folder.path()),
            false,
            "",
        );
        error.unwrap_err().to_string()
    };
    let error = upload("acme/tiny", None);
    assert!(
        error.starts_with("hf:acme/tiny: ") && error.contains("set HF_TOKEN"),
        "{error}"
    );
    assert!(server.requests().is_empty());
    let error = upload("acme/other", Some("sesame"));
    assert!(error.contains("has no write access"), "{error}");
    assert!(error.contains("you are no member of acme"), "{error}");
}

#[test]
fn a_private_upload_goes_only_to_a_private_repository() {
    let folder = tempfile::tempdir().unwrap();
    let (endpoint, server) = hub(true);
    let upload = |repo| {
        let client = client(&endpoint, repo, Some("sesame"));
        upload_by(&client, &files(folder.path()), true, "From a test")
    };
    let error = upload("acme/public").unwrap_err().to_string();
    assert!(error.contains("is public"), "{error}");
    let last = server.requests().last().unwrap().line();
    assert_eq!(last, "GET /api/models/acme/public");
    upload("acme/tiny").unwrap();
}

#[test]
fn an_expired_token_is_not_blamed_on_write_access() {
    let (endpoint, _) = hub(false);
    let client = client(&endpoint, "acme/tiny", Some("expired"));
    let error = upload_by(&client, &[], false, "").unwrap_err().to_string();
    assert!(error.contains("log in again"), "{error}");
}

#[test]
fn a_busy_hub_is_not_taken_for_an_existing_repository() {
    let busy = json!({"error": "Cannot create repo: another conflicting operation is in progress"});
    let server = MockServer::start(move |request| match request.index {
        0 => Response::new(409).json(&busy),
        _ => response(false, request),
    });
    let client = client(&server.url(), "acme/tiny", Some("sesame"));
    assert!(client.create(true).unwrap());
    assert_eq!(server.requests().len(), 2);
}

#[test]
fn neither_an_error_nor_the_repository_s_url_has_the_endpoint_s_password() {
    let folder = tempfile::tempdir().unwrap();
    let (endpoint, _server) = hub(true);
    let endpoint = endpoint.replace("://", "://bob:hunter2@");
    let upload = |repo| {
        let client = client(&endpoint, repo, Some("sesame"));
        upload_by(&client, &files(folder.path()), false, "")
    };
    let error = upload("acme/other").unwrap_err().to_string();
    for text in [error, upload("acme/tiny").unwrap()] {
        assert!(
            text.contains("://***@") && !text.contains("hunter2"),
            "{text}"
        );
    }
}
