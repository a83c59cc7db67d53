//! Checks that a run could start or resume, without changing anything. `tina sweep` does this for all
//! of its runs before the first one starts.

use std::path::Path;

use tina_config::RunConfig;
use tina_data::PromptFrame;
use tina_proto::version::{Digest, Sha256};
use tina_run_state::{
    folder::JOURNAL_FILE,
    journal::{self, JournalReader},
};
use tokio::sync::mpsc;

use crate::{
    CoordinatorError,
    driver::{check_backends, check_training_gpus},
    given_adapters,
    inputs::{EarlierStart, Inputs, check_weights},
    load_config, load_resumed_config,
    program_files::ProgramDigests,
    training::{derive_defaults, describe_data, settle_steps},
    weight_type,
};

#[derive(Debug)]
pub struct Preflight {
    /// The config with its derived keys, such as `run.steps`.
    pub config: RunConfig,
    /// A hash of the evaluated examples' ids and reference answers. It doesn't depend on the prompt
    /// format or the model.
    pub held_out: Digest,
    /// A hash of their questions, which includes the prompt format where that can't be removed.
    pub questions: Digest,
    pub steps_done: u64,
    /// The files of reward programs that have changed since the run was last started.
    pub changed_programs: Vec<String>,
}

/// Checks the run of a config file with overrides. This function blocks.
pub fn preflight(path: &Path, sets: &[String]) -> Result<Preflight, CoordinatorError> {
    let mut config = load_config(path, sets)?;
    check_training_gpus(&config)?;
    let run_dir = config.run_dir();
    let journal_path = run_dir.join(JOURNAL_FILE);
    let mut earlier = EarlierStart::default();
    let mut journal = None;
    let steps_done = journal::steps_done(&journal_path)?;
    if steps_done > 0 {
        config = load_resumed_config(path, sets, &run_dir, |_| ())?;
        earlier = EarlierStart::read(&journal_path)?;
        journal = JournalReader::open(&journal_path)?;
    }
    // The run itself shows the notes when it starts.
    let (events, _unread) = mpsc::unbounded_channel();
    let Inputs {
        mut config,
        text,
        data,
        record,
    } = Inputs::load(config, earlier.clone(), &events)?;
    check_backends(&config, &text.config, &config.learner_devices())?;
    given_adapters::check(&config, &text.config, &earlier)?;
    derive_defaults(&mut config, &text, &data, drop);
    let longest = data.longest_prompt() + config.max_tokens() as usize;
    weight_type::select_quantization(&mut config, &text.config, longest, earlier.weight_type);
    describe_data(&config, &data, drop)?;
    settle_steps(&mut config, &data, drop);

    if let Some(journal) = journal {
        // With `data.pass_rate`, the digest is that of the examples that a measurement keeps.
        let digest = config.data.pass_rate.is_none().then(|| data.digest());
        journal.check_resumable(&journal::fingerprint(&config), digest.as_deref())?;
        record.check_resumed_inputs(&run_dir)?;
    }
    if let Some(recorded) = &earlier.model_digest {
        check_weights(&config, recorded)?;
    }
    let frame = PromptFrame::new(&config, &text);
    let (mut held_out, mut questions) = (Sha256::default(), Sha256::default());
    for prompt in data.held_out(config.eval_examples()) {
        held_out.update(format!("{:?} {:?}", prompt.id, prompt.reference.text()));
        questions.update(format!("{:?}", frame.question(&prompt.text)));
    }
    let programs = ProgramDigests::compute(&config);
    let changed_programs = programs
        .changed_since(&earlier.programs)
        .map(ToString::to_string)
        .collect();
    Ok(Preflight {
        config,
        held_out: held_out.finish(),
        questions: questions.finish(),
        steps_done,
        changed_programs,
    })
}
