//! Context distillation: the teacher reads each prompt with `teacher.system_prompt`.

use tina_base::GroupId;
use tina_data::{Prompt, TeacherPromptError};
use tina_proto::v1;
use tina_results::Group;
use tina_run::{TeacherPromptRule, journal::UpdateRecord};

use crate::StepInputs;

/// Gives the groups of an RL step the teacher's version of each of their prompts.
pub fn add_teacher_prompts(
    inputs: &StepInputs<'_>,
    record: &mut UpdateRecord,
) -> Result<(), TeacherPromptError> {
    let Some(teacher) = inputs.teacher_prompts else {
        return Ok(());
    };
    if !inputs.config.gives_teacher_prompts(inputs.step) {
        return Ok(());
    }

    for (recorded, group) in record.groups.iter_mut().zip(inputs.groups) {
        let number = GroupId::from_wire(recorded.group_id).number();
        if let Some(example) = inputs.prompts.get(&number) {
            recorded.teacher_prompts = prompts_of_group(teacher, example, group)?;
        }
    }
    Ok(())
}

fn prompts_of_group(
    teacher: &TeacherPromptRule,
    example: &Prompt,
    group: &Group,
) -> Result<Vec<v1::TeacherPrompt>, TeacherPromptError> {
    let episodes = Vec::from_iter(group.iter().filter_map(|one| one.wire().episode.as_ref()));
    if episodes.is_empty() {
        return Ok(vec![v1::TeacherPrompt {
            policy_tokens: example.tokens.clone(),
            teacher_tokens: teacher.tokens(example)?,
        }]);
    }

    let mut prompts: Vec<v1::TeacherPrompt> = Vec::new();
    let conversations = episodes.iter().flat_map(|episode| &episode.conversations);
    for turn in conversations.filter_map(|conversation| conversation.turns.first()) {
        let tokens = &turn.context_tokens;
        if prompts.iter().all(|known| known.policy_tokens != *tokens) {
            prompts.push(v1::TeacherPrompt {
                policy_tokens: tokens.clone(),
                teacher_tokens: teacher.tokens_in_episode(example, tokens)?,
            });
        }
    }
    Ok(prompts)
}
