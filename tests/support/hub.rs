//! A mock of the Hugging Face Hub on loopback. It serves each commit from a folder of that name.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    thread,
};

use serde_json::json;
use tina_base::digest::{hex, sha256};

/// Starts the server and returns its URL. The file `main` in `root` names the current commit, which all
/// repositories share.
pub(crate) fn start(root: PathBuf) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            respond(&root, &stream);
        }
    });
    url
}

fn respond(root: &Path, mut stream: &TcpStream) {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let Some(request) = head.first() else { return };
    let path = request.split(' ').nth(1).unwrap();
    let body = match path.split_once("/resolve/") {
        Some((_, file)) => fs::read(root.join(file)).ok(),
        None => {
            let commit = fs::read_to_string(root.join("main")).unwrap();
            Some(json!({"sha": commit}).to_string().into_bytes())
        }
    };
    let status = if body.is_some() { 200 } else { 404 };
    let commit = path
        .split_once("/resolve/")
        .and_then(|(_, file)| file.split('/').next());
    let error_code = match commit {
        Some(commit) if !root.join(commit).exists() => "X-Error-Code: RevisionNotFound\r\n",
        _ => "",
    };
    let body = body.unwrap_or_default();
    let (size, etag) = (body.len(), hex(&sha256(&body)));
    let head = format!(
        "HTTP/1.1 {status} -\r\n{error_code}ETag: {etag}\r\nContent-Length: {size}\r\nConnection: close\r\n\r\n"
    );
    let sent = if request.starts_with("HEAD") {
        &[][..]
    } else {
        &body
    };
    // A client that only wanted the headers may have gone.
    let _ = stream.write_all(&[head.as_bytes(), sent].concat());
}
