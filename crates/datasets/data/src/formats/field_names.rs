//! The usual names of a dataset's fields. Configs that leave `data.question_field` or
//! `data.answer_field` unset rely on these lists, so new names go to `tina-detect` instead.

/// Common names of the question field, in order of preference. Matching ignores case, spaces and
/// underscores.
pub(crate) const QUESTIONS: &str = "\
    question problem prompt messages conversations conversation instruction query input question_text task text \
    question_stem stem question.stem question.text";

/// Names of fields that hold an input document, used if there is no question field. Some of these
/// names are also used for addresses and numbers, so the field must contain several words.
pub(crate) const TEXTS: &str = "\
    message email mail review comment ticket receipt document sentence description body content hypothesis \
    sentence2 question2 ctx goal";

/// Common names of the dataset field with the reference answer. If a row has both such a field and
/// a conversation that ends with an assistant message, the field is used as the answer.
pub(crate) const ANSWERS: &str = "\
    answer gold gold_answer ground_truth reward_model.ground_truth expected_answer correct_answer final_answer \
    reference_answer answer_key answers answers.text answers_spans.spans answer.value solution completion \
    expected";

/// Field names that may hold the reference answer, but often mean something else. Such a field is
/// used only if the row has no conversation that ends with an assistant message.
pub(crate) const VAGUE_ANSWERS: &str = "\
    target targets label output response result category class department topic total sentiment rating stars \
    intent priority correct correct_option correct_choice right_answer answer_idx answer_index cop \
    final_decision";

/// Fallback names of the question field (and, below, of the answer field). They cover Gemini
/// conversations, OpenAI and Hugging Face preference data, Label Studio and others.
pub(crate) const MORE_QUESTIONS: &str = "\
    contents request.contents input.messages body.messages dialog dialogue turns chat input_text data.text \
    utterances";

pub(crate) const MORE_ANSWERS: &str = "\
    cats preferred_output chosen output_text accept annotations.0.result.0.value.choices";

/// Names of the field that holds an example's id.
pub(crate) const IDS: [&str; 3] = ["id", "ID", "Id"];

/// The name of the `input` field of Alpaca-style datasets. Its text is appended to the row's
/// `instruction`.
pub(crate) const INPUT: &str = "input";

/// Returns whether one of the space-separated lists, whose names are in lower case, has this name.
fn is_among(lists: &[&str], name: &str) -> bool {
    let name = normalize_name(name);
    let mut known = lists.iter().flat_map(|list| list.split(' '));
    known.any(|known| known.bytes().filter(|byte| *byte != b'_').eq(name.bytes()))
}

/// Returns whether this is a common name of a question field.
pub(crate) fn is_question(name: &str) -> bool {
    is_among(&[QUESTIONS], name)
}

/// Returns whether this is a common name of a question, answer or id field.
pub(crate) fn is_known(name: &str) -> bool {
    is_among(&[QUESTIONS, TEXTS, ANSWERS, VAGUE_ANSWERS, "id"], name)
}

/// Returns whether this is a common name of a field with an input document.
pub(crate) fn is_text(name: &str) -> bool {
    is_among(&[TEXTS, "text"], name)
}

/// Normalizes a field name by lowercasing it and removing everything except letters, digits and
/// dots.
pub(crate) fn normalize_name(name: &str) -> String {
    let letters = name.chars().filter(|c| c.is_alphanumeric() || *c == '.');
    letters.flat_map(char::to_lowercase).collect()
}

/// Returns whether this is an Alpaca-style `instruction` field, which may come with an `input`.
pub(crate) fn is_instruction(name: &str) -> bool {
    normalize_name(name) == "instruction"
}
