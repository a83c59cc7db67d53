//! The tokens with which the model families end a turn or a text.

/// A chat model ends its turns with one of these. Its base model has the token, but may not stop at it.
pub const TURN_ENDS: [&str; 4] = ["<|im_end|>", "<|eot_id|>", "<end_of_turn>", "<|end|>"];

/// The tokens that separate the documents of pretraining. A base model that was saved with a chat model's
/// settings doesn't list its own.
pub const TEXT_ENDS: [&str; 5] = [
    "<|endoftext|>",
    "<|end_of_text|>",
    "<｜end▁of▁sentence｜>",
    "</s>",
    "<eos>",
];

/// Tokens that stop generation even if the GGUF metadata doesn't list them as stop tokens. They are
/// the entries of llama.cpp's list (`llama-vocab.cpp`, `special_eog_ids`) that Tina's supported
/// architectures use.
pub(crate) const GGUF_ENDS: [&str; 8] = [
    "<|im_end|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|end|>",
    "<|endoftext|>",
    "<|end_of_text|>",
    "<｜end▁of▁sentence｜>",
    "</s>",
];
