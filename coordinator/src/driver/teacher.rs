//! Tells the learner which teacher the run has.

use std::{collections::BTreeSet, path::Path};

use tina_model::{TextModel, end_tokens::TURN_ENDS};
use tina_prepare::longest_training_sequence;
use tina_proto::v1;
use tina_run::{
    folder::{RunFolder, TEACHER_ADAPTER},
    journal::ResumeState,
    provenance::Provenance,
};

use super::PreparedRun;

pub(super) fn identity(
    prepared: &PreparedRun,
    folder: &RunFolder,
    resumed: &ResumeState,
) -> Option<v1::TeacherIdentity> {
    let [model, adapter] = prepared.training()?.record.origin.teacher_digests.clone();
    let copy = folder.path().join(TEACHER_ADAPTER).display().to_string();
    prepared.config.has_teacher().then(|| v1::TeacherIdentity {
        model_digest: model,
        adapter_copy: adapter.is_some().then_some(copy),
        adapter_digest: adapter,
        proof: Some(proof(prepared, resumed)),
    })
}

fn proof(prepared: &PreparedRun, resumed: &ResumeState) -> v1::TeacherProof {
    let config = &prepared.config;
    let done = resumed.tail.last().map_or(0, |record| record.step);
    let mut adapter_base_digest = None;
    // A run that has trained goes on with its teacher, whose folder may have another adapter by now.
    if done <= resumed.inherited_steps
        && let Some(folder) = &config.teacher.adapter
        && let Ok(Some(provenance)) = Provenance::find(Path::new(folder))
    {
        adapter_base_digest = provenance.model_digest;
    }

    let longest_sequence = if config.has_environment() {
        config.environment.max_tokens
    } else {
        longest_training_sequence(config, &prepared.data) as u32
    };
    let rl_start = config.stage_schedule().rl_start_version();
    v1::TeacherProof {
        step: rl_start.max(resumed.inherited_steps) + 1,
        end_tokens: end_tokens(&prepared.text),
        longest_sequence,
        adapter_base_digest,
    }
}

fn end_tokens(model: &TextModel) -> Vec<v1::EndToken> {
    let tokenizer = &model.tokenizer;
    let mut ids = BTreeSet::from_iter(model.stop_token_ids.iter().copied());
    ids.extend(TURN_ENDS.iter().filter_map(|text| tokenizer.special(text)));
    let end_token = |id| v1::EndToken {
        id,
        text: tokenizer.token(id).unwrap_or_default(),
    };
    ids.into_iter().map(end_token).collect()
}
