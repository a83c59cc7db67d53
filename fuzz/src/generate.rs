//! Generates valid messages from the protobuf descriptors. Every field is set, so new fields are
//! fuzzed automatically.

use std::sync::LazyLock;

use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};
use tina_proto::{FILE_DESCRIPTOR_SET, v1::PolicyVersion};

/// The contents of a dummy adapter.
pub(crate) const DATA: [u8; 16] = [0, 0, 128, 63, 0, 0, 0, 0, 0, 0, 0, 192, 0, 0, 0, 63];

/// The maximum sequence length of the run that [`SPEC`] describes.
pub(crate) const MAX_TOKENS: usize = 32;

const SPEC: &str = r#"
    run = { name = "run" }
    model = { source = "hf:a/b" }
    lora = { rank = 2, target_modules = ["q_proj", "v_proj"] }
    sampling = { max_tokens = 8 }
    algorithm = { clip_low = 0.2, advantage = "group" }
    learner = { lr = 1e-4, schedule_steps = 10, warmup_steps = 1 }
"#;

/// The values of numeric fields, keyed by a suffix of the field's path. All other numbers are 1.
const NUMBERS: &[(&str, f64)] = &[
    // Group id 1 belongs to step 0, which is the step of the policy version that the simulated
    // learner connects with.
    ("last_result.apart.group_id", 1.0),
    ("adapter_bytes", DATA.len() as f64),
    // In messages, the step is stored in the high bits of a group id, so `(1<<25)+1` is group 1 of
    // step 1.
    ("group_id", ((1 << 25) + 1) as f64),
    // A batch needs a group to train on.
    ("group.held_out", 0.0),
    ("group.imitated", 0.0),
    ("known.step", 0.0),
    ("logprobs", -0.5),
    ("max_sequence_tokens", MAX_TOKENS as f64),
    ("max_tokens", 8.0),
    ("min_p", 0.01),
    ("offset", 0.0),
    // An episode's `sampled_tokens` must equal the token count of the completion that the episode
    // is attached to.
    ("sampled_tokens", 2.0),
    ("slots", 4.0),
    ("start", 0.0),
    ("step_result.version.step", 1.0),
    ("total", DATA.len() as f64),
    ("version.step", 0.0),
];

/// The values of string fields. All other strings are a single letter.
const TEXTS: &[(&str, &str)] = &[
    ("config", SPEC),
    ("error", ""),
    ("other_metrics.name", "learner.entropy"),
];

static DESCRIPTORS: LazyLock<Vec<DescriptorProto>> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("valid protobuf descriptors");
    let messages = files.file.into_iter().flat_map(|file| file.message_type);
    messages.collect()
});

fn fields(message: &str) -> &'static [FieldDescriptorProto] {
    let name = message.rsplit('.').next();
    let mut all = DESCRIPTORS.iter();
    let found = all.find(|descriptor| descriptor.name.as_deref() == name);
    &found.expect("a known protobuf message").field
}

/// Encodes a stream of length-delimited messages of the given type, one for each listed `oneof`
/// field.
pub(crate) fn stream(message: &str, kinds: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for kind in kinds {
        let mut all = fields(message).iter();
        let field = all.find(|field| field.name() == *kind);
        let one = encoded(field.expect("a field of the message"), "");
        encode_varint(one.len() as u64, &mut bytes);
        bytes.extend(one);
    }
    bytes
}

/// Builds a valid message of the named type.
pub(crate) fn message<M: Message + Default>(name: &str) -> M {
    let fields = fields(name).iter();
    let bytes: Vec<u8> = fields.flat_map(|field| encoded(field, "")).collect();
    M::decode(&*bytes).expect("a valid message")
}

/// Returns the value of the first entry whose key is a suffix of `path`.
fn known<T: Copy>(table: &[(&str, T)], path: &str) -> Option<T> {
    let mut table = table.iter();
    let found = table.find(|(end, _)| {
        path.strip_suffix(end)
            .is_some_and(|s| s.ends_with(['.', '_']))
    });
    found.map(|(_, value)| *value)
}

/// Encodes a field with a valid value. `path` is the path of the enclosing message.
fn encoded(field: &FieldDescriptorProto, path: &str) -> Vec<u8> {
    let path = format!("{path}.{}", field.name());
    let number = known(NUMBERS, &path).unwrap_or(1.0);
    let (mut wire, mut value) = match field.r#type() {
        Type::Message => {
            let fields = fields(field.type_name()).iter();
            let value = fields.flat_map(|field| encoded(field, &path)).collect();
            (WireType::LengthDelimited, value)
        }
        Type::String => {
            let text = known(TEXTS, &path).unwrap_or("x");
            (WireType::LengthDelimited, text.as_bytes().to_vec())
        }
        Type::Bytes => {
            let value = match field.name() {
                "data" | "thousandths" => DATA.to_vec(),
                "gpu_link" => Vec::new(),
                // The remaining byte fields are keys or digests of the adapter data.
                _ => PolicyVersion::from_bytes(0, &DATA).digest,
            };
            (WireType::LengthDelimited, value)
        }
        Type::Float => (WireType::ThirtyTwoBit, (number as f32).to_le_bytes().into()),
        Type::Double => (WireType::SixtyFourBit, number.to_le_bytes().into()),
        _ => {
            let mut value = Vec::new();
            encode_varint(number as u64, &mut value);
            (WireType::Varint, value)
        }
    };
    if field.label() == Label::Repeated && wire != WireType::LengthDelimited {
        // A repeated numeric field gets two elements: the field's value and 0. `is_target` gets its
        // value twice instead, because the message has two log-probs and each needs a target token.
        match field.name() {
            "is_target" => value.extend(value.clone()),
            _ => value.extend(vec![0; value.len()]),
        }
        wire = WireType::LengthDelimited;
    }
    let mut bytes = Vec::new();
    encode_key(field.number() as u32, wire, &mut bytes);
    if wire == WireType::LengthDelimited {
        encode_varint(value.len() as u64, &mut bytes);
    }
    bytes.extend(value);
    bytes
}
