//! Checks that a run could start, and finds what has changed since an existing one began, without
//! changing anything. `tina sweep` does this for all of its runs before the first one starts.
//!
//! The config is taken as it is given. Unlike in a resumed run, the stored config fills in no keys, so
//! the caller can compare the two. All functions block.

use std::{collections::BTreeMap, fmt, path::Path};

use tina_base::digest::{Digest, Sha256, sha256};
use tina_config::RunConfig;
use tina_data::{Dataset, PromptFrame};
use tina_model::{AdapterFolder, Device, LoraConfig, TextModel};
use tina_run::{
    ProgramIdentity,
    folder::JOURNAL_FILE,
    journal::{self, JournalReader},
    open::{HubCommits, Origin, local_model_digest},
};
use tina_scoring::ProgramSnapshot;

use crate::{
    DownloadScope, EarlierStart, Inputs, LocalDevices, PrepareError, SequenceUse,
    changed_model::check_weights,
    check_sequences,
    derive::{derive_defaults, settle_steps},
    describe_data, given_adapters,
    initial_policy::{InitialAdapter, InitialPolicy, stored_rates},
    longest_training_sequence, weight_type,
};

#[derive(Debug)]
pub struct Preflight {
    /// The config with its derived keys, such as `run.steps`. It still has `data.epochs` if the number
    /// of steps depends on pass rates that the run has yet to measure.
    pub config: RunConfig,
    /// The number of steps, or its upper bound while `data.epochs` is set.
    pub max_steps: u64,
    /// A hash of the evaluated examples' ids and reference answers. It doesn't depend on the prompt
    /// format or the model.
    pub held_out: Digest,
    /// A hash of their questions, which includes the prompt format where that can't be removed.
    pub questions: Digest,
    pub steps_done: u64,
    pub inputs: InputDigests,
    /// The inputs that differ from those that the completed steps were trained with.
    pub changed_inputs: Vec<Input>,
    /// Whether fields of the dataset that rewards read have changed since the run was last started.
    pub has_changed_rows: bool,
}

/// Something that a config names only by its location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Input {
    HubCommits,
    Model,
    InitialAdapter,
    Dataset,
    /// The remaining inputs that a run records.
    Other,
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::HubCommits => "a repository on the Hub",
            Self::Model => "the base model",
            Self::InitialAdapter => "the adapter of lora.init_from",
            Self::Dataset => "the dataset or its prompts",
            Self::Other => "the tokenizer, the chat template or the teacher",
        })
    }
}

/// The content of a run's inputs at one time, as far as this machine has them.
#[derive(Clone, Debug)]
pub struct InputDigests(BTreeMap<Input, Digest>);

impl InputDigests {
    /// Reads the inputs that the run would get if it were started or resumed now.
    pub fn read(config: RunConfig) -> Result<Self, PrepareError> {
        let earlier = earlier_start(&config)?;
        Ok(Self::new(&load_inputs(config, &earlier)?))
    }

    fn new(inputs: &Inputs) -> Self {
        let Inputs {
            config, text, data, ..
        } = inputs;
        let hash = |text: String| sha256(text.as_bytes());
        let sources = format!("{:?}", config.clone().sources_mut());
        let mut other: Origin = inputs.record.origin.clone();
        // These two have digests of their own, and a run that has started reads them from its journal.
        other.hub_commits = HubCommits::default();
        other.initial_adapter = None;

        let mut digests = BTreeMap::from([
            (Input::HubCommits, hash(sources)),
            (Input::Dataset, hash(data.digest() + &data.rows_digest())),
            (Input::Other, hash(format!("{other:?}"))),
        ]);
        if let Some(model) = local_model_digest(&config.model.source) {
            digests.insert(Input::Model, hash(model));
        }
        if let Some(adapter) = initial_adapter_digest(config, text) {
            digests.insert(Input::InitialAdapter, adapter);
        }
        Self(digests)
    }

    /// Returns the first input that differs from the `earlier` one.
    pub fn changed_since(&self, earlier: &Self) -> Option<Input> {
        for (input, digest) in &self.0 {
            if earlier.0.get(input).is_some_and(|was| was != digest) {
                return Some(*input);
            }
        }
        None
    }
}

