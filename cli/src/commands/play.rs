//! `tina play`: rolls out a few episodes in an environment, without training.

use std::{io::IsTerminal as _, path::PathBuf, sync::Arc};

use futures::{StreamExt as _, stream};
use tina_base::{digest::sha256, threads};
use tina_chat::KeptMarkers;
use tina_config::{AdapterName, RunConfig};
use tina_data::{Prompt, PromptRenderer};
use tina_environment::{Environment, EpisodeSpec, FinishedEpisode, ModelCall};
use tina_model::{Decoder, TextModel, Tokenizer};
use tina_prepare::{fill_unset, load_config};
use tina_results::Completion;
use tina_reward::RewardScore;
use tina_run::{
    folder::CONFIG_FILE,
    open::{Overrides, Run},
};
use tina_serve::{
    ChatFormat, ServedModel,
    engines::{EngineHandle, Engines},
};
use tokio::sync::mpsc;

use crate::{Failure, arguments, cpu_threads, policy};

/// Roll out episodes in an environment without training, and print their transcripts
#[derive(Clone, Debug, clap::Args)]
#[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are help text")]
pub(crate) struct Args {
    /// Config file with an [environment]; or a run, e.g. runs/NAME for its best adapter, NAME@latest or NAME@15
    #[arg(value_name = "CONFIG|RUN")]
    target: PathBuf,
    /// Adapter of the run, as in RUN@NAME [default: best]
    #[arg(long, value_name = "NAME")]
    adapter: Option<AdapterName>,
    /// New location of the run's base model, if it was moved after training
    #[arg(long, value_name = "SOURCE")]
    model: Option<String>,
    /// Number of episodes, each on a different task
    #[arg(long, default_value_t = 5)]
    episodes: usize,
    /// Override a config key: section.key=value
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    #[command(flatten)]
    compute: policy::Compute,
}

#[derive(Debug, thiserror::Error)]
#[error("{} has no [environment]; see docs/environments.md", .0.display())]
struct NoEnvironment(PathBuf);

struct LoadedEnvironment {
    config: RunConfig,
    text: TextModel,
    decoder: Decoder,
    /// The adapter's folder, or `None` for the base model.
    adapter: Option<PathBuf>,
    tasks: Vec<Arc<Prompt>>,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let load_args = args.clone();
    let loaded = threads::run_blocking(move || load(&load_args)).await??;
    let format = || ChatFormat::for_run(&loaded.config, loaded.text.clone());
    let served = ServedModel::new(format(), loaded.decoder);
    let engine = Engines::new(Arc::new(served), false)
        .get(loaded.adapter)
        .await?;

    let (calls, mut requests) = mpsc::unbounded_channel();
    threads::spawn(async move {
        while let Some(call) = requests.recv().await {
            threads::spawn(answer(engine.clone(), call));
        }
    });

    let section = &loaded.config.environment;
    let longest = section.max_tokens as usize;
    let files = tina_scoring::programs::ProgramFiles::unguarded(&loaded.config);
    let environment = Environment::start(section, files, longest, format(), None, calls).await?;
    let params = format().sampling;

    let episodes = loaded.tasks.iter().enumerate().map(|(number, task)| {
        let key = sha256(&number.to_le_bytes());
        let row = task.row.as_deref().unwrap_or_default();
        let spec = EpisodeSpec {
            task: serde_json::from_str(row).unwrap_or_default(),
            seed: u64::from(key[0]),
            key,
            params: params.clone(),
            ..EpisodeSpec::default()
        };
        environment.play(spec)
    });

    let mut played = stream::iter(episodes).buffered(section.processes as usize);
    let mut tasks = loaded.tasks.iter().zip(1..);
    while let (Some(episode), Some((task, number))) = (played.next().await, tasks.next()) {
        let row = task.row.as_deref().unwrap_or_default();
        println!("== episode {number}: {row}");
        print_episode(&episode?, &loaded.text.tokenizer)?;
    }
    Ok(())
}

