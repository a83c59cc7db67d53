//! Tests a whole training step on completions that an engine sampled with constrained decoding.

use std::sync::Arc;

use tina_grammar::{Grammar, GrammarCompiler};
use tina_model::{Distribution, TextModel, Tokenizer};
use tina_proto::v1::{Completion, SamplingParams};
use tina_sampler::{Engine, EngineOptions, Event, PolicyAdapter, Request};
use tina_trainer::{ConstrainedSpan, Progress};

use super::*;
use crate::{
    batch::{Group, ScoredSample, Staleness},
    testing::{decoder, settings, trainer},
};

const PROMPT: [u32; 3] = [7, 8, 9];
const CHOICES: [&str; 3] = ["ab", "abcd", "ba"];

/// Gives the model of [`decoder`] a tokenizer of single letters. Token 0 is the stop token.
fn letters() -> TextModel {
    let letters = ('A'..='Z').chain('a'..='v').map(String::from).zip(0..);
    let vocab: serde_json::Map<_, _> = letters.map(|(letter, id)| (letter, id.into())).collect();
    let tokenizer = serde_json::json!({
        "version": "1.0", "decoder": {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false},
        "model": {"type": "BPE", "vocab": vocab, "merges": []},
    });
    TextModel {
        config: decoder().config().clone(),
        tokenizer: Tokenizer::from_json(tokenizer.to_string().as_bytes()).unwrap(),
        chat: None,
        dialect: tina_model::TemplateDialect::Transformers,
        special_tokens: Vec::new(),
        stop_token_ids: vec![0],
        end_token: None,
    }
}

fn sample(
    params: SamplingParams,
    grammars: &Arc<GrammarCompiler>,
    policy: PolicyAdapter,
) -> Vec<Completion> {
    let options = EngineOptions {
        grammars: Some(grammars.clone()),
        max_sequence_tokens: 64,
        ..EngineOptions::new(Arc::new(letters().tokenizer))
    };
    let mut engine = Engine::new(decoder(), options).unwrap();
    engine.load_adapter(policy);
    let request = Request {
        prompt: PROMPT.to_vec(),
        params,
        ..Request::default()
    };
    engine.submit(&Arc::new(request), &(0..12).collect::<Vec<_>>());
    let mut completions = Vec::new();
    while completions.len() < 12 {
        for event in engine.step() {
            match event {
                Event::Completed { completion, .. } => completions.push(completion),
                Event::Failed { error, .. } => panic!("{error}"),
                _ => {}
            }
        }
    }
    completions
}

#[test]
fn the_learner_finds_the_sampled_log_probs_and_counts_tokens_with_a_choice() {
    let text = letters();
    let grammars = Arc::new(GrammarCompiler::new(&text));
    let grammar = Grammar::choices(&CHOICES).unwrap();
    let mut run = trainer(settings());
    run.trainer.options.grammars = Some(grammars.clone());
    let distribution = Distribution {
        temperature: 0.9,
        top_p: 0.95,
        ..Distribution::FULL
    };
    let params = SamplingParams {
        temperature: distribution.temperature,
        top_p: distribution.top_p,
        max_tokens: 20,
        stop_token_ids: text.stop_token_ids.clone(),
        form: Grammar::to_wire(Some(grammar.clone())),
        ..SamplingParams::default()
    };
    let policy = PolicyAdapter::from_weights(0, run.trainer.adapter().clone()).unwrap();
    let completions = sample(params, &grammars, policy);

    let mut choices = 0;
    let (mut texts, mut samples) = (Vec::new(), Vec::new());
    for (index, completion) in completions.into_iter().enumerate() {
        let answer = text.tokenizer.decode(&completion.tokens, false).unwrap();
        // The grammar leaves a choice at the first letter, and after "ab" between stopping and
        // continuing.
        choices += 1 + u64::from(answer.starts_with("ab"));
        samples.push(ScoredSample {
            index: index as u32,
            sequences: vec![TrainingSequence {
                logprobs: completion.logprobs.into(),
                distribution,
                grammars: Arc::new([ConstrainedSpan {
                    tokens: 0..completion.tokens.len(),
                    grammar: grammar.clone(),
                }]),
                ..TrainingSequence::new(PROMPT, completion.tokens)
            }],
            reward: Some(f64::from(u8::from(answer.starts_with("ba")))),
            truncated: false,
            staleness: Staleness::default(),
        });
        texts.push(answer);
    }
    for text in &texts {
        assert!(CHOICES.contains(&text.trim_end_matches('A')), "{texts:?}");
    }
    let batch = Batch {
        version: run.version.clone(),
        groups: vec![Group {
            id: 1,
            samples,
            entropy_coef: 0.0,
        }],
        held_out: Vec::new(),
        imitated: Vec::new(),
    };
    let result = run.step(&batch, &Progress::default()).unwrap();
    let metrics = result.metrics.unwrap();
    assert_eq!(metrics.tokens_trained(), choices, "{texts:?}");
    assert_eq!(metrics.logprob_diff_max(), 0.0);
    assert!(metrics.grad_norm() > 0.0);
}
