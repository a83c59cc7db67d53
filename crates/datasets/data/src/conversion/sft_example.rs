//! The target tokens of an example in supervised fine-tuning (SFT).

/// The SFT target for one prompt.
#[derive(Clone, Debug)]
pub struct SftExample {
    /// The target tokens, including the end-of-turn token.
    pub tokens: Vec<u32>,
    /// False if rejection sampling found no correct completion for the prompt. Such an example
    /// doesn't contribute to the loss.
    pub is_correct: bool,
    /// Tokens between the targets that are masked out of the loss, such as a user's later messages.
    /// Each run of them comes with the index in `tokens` of the target that follows it.
    pub masked: Vec<(usize, Vec<u32>)>,
    /// The number of tokens at the end of the prompt that `tokens` and `masked` repeat, because
    /// earlier assistant messages are targets too.
    pub overlap: usize,
    /// Earlier replies that need sequences of their own, because the prompt lacks their reasoning or their
    /// end token.
    pub separate: Vec<SftSequence>,
}

#[derive(Clone, Debug)]
pub struct SftSequence {
    pub prompt: Vec<u32>,
    pub target: Vec<u32>,
}

impl SftExample {
    /// Creates an example that is trained on in full.
    pub fn new(tokens: Vec<u32>) -> Self {
        Self {
            tokens,
            is_correct: true,
            masked: Vec::new(),
            overlap: 0,
            separate: Vec::new(),
        }
    }

    /// Returns the number of tokens that follow the prompt.
    pub(crate) fn length(&self) -> usize {
        let masked = self.masked.iter().map(|(_, tokens)| tokens.len());
        self.tokens.len() + masked.sum::<usize>()
    }
}
