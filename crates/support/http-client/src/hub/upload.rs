//! Uploads files to a model repository, with the protocol that `huggingface_hub` uses when Xet is
//! disabled.
//!
//! 1. Create the repository if it doesn't exist.
//! 2. Ask the Hub which files need Git LFS.
//! 3. Upload those files to LFS storage, as multipart uploads if the server requests it.
//! 4. Create one commit that refers to the LFS files and contains the small ones.

use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tina_base::without_passwords;
use tracing::info;
use ureq::SendBody;

use crate::{
    hub::{
        Error, Result,
        cache::sha256,
        client::{Client, check},
        environment::Environment,
    },
    request::{RequestError, body_text, text},
    retry::{MAX_RETRY_WAIT, retried},
};

const JSON: &str = "application/json";
const LFS: &str = "application/vnd.git-lfs+json";
/// The content type of a commit request, which has one JSON line per operation.
const LINES: &str = "application/x-ndjson";
/// The number of bytes from the start of each file that are sent to the Hub, which uses them to
/// decide whether the file needs Git LFS.
const SAMPLE: u64 = 512;
/// How often a repository is created again while the Hub is busy, and the first pause before that.
const MAX_CONFLICTS: u32 = 10;
const CONFLICT_PAUSE: Duration = Duration::from_millis(200);

/// Uploads files to the repository `ORG/NAME` in one commit, and returns the repository's URL. With
/// `private`, a new repository is private, and an existing public one is refused. Without it, a new
/// repository gets the organisation's default.
pub fn upload(
    repo: &str,
    files: &[(String, PathBuf)],
    private: bool,
    summary: &str,
) -> Result<String> {
    let client = Client::new(&Environment::from_process(), "models", repo);
    upload_by(&client, files, private, summary)
}

fn upload_by(
    client: &Client,
    files: &[(String, PathBuf)],
    private: bool,
    summary: &str,
) -> Result<String> {
    let failed = |message: &str| Error::new(format!("hf:{}", client.repo), message);
    if client.token.is_none() {
        return Err(failed(
            "an upload needs a token with write access: set HF_TOKEN, or log in with `hf auth \
             login`",
        ));
    }
    let explain = |error: RequestError| {
        let advice = match error.status() {
            Some(401) => {
                "the Hub rejected the token, which may have expired: log in again with `hf auth \
                 login`, or set HF_TOKEN to a token with write access"
            }
            Some(403) => {
                "the token has no write access to this repository: set HF_TOKEN to one that does"
            }
            _ if error.is_transient() => "the Hub is unreachable: try again later",
            _ => "unexpected response from the Hub",
        };
        failed(&format!("{advice}: {error}"))
    };
    let is_new = client.create(private).map_err(explain)?;
    if private && !is_new && !client.is_private().map_err(explain)? {
        return Err(failed(
            "the repository exists and is public, so nothing was uploaded: make it private in its \
             settings, choose another name, or pass --public",
        ));
    }
    let mut local = Vec::with_capacity(files.len());
    for (name, path) in files {
        local.push(LocalFile::open(name, path).map_err(Error::io(path))?);
    }
    client.choose_large(&mut local).map_err(explain)?;
    for file in local.iter_mut().filter(|file| file.large) {
        file.sha256 = sha256(&mut file.contents).map_err(Error::io(&file.path))?;
    }
    client.store(&mut local).map_err(explain)?;
    let commit = commit(&mut local, summary)?;
    client.commit_files(&commit).map_err(explain)?;
    Ok(without_passwords(&format!(
        "{}/{}",
        client.endpoint, client.repo
    )))
}

struct LocalFile {
    name: String,
    path: PathBuf,
    contents: File,
    size: u64,
    /// The first bytes of the file, encoded as Base64.
    sample: String,
    large: bool,
    /// The file's SHA-256. It is computed only for files that go to Git LFS.
    sha256: String,
}

impl LocalFile {
    fn open(name: &str, path: &Path) -> io::Result<Self> {
        let contents = File::open(path)?;
        let mut sample = Vec::new();
        (&contents).take(SAMPLE).read_to_end(&mut sample)?;
        Ok(Self {
            name: name.to_owned(),
            path: path.to_owned(),
            size: contents.metadata()?.len(),
            contents,
            sample: BASE64_STANDARD.encode(sample),
            large: false,
            sha256: String::new(),
        })
    }
}

