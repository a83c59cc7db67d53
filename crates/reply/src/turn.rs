//! Recognizes the markers with which a prompt begins the model's turn.

/// The texts with which chat templates begin the model's turn.
pub const REPLY_TOKENS: [&str; 5] = [
    "<|im_start|>assistant",
    "<|start_header_id|>assistant",
    "<start_of_turn>model",
    "<|assistant|>",
    "<｜Assistant｜>",
];
/// The same in the plain prompts of base models, such as those of DeepSeek-R1-Zero.
const PLAIN_REPLY: &str = "Assistant:";

/// Whether a text marks the start of the model's turn.
pub fn mentions_reply(text: &str) -> bool {
    text.contains(PLAIN_REPLY) || REPLY_TOKENS.iter().any(|token| text.contains(token))
}
