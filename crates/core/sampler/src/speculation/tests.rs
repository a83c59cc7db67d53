use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::*;

const PROMPT: [u32; 3] = [900, 901, 902];

fn learn(drafter: &mut Drafter, tokens: &[u32]) {
    let context = DraftContext::new(&PROMPT);
    drafter.learn(&[SampledTokens { context, tokens }]);
}

fn draft(drafter: &Drafter, context: &DraftContext, limit: usize, rows: usize) -> Vec<u32> {
    drafter
        .draft(&[DraftRequest { context, limit }], rows)
        .remove(0)
}

#[test]
fn a_repeated_completion_is_drafted_up_to_the_limits() {
    let mut drafter = Drafter::new(4, Roofline::fixed(Roofline::GPU_RIDGE));
    let context = DraftContext::new(&PROMPT);
    assert!(draft(&drafter, &context, 9, 1).is_empty());
    for _ in 0..5 {
        learn(&mut drafter, &[1, 2, 3, 4, 5, 6]);
    }
    assert_eq!(draft(&drafter, &context, 9, 1), [1, 2, 3, 4]);
    assert_eq!(draft(&drafter, &context, 2, 1), [1, 2]);
}

#[test]
fn in_the_scope_of_a_prompt_nothing_is_drafted_from_other_prompts() {
    let mut other = DraftContext::new(&[800]);
    other.push(1);
    for (scope, expected) in [(DraftScope::All, &[2, 3][..]), (DraftScope::Prompt, &[])] {
        let mut drafter = Drafter::new(2, Roofline::fixed(Roofline::GPU_RIDGE));
        drafter.scope = scope;
        for _ in 0..5 {
            learn(&mut drafter, &[1, 2, 3]);
        }
        assert_eq!(draft(&drafter, &other, 9, 1), expected);
        assert_eq!(draft(&drafter, &DraftContext::new(&PROMPT), 9, 1), [1, 2]);
    }
}

#[test]
fn a_completion_that_begins_to_quote_its_prompt_goes_on_quoting() {
    let mut drafter = Drafter::new(2, Roofline::fixed(Roofline::GPU_RIDGE));
    let prompt: Vec<u32> = (10..30).collect();
    drafter.learn_prompt(&prompt);
    let mut context = DraftContext::new(&prompt);
    for token in [14, 15, 16] {
        context.push(token);
    }
    assert_eq!(draft(&drafter, &context, 9, 1), [17, 18]);
}

#[test]
fn uncertain_tokens_are_drafted_only_while_rows_are_cheap() {
    let mut drafter = Drafter::new(4, Roofline::fixed(Roofline::CPU_RIDGE));
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..200 {
        let tokens: Vec<u32> = (0..30)
            .map(|_| u32::from(random.random_bool(0.2)))
            .collect();
        learn(&mut drafter, &tokens);
    }
    let context = DraftContext::new(&PROMPT);
    let acceptance = drafter.table.predict(&context).unwrap().acceptance;
    assert!((acceptance - 0.8).abs() < 0.08, "{acceptance}");
    let lengths = [1, 6, 64].map(|rows| draft(&drafter, &context, 9, rows).len());
    assert!(
        lengths[0] > lengths[1] && lengths[1] > 0 && lengths[2] == 0,
        "{lengths:?}"
    );
}

#[test]
fn random_tokens_are_not_drafted() {
    let mut drafter = Drafter::new(4, Roofline::fixed(Roofline::GPU_RIDGE));
    let mut random = ChaCha8Rng::seed_from_u64(2);
    for _ in 0..500 {
        let tokens: Vec<u32> = (0..30).map(|_| random.random_range(0..100)).collect();
        learn(&mut drafter, &tokens);
    }
    assert!(draft(&drafter, &DraftContext::new(&PROMPT), 9, 1).is_empty());
}