pub fn preflight(config: RunConfig) -> Result<Preflight, PrepareError> {
    LocalDevices::for_training(&config).check()?;
    let run_dir = config.run_dir();
    let steps_done = journal::steps_done(&run_dir.join(JOURNAL_FILE))?;
    let earlier = earlier_start(&config)?;
    let loaded = load_inputs(config, &earlier)?;
    let inputs = InputDigests::new(&loaded);
    let Inputs {
        mut config,
        text,
        mut data,
        record,
    } = loaded;

    let devices = LocalDevices::for_training(&config);
    let fallbacks = devices.choose_backends(&text.config, earlier.weight_type)?;
    given_adapters::check(&config, &text.config, &earlier)?;
    derive_defaults(&mut config, &text, &data, drop);
    let longest = longest_training_sequence(&config, &data);
    weight_type::select_quantization(
        &mut config,
        &text.config,
        longest,
        earlier.weight_type,
        &fallbacks,
    );
    describe_data(&config, &data, drop)?;
    check_sequences(&config, &text, &data, SequenceUse::Training)?;
    record.check_resumed_inputs(&run_dir)?;
    check_weights(&config, &earlier)?;

    let mut changed_inputs = Vec::new();
    if let Some(journal) = trained_journal(&config)? {
        if !restore_training_set(&config, &text, &mut data, &earlier)?
            || data.digest() != journal.dataset_digest()?
        {
            changed_inputs.push(Input::Dataset);
        }
        let adapter = inputs.0.get(&Input::InitialAdapter);
        if adapter.is_some_and(|digest| Some(*digest) != earlier.initial_adapter) {
            changed_inputs.push(Input::InitialAdapter);
        }
    }

    let mut settled = config.clone();
    settle_steps(&mut settled, &data, drop);
    let max_steps = settled.run.steps;
    if config.data.pass_rate.is_none() || steps_done > 0 {
        config = settled;
    }

    let frame = PromptFrame::new(&config, &text);
    let (mut held_out, mut questions) = (Sha256::default(), Sha256::default());
    for prompt in data.held_out(config.eval_examples()) {
        held_out.update(format!("{:?} {:?}", prompt.id, prompt.reference.text()));
        questions.update(format!("{:?}", frame.question(&prompt.text)));
    }
    Ok(Preflight {
        config,
        max_steps,
        held_out: held_out.finish(),
        questions: questions.finish(),
        steps_done,
        inputs,
        changed_inputs,
        has_changed_rows: record.changed_rows_warning().is_some(),
    })
}

/// Names the files of reward programs that have changed since the run was last started.
pub fn changed_programs(config: &RunConfig) -> Result<Vec<String>, PrepareError> {
    let Some(journal) = trained_journal(config)? else {
        return Ok(Vec::new());
    };
    let earlier = ProgramIdentity::from_json(&journal.program_digests()?);
    let programs = ProgramSnapshot::take(config).identity;
    let changed = programs.changed_since(&earlier).into_iter();
    Ok(changed.map(str::to_owned).collect())
}

/// Opens the run's journal if it has a step. Any other run starts from scratch.
fn trained_journal(config: &RunConfig) -> Result<Option<JournalReader>, PrepareError> {
    match JournalReader::open(&config.run_dir().join(JOURNAL_FILE))? {
        Some(journal) if journal.steps_done()? > 0 => Ok(Some(journal)),
        _ => Ok(None),
    }
}

fn earlier_start(config: &RunConfig) -> Result<EarlierStart, PrepareError> {
    if trained_journal(config)?.is_none() {
        return Ok(EarlierStart::default());
    }
    EarlierStart::read(&config.run_dir().join(JOURNAL_FILE))
}

fn load_inputs(config: RunConfig, earlier: &EarlierStart) -> Result<Inputs, PrepareError> {
    // The run itself shows the notes when it starts.
    Inputs::load(config, earlier.clone(), DownloadScope::Text, drop)
}

/// Filters `data` by the pass rates that the run has measured. Returns false if it has none for these
/// examples.
fn restore_training_set(
    config: &RunConfig,
    text: &TextModel,
    data: &mut Dataset,
    earlier: &EarlierStart,
) -> Result<bool, PrepareError> {
    let Some(range) = config.data.pass_rate else {
        return Ok(true);
    };
    let adapter = InitialAdapter::find(config, &text.config, earlier.initial_adapter)?;
    let run_dir = config.run_dir();
    let policy = InitialPolicy {
        run: config,
        text,
        adapter: adapter.as_ref(),
        earlier_run: Some(&run_dir),
    };
    let Some(rates) = stored_rates(policy, data)? else {
        return Ok(false);
    };
    data.keep_pass_rates(&rates, range)?;
    Ok(true)
}

/// Returns the digest that policy version 0 would have, if `lora.init_from` names a usable adapter. A
/// run that has started no longer needs that adapter.
fn initial_adapter_digest(config: &RunConfig, text: &TextModel) -> Option<Digest> {
    let folder = AdapterFolder::open(Path::new(config.lora.init_from.as_ref()?)).ok()?;
    let lora = LoraConfig::from(&config.lora);
    let adapter = folder.load_for(&lora, &text.config, &Device::Cpu).ok()?;
    Some(sha256(&adapter.to_safetensors().ok()?))
}
