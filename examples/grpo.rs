//! A complete reinforcement learning loop, which trains a small model to add in a minute or two on
//! a CPU.
//!
//!     cargo run --example grpo
//!
//! Each step samples a group of completions for each problem and rewards the correct ones. It then
//! raises the probability of completions whose reward is above their group's mean (GRPO). `tina up`
//! runs the same loop with workers on any number of machines.

use std::{error::Error, sync::Arc};

use tina_model::{
    Adapter, ChatMessage, Decoder, Device, LoadOptions, LoraConfig, LoraModule, TextModel,
};
use tina_proto::v1::{Completion, SamplingParams};
use tina_sampler::{Engine, EngineOptions, Event, PolicyAdapter, Request};
use tina_trainer::{AdamW, Loss, Trainer, TrainerOptions, TrainingSequence};

const MODEL: &str = "hf:HuggingFaceTB/SmolLM2-135M-Instruct";
const STEPS: u64 = 10;
const PROMPTS_PER_STEP: u64 = 8;
const COMPLETIONS_PER_PROMPT: u32 = 8;
const LEARNING_RATE: f64 = 3e-4;

fn main() -> Result<(), Box<dyn Error>> {
    // Load one frozen base model, which sampling and training share, and create a LoRA adapter.
    let model = tina_model::open(&MODEL.parse()?)?;
    let text = model.text;
    let load_options = LoadOptions::for_training(Device::Cpu);
    let decoder = Arc::new(Decoder::load(
        &text.config,
        model.weights.as_ref(),
        &load_options,
    )?);
    let lora = LoraConfig {
        rank: 16,
        alpha: 32.0,
        dropout: 0.0,
        rslora: false,
        target_modules: LoraModule::ALL.to_vec(),
    };
    let adapter = Adapter::init(&lora, decoder.config(), 42)?;
    let engine_options = EngineOptions {
        max_sequence_tokens: 256,
        slots: 64,
        ..EngineOptions::new(Arc::new(text.tokenizer.clone()))
    };
    let mut engine = Engine::new(decoder.clone(), engine_options)?;
    let mut trainer = Trainer::new(decoder, adapter, TrainerOptions::default())?;

    for step in 1..=STEPS {
        // Sync the weights to the inference engine, and sample a group of completions per problem.
        let policy = PolicyAdapter::from_weights(step, trainer.adapter().clone())?;
        engine.load_adapter(policy);
        let examples: Vec<Example> = (0..PROMPTS_PER_STEP)
            .map(|number| Example::new(&text, step * PROMPTS_PER_STEP + number))
            .collect::<Result<_, _>>()?;
        let groups = sample(&mut engine, &text, &examples)?;

        // Score the completions, and turn the rewards into group-relative advantages.
        let mut batch = Vec::new();
        let mut correct = 0.0;
        for (example, completions) in examples.iter().zip(&groups) {
            let rewards: Vec<f64> = completions
                .iter()
                .map(|completion| example.reward(&text, completion))
                .collect::<Result<_, _>>()?;
            correct += rewards.iter().sum::<f64>();
            for (completion, advantage) in completions.iter().zip(advantages(&rewards)) {
                // A completion with advantage 0 has no gradient, so it is skipped.
                if advantage == 0.0 {
                    continue;
                }
                batch.push(TrainingSequence {
                    advantage: advantage.into(),
                    logprobs: completion.logprobs.clone().into(),
                    ..TrainingSequence::new(example.prompt.clone(), completion.tokens.clone())
                });
            }
        }

        // Update the adapter with the policy gradient.
        if !batch.is_empty() {
            update(&mut trainer, batch)?;
        }
        let total = PROMPTS_PER_STEP * u64::from(COMPLETIONS_PER_PROMPT);
        println!(
            "step {step:2}  accuracy {:3.0} %",
            100.0 * correct / total as f64
        );
    }
    Ok(())
}

/// An addition problem, with its tokenized prompt and its reference answer.
struct Example {
    prompt: Arc<[u32]>,
    answer: u64,
}

impl Example {
    fn new(text: &TextModel, number: u64) -> Result<Self, Box<dyn Error>> {
        let a = 1 + number * 7 % 20;
        let b = 1 + number * 11 % 19;
        let question = ChatMessage::user(format!("What is {a} + {b}?"));
        let template = text.chat.as_ref().ok_or("the model has no chat template")?;
        let prompt = template.render(&[question], true)?;
        Ok(Self {
            prompt: text.tokenizer.encode(&prompt)?.into(),
            answer: a + b,
        })
    }

    /// Returns 1 if the last number in the completion is the correct answer, and 0 otherwise.
    fn reward(&self, text: &TextModel, completion: &Completion) -> Result<f64, Box<dyn Error>> {
        let output = text.tokenizer.decode(&completion.tokens, true)?;
        let mut numbers = output.split(|c: char| !c.is_ascii_digit());
        let last = numbers.rfind(|number| !number.is_empty());
        Ok(f64::from(last == Some(&*self.answer.to_string())))
    }
}

/// Samples a group of completions for each problem.
fn sample(
    engine: &mut Engine,
    text: &TextModel,
    examples: &[Example],
) -> Result<Vec<Vec<Completion>>, Box<dyn Error>> {
    for (id, example) in examples.iter().enumerate() {
        let request = Request {
            id: id as u64,
            prompt: example.prompt.to_vec(),
            params: SamplingParams {
                temperature: 1.0,
                top_p: 1.0,
                max_tokens: 16,
                stop_token_ids: text.stop_token_ids.clone(),
                ..SamplingParams::default()
            },
            ..Request::default()
        };
        let indices: Vec<u32> = (0..COMPLETIONS_PER_PROMPT).collect();
        engine.submit(&Arc::new(request), &indices);
    }
    let mut groups = vec![Vec::new(); examples.len()];
    while !engine.is_idle() {
        for event in engine.step() {
            match event {
                Event::Completed {
                    request,
                    completion,
                } => groups[request.id as usize].push(completion),
                Event::Failed { error, .. } => return Err(error.into()),
                Event::Tokens { .. } | Event::AdapterLoaded { .. } => {}
            }
        }
    }
    Ok(groups)
}

/// Updates the adapter once. The loss is a mean over all tokens.
fn update(trainer: &mut Trainer, mut batch: Vec<TrainingSequence>) -> Result<(), Box<dyn Error>> {
    let tokens: usize = batch.iter().map(|sequence| sequence.tokens.len()).sum();
    for sequence in &mut batch {
        sequence.weight = (1.0 / tokens as f64).into();
    }
    trainer.forward_backward(&batch, &Loss::PPO)?;
    trainer.step(&AdamW {
        lr: LEARNING_RATE,
        ..AdamW::default()
    })?;
    Ok(())
}

/// Returns each reward's distance from the group's mean, in standard deviations. If all rewards are
/// equal, all advantages are 0.
fn advantages(rewards: &[f64]) -> Vec<f64> {
    let count = rewards.len() as f64;
    let mean = rewards.iter().sum::<f64>() / count;
    let variance = rewards
        .iter()
        .map(|reward| (reward - mean).powi(2))
        .sum::<f64>()
        / count;
    let scale = variance.sqrt() + 1e-4;
    rewards
        .iter()
        .map(|reward| (reward - mean) / scale)
        .collect()
}
