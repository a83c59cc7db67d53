//! Rules for a single key's text or list. A key names its rule where it is declared.

use tina_config_schema::{
    FromNode, Reader, mistyped, toml,
    tree::{Node, Tree},
};
use tina_model_files::{LoraModule, ModelSource};

/// Where a coordinator listens unless its config says otherwise; commands that name no run ask there.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:7461";

/// Sequences that a worker can decode at a time.
pub const MAX_SLOTS: u32 = 4096;
/// Stop tokens, and stop strings.
pub const MAX_STOPS: usize = 64;
/// Bytes of a stop string.
pub const MAX_STOP_BYTES: usize = 1024;
/// Prompts of one round.
pub(super) const MAX_PROMPTS: u32 = 1 << 20;
/// Tokens of a completion; the model's positions are fewer, but not known here.
pub(super) const MAX_TOKENS: u32 = 1 << 20;

/// From a share to one that is no smaller, both included.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Shares(pub [f64; 2]);

impl FromNode for Shares {
    fn kind() -> String {
        "two shares between 0 and 1, [from, to]".to_owned()
    }
    fn read(node: &Node, path: &str, reader: &mut Reader) -> Option<Self> {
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

fn demand(fine: bool, message: &str) -> Option<String> {
    (!fine).then(|| message.to_owned())
}

pub(super) fn folder_name(name: &str) -> Option<String> {
    let plain = |c: char| c.is_alphanumeric() || "-_.+=".contains(c);
    demand(
        !name.is_empty() && !name.starts_with('.') && name.chars().all(plain),
        "must be a folder's name: letters, digits, '-', '_', '.', not '.' first",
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
    demand(
        root.as_ref().is_none_or(is_known),
        "must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or a folder's absolute path",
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
    demand(
        url.as_ref().is_none_or(is_url),
        "must begin with http:// or https://, e.g. http://127.0.0.1:8000/v1",
    )
}

pub(super) fn modules(modules: &[LoraModule]) -> Option<String> {
    let mut seen = modules.iter().enumerate();
    match seen.find(|(at, module)| modules[..*at].contains(module)) {
        Some((_, twice)) => Some(format!("\"{twice}\" stands there twice")),
        None => demand(!modules.is_empty(), "must not be empty"),
    }
}

pub(super) fn stop_strings(stops: &[String]) -> Option<String> {
    if stops.iter().any(String::is_empty) {
        return Some("an empty stop string stops everything".to_owned());
    }
    demand(
        stops.len() <= MAX_STOPS && stops.iter().all(|stop| stop.len() <= MAX_STOP_BYTES),
        &format!("must be {MAX_STOPS} strings at most, of {MAX_STOP_BYTES} bytes at most"),
    )
}

pub(super) fn stop_tokens(tokens: &[u32]) -> Option<String> {
    demand(
        tokens.len() <= MAX_STOPS,
        &format!("must be {MAX_STOPS} at most"),
    )
}

pub(super) fn device(device: &str) -> Option<String> {
    let number = device.strip_prefix("cuda:");
    demand(
        device == "cpu" || number.is_some_and(|number| number.parse::<u16>().is_ok()),
        "must be \"cpu\" or \"cuda:N\"",
    )
}

pub(super) fn devices(devices: &Option<Vec<String>>) -> Option<String> {
    devices.iter().flatten().find_map(|name| device(name))
}
