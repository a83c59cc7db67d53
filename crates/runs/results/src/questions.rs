//! Recovers the dataset's input text from rendered prompts by removing the surrounding template.

/// Strips the prefix and suffix that all prompts share (chat template, system prompt and
/// instruction). The cuts are made at line breaks or at the angle brackets of special tokens, so
/// `<user>What is 2+2?<end>` becomes `What is 2+2?`.
pub fn questions(texts: &[&str]) -> Vec<String> {
    let [one, _, ..] = texts else {
        return texts.iter().map(|text| text.trim().to_owned()).collect();
    };
    let (mut head, mut tail) = (usize::MAX, usize::MAX);
    for text in texts {
        let same = one.bytes().zip(text.bytes());
        head = head.min(same.take_while(|(a, b)| a == b).count());
        let same = one.bytes().rev().zip(text.bytes().rev());
        tail = tail.min(same.take_while(|(a, b)| a == b).count());
    }
    let question = |text: &&str| {
        // The shared prefix or suffix may include words of the questions themselves, such as "What
        // is". Keep those words by extending the range to the nearest delimiter on each side.
        let head = &text[..floor(text, head)];
        let begin = head.rfind(['\n', '>']).map_or(0, |at| at + 1);
        let from = floor(text, text.len() - tail.min(text.len() - begin));
        let end = text[from..]
            .find(['\n', '<'])
            .map_or(text.len(), |at| from + at);
        text.get(begin..end).unwrap_or(text).trim().to_owned()
    };
    texts.iter().map(question).collect()
}

/// The last character boundary of `text` at or before `at`.
fn floor(text: &str, at: usize) -> usize {
    let mut places = (0..=at.min(text.len())).rev();
    places.find(|&at| text.is_char_boundary(at)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_is_its_prompt_without_the_shared_template_text() {
        let one = questions(&[
            "<|im_start|>user\nWhat is 17 + 5?<|im_end|>\n<|im_start|>assistant\n",
            "<|im_start|>user\nWhat is 12 + 3?<|im_end|>\n<|im_start|>assistant\n",
        ]);
        assert_eq!(one, ["What is 17 + 5?", "What is 12 + 3?"]);
        let two = [
            "<｜User｜>Où é?<｜Assistant｜>",
            "<｜User｜>Où è?<｜Assistant｜>",
        ];
        assert_eq!(questions(&two)[1], "Où è?");
        // The edge cases are a single prompt, duplicate prompts, and prompts without a chat
        // template.
        assert_eq!(questions(&[" x "]), ["x"]);
        assert_eq!(questions(&["same", "same"])[1], "same");
        assert_eq!(questions(&["1 + 1 =", "1 + 2 ="])[1], "1 + 2 =");
    }
}
