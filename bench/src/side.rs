//! `tina-bench side`: runs one measurement of Tina in its own process.

use std::{path::PathBuf, sync::Arc};

use clap::Subcommand;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tina_config::RunConfig;
use tina_grammar::GrammarCompiler;
use tina_model::{
    Decoder, Device, DeviceName, LoadOptions, LoraConfig, ModelSource, Tokenizer, kernels,
};
use tina_prepare::load_config;
use tina_proto::v1::SamplingParams;
use tina_sampler::Request;

use crate::{
    Result, attention,
    decode::{self, Sampling},
    peak::{self, TokenWork},
    text::{self, Prompts},
    train::{self, Training},
    turns::{self, Conversations},
};

const PROBE_TOKENS: usize = 8;

/// The workload to measure.
#[derive(Debug, Subcommand)]
pub(crate) enum Side {
    /// Measure one layer's attention, forward and backward, with the heads of the paper's model
    Attention {
        /// Tokens in the sequence
        #[arg(long)]
        tokens: usize,
    },
    /// Measure prefill and decoding with the rollout worker's inference engine
    Decode {
        #[command(flatten)]
        sampling: Sampling,
        /// Device to compute on
        #[arg(long, default_value = "cpu")]
        device: DeviceName,
        #[command(flatten)]
        model: ModelArgs,
    },
    /// Measure the processor's peak multiply-adds per second in each arithmetic
    Peak,
    /// Measure decoding of real prompts, with and without speculative decoding
    Text {
        #[command(flatten)]
        prompts: Prompts,
        #[command(flatten)]
        model: ModelArgs,
    },
    /// Measure multi-turn conversations, with and without prefix caching across turns
    Turns {
        #[command(flatten)]
        conversations: Conversations,
        #[command(flatten)]
        model: ModelArgs,
    },
    /// Measure a training step with the learner's trainer
    Train {
        #[command(flatten)]
        training: Training,
        #[command(flatten)]
        model: ModelArgs,
    },
}

/// Selects the model and its settings through a run config.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ModelArgs {
    /// Path of the run config
    #[arg(long, default_value = "deploy/quickstart.toml")]
    pub(crate) config: PathBuf,
    /// Override a config key: section.key=value
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub(crate) sets: Vec<String>,
}

/// A model loaded in the same way as in a training run.
pub(crate) struct BenchModel {
    pub(crate) decoder: Arc<Decoder>,
    pub(crate) tokenizer: Tokenizer,
    pub(crate) stop_token_ids: Vec<u32>,
    pub(crate) grammars: Arc<GrammarCompiler>,
    pub(crate) config: RunConfig,
}

pub(crate) fn run(side: &Side) -> Result<()> {
    kernels::check_simd_level()?;
    if let Some(fallback) = kernels::matmul::amx_fallback() {
        eprintln!("warning: {fallback}");
    }
    let on_cpu = LoadOptions::for_sampling(Device::Cpu);
    let report = match side {
        Side::Attention { tokens } => Ok(attention::measure(*tokens)),
        Side::Decode {
            sampling,
            device,
            model,
        } => {
            let options = LoadOptions::for_sampling(Device::open(*device)?);
            decode::measure(&BenchModel::load(model, options)?, sampling)
        }
        Side::Peak => Ok(peak::measure().into_iter().collect()),
        Side::Text { prompts, model } => text::measure(&BenchModel::load(model, on_cpu)?, prompts),
        Side::Turns {
            conversations,
            model,
        } => turns::measure(&BenchModel::load(model, on_cpu)?, conversations),
        Side::Train { training, model } => train::measure(
            &BenchModel::load(model, LoadOptions::for_training(Device::Cpu))?,
            training,
        ),
    };
    println!("{}", report?);
    Ok(())
}

impl BenchModel {
    /// The config's data type replaces that of `options`.
    fn load(args: &ModelArgs, options: LoadOptions) -> Result<Self> {
        let config = load_config(&args.config, &args.sets)?;
        let mut model = tina_model::open(&config.model.source.parse::<ModelSource>()?)?;
        let context = config.model.longer_context();
        model.text.config.extend_context(context)?;
        let options = LoadOptions {
            dtype: config.model.dtype,
            ..options
        };
        let decoder = Decoder::load_verified(&model, &options)?;
        Ok(Self {
            decoder: Arc::new(decoder),
            grammars: Arc::new(GrammarCompiler::new(&model.text)),
            stop_token_ids: model.text.stop_token_ids,
            tokenizer: model.text.tokenizer,
            config,
        })
    }

    pub(crate) fn token_work(&self) -> TokenWork {
        TokenWork::new(&self.decoder, &LoraConfig::from(&self.config.lora))
    }

    pub(crate) fn probe(&self) -> Vec<u32> {
        self.random_tokens(0, PROBE_TOKENS)
    }

    /// Builds a request without stop tokens, so it generates `max_tokens` tokens unless the run's
    /// grammar ends it earlier.
    pub(crate) fn request(&self, id: u64, prompt: Vec<u32>, max_tokens: u32) -> Arc<Request> {
        let params = SamplingParams {
            temperature: 1.0,
            top_p: 1.0,
            max_tokens,
            form: self.config.grammar(),
            ..SamplingParams::default()
        };
        Arc::new(Request {
            id,
            prompt,
            params,
            ..Request::default()
        })
    }

    pub(crate) fn random_tokens(&self, seed: u64, count: usize) -> Vec<u32> {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let vocabulary = self.decoder.config().vocab_size as u32;
        let token = |_| random.random_range(0..vocabulary);
        (0..count).map(token).collect()
    }
}