fn commit(files: &mut [LocalFile], summary: &str) -> Result<Vec<u8>> {
    let header = json!({"key": "header", "value": {"summary": summary, "description": ""}});
    let mut lines = format!("{header}\n");
    for file in files {
        let line = if file.large {
            json!({"key": "lfsFile", "value": {
                "path": file.name, "algo": "sha256", "oid": file.sha256, "size": file.size
            }})
        } else {
            let mut bytes = Vec::new();
            file.contents
                .rewind()
                .and_then(|()| file.contents.read_to_end(&mut bytes))
                .map_err(Error::io(&file.path))?;
            json!({"key": "file", "value": {
                "content": BASE64_STANDARD.encode(bytes), "path": file.name, "encoding": "base64"
            }})
        };
        lines += &format!("{line}\n");
    }
    Ok(lines.into_bytes())
}

/// One object in the response of the Git LFS batch API.
#[derive(Deserialize)]
struct Object {
    oid: String,
    /// The `upload` and `verify` actions. They are absent if the server already has the file.
    actions: Option<HashMap<String, Action>>,
    error: Option<Value>,
}

#[derive(Deserialize)]
struct Action {
    href: String,
    /// For a multipart upload, this map holds `chunk_size`, and the upload URL of each part under
    /// its part number.
    #[serde(default)]
    header: BTreeMap<String, Value>,
}

impl Client {
    /// Creates the repository unless it exists, and returns whether it is new.
    fn create(&self, private: bool) -> Result<bool, RequestError> {
        let (organization, name) = self.repo.split_once('/').unwrap_or(("", &self.repo));
        let mut repo = json!({"name": name, "organization": organization, "type": "model"});
        if private {
            repo["visibility"] = "private".into();
        }
        let url = format!("{}/api/repos/create", self.endpoint);
        let mut conflicts = 0;
        let error = loop {
            match self.post::<Value>(&url, JSON, repo.to_string().as_bytes()) {
                Ok(_) => return Ok(true),
                Err(error) if !is_conflicting_operation(&error) => break error,
                Err(error) if conflicts == MAX_CONFLICTS => return Err(error),
                Err(_) => conflicts += 1,
            }
            thread::sleep(CONFLICT_PAUSE * conflicts);
        };
        match error.status() {
            // The repository exists.
            Some(409) => Ok(false),
            // Creating a repository is forbidden for a token that is scoped to one repository, and
            // for an organisation without a subscription plan. Ignore the error if the repository
            // already exists.
            Some(401..=403) if self.commit_from_api("main").is_ok() => Ok(false),
            _ => Err(error),
        }
    }