/// Loads the config, its tasks and its model. This function blocks.
fn load(args: &Args) -> Result<LoadedEnvironment, Failure> {
    let reference = arguments::reference(&args.target, args.adapter)?;
    let folder = reference.path;
    let overrides = Overrides {
        model: args.model.as_deref(),
        sets: &args.sets,
    };
    let run = Run::exists(&folder).then(|| Run::open(&folder, overrides));
    let mut run = run.transpose()?;
    let (mut config, config_file) = match &run {
        Some(run) => (run.config().clone(), folder.join(CONFIG_FILE)),
        None if args.model.is_some() => return Err(arguments::MODEL_NEEDS_RUN.into()),
        None => (load_config(&args.target, &args.sets)?, args.target.clone()),
    };
    if !config.has_environment() {
        return Err(NoEnvironment(args.target.clone()).into());
    }
    cpu_threads::follow(&config);
    config.check_programs_and_keys(&config_file)?;
    let mut adapter = None;
    if let Some(run) = &mut run {
        adapter = arguments::use_adapter(run, reference.adapter.unwrap_or(AdapterName::DEFAULT))?;
        config.model = run.config().model.clone();
    }

    // Start no more environment processes than there are episodes, because the extra ones would be
    // idle.
    let episodes = u32::try_from(args.episodes).unwrap_or(u32::MAX);
    config.environment.processes = config.environment.processes.min(episodes.max(1));

    let compute = args.compute.as_in_run(&config);
    let open = || match &run {
        Some(run) => Ok(run.open_model(&super::data::print_note)?.model),
        None => {
            let mut model = policy::plain_model(&config.model.source)?;
            let context = config.model.longer_context();
            model.text.config.extend_context(context)?;
            Ok(model)
        }
    };
    let (mut text, decoder, _) = compute.load(open, None, false)?;
    let renderer = PromptRenderer::new(&config, &mut text)?;
    let data = super::data::load(&config, &renderer)?;
    fill_unset(&mut config, &text, &data);

    let steps = (1..).map(|step| data.prompts_of_step(step));
    let tasks = steps.flatten().take(args.episodes).collect();
    Ok(LoadedEnvironment {
        config,
        text,
        decoder,
        adapter,
        tasks,
    })
}

/// Samples a completion for the environment's request. On an error, the request is dropped and the
/// reason is logged.
async fn answer(engine: EngineHandle, call: ModelCall) {
    let sampled = engine.sample(&[call.prompt], 1, &call.params, call.key);
    let completed = async { sampled?.all().await };
    match completed.await {
        Ok(mut completions) => {
            if let Some(Ok(answer)) = completions.pop().map(Completion::new) {
                let _ = call.answer.send(answer); // The episode may already have ended.
            }
        }
        Err(error) => tracing::warn!(%error, "sampling a completion failed"),
    }
}

/// Prints an episode's transcript, with the model's turns highlighted, followed by its reward.
fn print_episode(played: &FinishedEpisode, tokenizer: &Tokenizer) -> Result<(), Failure> {
    let (mark, end) = if std::io::stdout().is_terminal() {
        ("\x1b[1m", "\x1b[0m")
    } else {
        ("", "")
    };
    let mut rest = &played.completion.tokens[..];
    let episode = played.completion.episode.iter();
    for (at, conversation) in episode.flat_map(|one| &one.conversations).enumerate() {
        if at > 0 {
            println!("-- next conversation");
        }
        for turn in &conversation.turns {
            let (own, remaining) = rest.split_at(turn.sampled_tokens as usize);
            rest = remaining;
            let read = tokenizer.decode(&turn.context_tokens, true)?;
            let response = KeptMarkers::REASONING.decode(own, tokenizer)?;
            println!("{}", read.trim());
            std::print!("{mark}");
            print!("> {}", response.trim());
            std::println!("{end}");
        }
    }

    let mut text = match (&played.response.verdict, &played.response.reason) {
        (RewardScore::Scored(reward), Some(reason)) => format!("reward {reward}: {reason}"),
        (RewardScore::Scored(reward), None) => format!("reward {reward}"),
        (RewardScore::Unscored(reason), _) => format!("unscored: {reason}"),
    };
    for (name, value) in &played.response.metrics {
        text += &format!(", {name} {value}");
    }
    println!("{text}\n");
    Ok(())
}
