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
pub const PLAIN_REPLY: &str = "Assistant:";

/// Whether a text marks the start of the model's turn.
pub fn mentions_reply(text: &str) -> bool {
    text.contains(PLAIN_REPLY) || REPLY_TOKENS.iter().any(|token| text.contains(token))
}

/// Returns the text with which a prompt has begun the model's reply, if the start of that turn is
/// marked in a known way.
pub(crate) fn prefill(prompt: &str) -> Option<&str> {
    let others = [
        PLAIN_REPLY,
        "\nAnswer:",
        "[/INST]",
        "<seed:bos>assistant",
        "<|CHATBOT_TOKEN|>",
    ];
    let markers = REPLY_TOKENS.into_iter().chain(others);
    let ends = markers.filter_map(|marker| Some(prompt.rfind(marker)? + marker.len()));
    Some(prompt[ends.max()?..].trim_start_matches(':'))
}