    fn choose_large(&self, files: &mut [LocalFile]) -> Result<(), RequestError> {
        #[derive(Deserialize)]
        struct PreuploadResponse {
            files: Vec<Mode>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Mode {
            path: String,
            upload_mode: String,
        }
        let all = files
            .iter()
            .map(|file| json!({"path": file.name, "sample": file.sample, "size": file.size}));
        let question = json!({"files": all.collect::<Vec<_>>()}).to_string();
        let url = format!("{}/api/models/{}/preupload/main", self.endpoint, self.repo);
        let response: PreuploadResponse = self.post(&url, JSON, question.as_bytes())?;
        for file in files {
            let mode = response.files.iter().find(|mode| mode.path == file.name);
            // LFS storage rejects empty files.
            file.large = file.size > 0 && mode.is_some_and(|mode| mode.upload_mode == "lfs");
        }
        Ok(())
    }

    /// Uploads the large files to Git LFS storage.
    fn store(&self, files: &mut [LocalFile]) -> Result<(), RequestError> {
        #[derive(Deserialize)]
        struct Batch {
            objects: Vec<Object>,
        }
        let large = files.iter().filter(|file| file.large);
        let objects: Vec<Value> = large
            .map(|file| json!({"oid": file.sha256, "size": file.size}))
            .collect();
        if objects.is_empty() {
            return Ok(());
        }
        let question = json!({
            "operation": "upload", "transfers": ["basic", "multipart"], "objects": objects,
            "hash_algo": "sha256", "ref": {"name": "main"}
        });
        let url = format!("{}/{}.git/info/lfs/objects/batch", self.endpoint, self.repo);
        let batch: Batch = self.post(&url, LFS, question.to_string().as_bytes())?;
        for file in files.iter_mut().filter(|file| file.large) {
            let is_its = |object: &&Object| object.oid == file.sha256;
            let object = batch.objects.iter().find(is_its);
            let refused = |message: &str| {
                RequestError::bad_response(&url, format!("{}: {message}", file.name))
            };
            let object =
                object.ok_or_else(|| refused("the file is missing from the Git LFS response"))?;
            if let Some(error) = &object.error {
                return Err(refused(&error.to_string()));
            }
            let action = |name: &str| object.actions.as_ref()?.get(name);
            if let Some(upload) = action("upload") {
                info!(file = file.name, megabytes = file.size >> 20, "uploading");
                self.send_large(file, upload)?;
            }
            if let Some(verify) = action("verify") {
                let what = json!({"oid": file.sha256, "size": file.size}).to_string();
                self.post::<Value>(&verify.href, LFS, what.as_bytes())?;
            }
        }
        Ok(())
    }

    /// Uploads a file in one request, or as a multipart upload if the server requests it.
    fn send_large(&self, file: &mut LocalFile, upload: &Action) -> Result<(), RequestError> {
        let chunk = match upload.header.get("chunk_size") {
            None => return self.put(&upload.href, file, 0, file.size).map(|_| ()),
            Some(Value::String(size)) => size.parse().ok(),
            Some(size) => size.as_u64(),
        };
        let parts = upload.header.iter().filter_map(|(number, url)| {
            Some((number.parse::<u64>().ok()?, url.as_str()?.to_owned()))
        });
        let parts: BTreeMap<u64, String> = parts.collect();
        let chunk =
            chunk.filter(|chunk| *chunk > 0 && file.size.div_ceil(*chunk) == parts.len() as u64);
        let Some(chunk) = chunk else {
            let message = format!(
                "the server requested {} parts, which doesn't match the size of {}",
                parts.len(),
                file.name
            );
            return Err(RequestError::bad_response(&upload.href, message));
        };
        let mut done = Vec::with_capacity(parts.len());
        for (at, url) in parts.values().enumerate() {
            let from = at as u64 * chunk;
            let etag = self.put(url, file, from, chunk.min(file.size - from))?;
            done.push(json!({"partNumber": at + 1, "etag": etag}));
        }
        let whole = json!({"oid": file.sha256, "parts": done}).to_string();
        self.post::<Value>(&upload.href, LFS, whole.as_bytes())?;
        Ok(())
    }

    /// Uploads `size` bytes of a file, starting at `from`, and returns their ETag.
    fn put(
        &self,
        url: &str,
        file: &mut LocalFile,
        from: u64,
        size: u64,
    ) -> Result<String, RequestError> {
        let disk = RequestError::disk(url);
        // The URL is presigned, and the storage server must not see the token.
        let response = retried(MAX_RETRY_WAIT, || {
            let contents = &mut file.contents;
            contents.seek(SeekFrom::Start(from)).map_err(&disk)?;
            let mut part = contents.take(size);
            let request = self.agent.put(url).header("content-length", size);
            let response = request.send(SendBody::from_reader(&mut part));
            let response = response.map_err(|error| RequestError::new(url, error))?;
            check(url, &response)?;
            Ok(response)
        })?;
        let etag = text(response.headers(), "etag");
        Ok(etag.unwrap_or_default().to_owned())
    }

    fn commit_files(&self, lines: &[u8]) -> Result<(), RequestError> {
        let url = format!("{}/api/models/{}/commit/main", self.endpoint, self.repo);
        self.post::<Value>(&url, LINES, lines).map(|_| ())
    }

    /// Posts a body and parses the JSON response. The token is sent only to the Hub's own URLs. An
    /// empty response is parsed as `null`.
    fn post<T: DeserializeOwned>(
        &self,
        url: &str,
        kind: &str,
        body: &[u8],
    ) -> Result<T, RequestError> {
        retried(MAX_RETRY_WAIT, || {
            let mut request = self.agent.post(url).header("content-type", kind);
            if kind == LFS {
                request = request.header("accept", LFS);
            }
            if url.starts_with(&format!("{}/", self.endpoint)) {
                request = self.with_token(request);
            }
            let response = request.send(body);
            let response = response.map_err(|error| RequestError::new(url, error))?;
            let checked = check(url, &response);
            let text = body_text(url, response);
            checked
                .map_err(|error| with_body_as_detail(error, text.as_deref().unwrap_or_default()))?;
            let text = text?;
            let is_empty = text.trim().is_empty();
            let text = if is_empty { "null" } else { &text };
            serde_json::from_str(text).map_err(|error| RequestError::bad_response(url, error))
        })
    }
}

/// The Hub also answers 409 while it creates another repository of the same user. Only the message tells.
fn is_conflicting_operation(error: &RequestError) -> bool {
    let RequestError::Status {
        status: 409,
        detail,
        ..
    } = error
    else {
        return false;
    };
    detail.contains("another conflicting operation is in progress")
}

/// Takes the server's message from the body, if no header had it.
fn with_body_as_detail(mut error: RequestError, body: &str) -> RequestError {
    if let RequestError::Status { detail, .. } = &mut error
        && detail.is_empty()
        && let Ok(json) = serde_json::from_str::<Value>(body)
        && let Some(message) = json["error"].as_str()
    {
        *detail = format!(": {message}");
    }
    error
}

#[cfg(test)]
mod tests;
