//! Tests constrained decoding.

use tina_model::{TextModel, Tokenizer};

use super::*;

/// Gives the tiny test model a tokenizer whose tokens are the letters "a" to "z", then "A" to "N".
pub(super) fn letters(decoder: &Decoder) -> TextModel {
    let letters = ('a'..='z').chain('A'..='N').enumerate();
    let vocab = letters.map(|(id, letter)| format!("\"{letter}\": {id}"));
    let tokenizer = format!(
        r#"{{"version": "1.0", "model": {{"type": "BPE", "vocab": {{{}}}, "merges": []}}, "decoder":
        {{"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false}}}}"#,
        vocab.collect::<Vec<_>>().join(", ")
    );
    TextModel {
        config: decoder.config().clone(),
        tokenizer: Tokenizer::from_json(tokenizer.as_bytes()).unwrap(),
        chat: None,
        dialect: tina_model::TemplateDialect::Transformers,
        special_tokens: Vec::new(),
        stop_token_ids: vec![5],
        end_token: None,
    }
}

#[test]
pub(super) fn a_completion_is_one_of_the_choices_and_their_probabilities_add_up_to_1() {
    let decoder = decoder();
    let text = letters(&decoder);
    let options = EngineOptions {
        grammars: Some(Arc::new(GrammarCompiler::new(&text))),
        ..options(8)
    };
    let mut fixture = EngineFixture::with(&decoder, options);
    let grammar = Grammar::choices(&["b", "cd"]).unwrap();
    let params = SamplingParams {
        form: Grammar::to_wire(Some(grammar)),
        ..params(20)
    };
    fixture.sample(1, &(0..24).collect::<Vec<_>>(), params);
    let mut found = BTreeMap::new();
    for (tokens, logprobs) in fixture.completions().into_values() {
        let probabilities: Vec<f32> = logprobs.iter().map(|p| f32::from_bits(*p).exp()).collect();
        found.insert(
            text.tokenizer.decode(&tokens, false).unwrap(),
            probabilities,
        );
    }
    let texts: Vec<&String> = found.keys().collect();
    assert_eq!(texts, ["b", "cd"]);
    assert!(
        (found["b"][0] + found["cd"][0] - 1.0).abs() < 1e-4,
        "{found:?}"
    );
    assert!((found["cd"][1] - 1.0).abs() < 1e-4, "{found:?}");
}

#[test]
fn without_a_compiler_a_grammar_is_refused() {
    let mut fixture = EngineFixture::new(&decoder(), 2);
    let params = SamplingParams {
        form: "\"a\"".to_owned(),
        ..params(5)
    };
    fixture.sample(1, &[0], params);
    fixture.finish();
    assert!(
        matches!(&fixture.events[..], [Event::Failed { error, .. }] if error.to_string().contains("constrained decoding"))
    );
}
