//! Validation functions for individual string and list config keys. Each key's declaration selects
//! one with `#[check = name]`.

use tina_config_schema::{
    ConfigReader, FromNode, mistyped, toml,
    tree::{Node, Tree},
};
use tina_model_files::{LoraModule, ModelSource};

use crate::Repair;

/// The address on which the coordinator listens by default. CLI commands connect to this address
/// when the user doesn't specify a run.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:7461";

/// The maximum number of sequences that a worker decodes at a time.
pub const MAX_SLOTS: u32 = 4096;
/// The maximum number of stop tokens, and also of stop strings.
pub const MAX_STOPS: usize = 64;
/// The maximum length of a stop string, in bytes.
pub const MAX_STOP_BYTES: usize = 1024;
/// The maximum number of prompts in one step or evaluation.
pub const MAX_PROMPTS: u32 = 1 << 20;
/// The upper bound for a config's completion length limit, in tokens. The model's context length is
/// a tighter bound, but it isn't known when the config is validated.
pub(super) const MAX_TOKENS: u32 = 1 << 20;

/// An inclusive range of fractions between 0 and 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Shares(pub [f64; 2]);

impl FromNode for Shares {
    fn kind() -> String {
        "two shares between 0 and 1, [from, to]".to_owned()
    }
    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        let ends = match &node.tree {
            Tree::Array(_) => Vec::<f64>::read(node, path, reader)?,
            _ => Vec::new(),
        };
        match ends[..] {
            [from, to] if 0.0 <= from && from <= to && to <= 1.0 => Some(Self([from, to])),
            _ => mistyped(node, path, reader),
        }
    }
    fn to_toml(&self) -> Option<toml::Value> {
        self.0.to_vec().to_toml()
    }
}

fn error_unless(fine: bool, message: &str) -> Option<String> {
    (!fine).then(|| message.to_owned())
}

pub(super) fn folder_name(name: &str) -> Option<String> {
    let plain = |c: char| c.is_alphanumeric() || "-_.+=".contains(c);
    error_unless(
        !name.is_empty() && !name.starts_with('.') && name.chars().all(plain),
        "must be a folder name of letters, digits, '-', '_' and '.', and must not start with '.'",
    )
}

pub(super) fn store(root: &Option<String>) -> Option<String> {
    let clouds = ["s3://", "gs://", "az://"];
    let is_known = |root: &String| {
        let cloud = clouds.iter().find_map(|cloud| root.strip_prefix(cloud));
        cloud.map_or(root.starts_with('/'), |rest| {
            !rest.is_empty() && !rest.starts_with('/')
        })
    };
    error_unless(
        root.as_ref().is_none_or(is_known),
        "must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or a folder's absolute path",
    )
}

pub(super) fn repairs(repairs: &[Repair]) -> Option<String> {
    error_unless(
        !repairs.contains(&Repair::Backslashes) || !repairs.contains(&Repair::JsonEscapes),
        "\"backslashes\" and \"json_escapes\" read the same text in two ways; remove one of them",
    )
}

pub(super) fn model_source(source: &str) -> Option<String> {
    let read = source.parse::<ModelSource>();
    read.err().map(|error| error.to_string())
}

pub(super) fn teacher_source(source: &Option<String>) -> Option<String> {
    source.as_deref().and_then(model_source)
}

pub(super) fn server_url(url: &Option<String>) -> Option<String> {
    let is_url = |url: &String| url.starts_with("http://") || url.starts_with("https://");
    error_unless(
        url.as_ref().is_none_or(is_url),
        "must begin with http:// or https://, e.g. http://127.0.0.1:8000/v1",
    )
}

pub(super) fn modules(modules: &[LoraModule]) -> Option<String> {
    let mut seen = modules.iter().enumerate();
    match seen.find(|(at, module)| modules[..*at].contains(module)) {
        Some((_, twice)) => Some(format!("\"{twice}\" is listed twice")),
        None => error_unless(!modules.is_empty(), "must not be empty"),
    }
}

pub(super) fn stop_strings(stops: &[String]) -> Option<String> {
    if stops.iter().any(String::is_empty) {
        return Some("an empty stop string would end every completion at once".to_owned());
    }
    error_unless(
        stops.len() <= MAX_STOPS && stops.iter().all(|stop| stop.len() <= MAX_STOP_BYTES),
        &format!("must have at most {MAX_STOPS} strings of at most {MAX_STOP_BYTES} bytes each"),
    )
}

pub(super) fn stop_tokens(tokens: &[u32]) -> Option<String> {
    error_unless(
        tokens.len() <= MAX_STOPS,
        &format!("must have at most {MAX_STOPS} tokens"),
    )
}
