//! Maps the setting names of other trainers to Tina's config keys, so that an "unknown key" error
//! can suggest the correct key.

/// Pairs of another trainer's setting name and the equivalent Tina key. The names come from TRL
/// (`GRPOConfig`, `ScriptArguments` and `ModelConfig`), Open-R1, verl and LLaMA-Factory. Names that
/// Tina also uses are omitted.
const NAMES: [(&str, &str); 71] = [
    ("adam_beta1", "learner.beta1"),
    ("adam_beta2", "learner.beta2"),
    ("adam_epsilon", "learner.eps"),
    ("adv_estimator", "algorithm.advantage"),
    ("beta", "algorithm.kl_beta"),
    ("clip_ratio", "algorithm.clip_low"),
    ("clip_ratio_high", "algorithm.clip_high"),
    ("clip_ratio_low", "algorithm.clip_low"),
    ("cutoff_len", "data.max_prompt_tokens"),
    ("dataset", "data.source"),
    ("dataset_name", "data.source"),
    ("dataset_prompt_column", "data.question_field"),
    ("default_local_dir", "run.dir"),
    ("epsilon", "algorithm.clip_low"),
    ("epsilon_high", "algorithm.clip_high"),
    ("eval_steps", "eval.every"),
    ("experiment_name", "run.name"),
    ("generation_batch_size", "algorithm.prompts_per_step"),
    ("gradient_accumulation_steps", "algorithm.prompts_per_step"),
    ("kl_coef", "algorithm.kl_beta"),
    ("kl_loss_coef", "algorithm.kl_beta"),
    ("kl_loss_type", "algorithm.kl_estimator"),
    ("learning_rate", "learner.lr"),
    ("lora_alpha", "lora.alpha"),
    ("lora_dropout", "lora.dropout"),
    ("lora_r", "lora.rank"),
    ("lora_rank", "lora.rank"),
    ("lora_target", "lora.target_modules"),
    ("lora_target_modules", "lora.target_modules"),
    ("loss_type", "algorithm.loss"),
    ("mask_truncated_completions", "algorithm.mask_truncated"),
    ("max_completion_length", "sampling.max_tokens"),
    ("max_length", "sampling.max_tokens"),
    ("max_new_tokens", "sampling.max_tokens"),
    ("max_prompt_length", "data.max_prompt_tokens"),
    ("max_response_length", "sampling.max_tokens"),
    ("max_samples", "data.limit"),
    ("max_steps", "run.steps"),
    ("model_name", "model.source"),
    ("model_name_or_path", "model.source"),
    ("model_path", "model.source"),
    ("model_revision", "model.source"),
    ("n", "algorithm.completions_per_prompt"),
    ("n_samples_per_prompt", "algorithm.completions_per_prompt"),
    ("num_epochs", "data.epochs"),
    ("num_generations", "algorithm.completions_per_prompt"),
    ("num_iterations", "algorithm.iterations"),
    ("num_train_epochs", "data.epochs"),
    ("output_dir", "run.dir"),
    ("per_device_train_batch_size", "algorithm.prompts_per_step"),
    ("ppo_epochs", "algorithm.iterations"),
    ("prompt_key", "data.question_field"),
    ("r", "lora.rank"),
    ("reward_funcs", "reward.kind"),
    ("reward_weights", "reward.weight"),
    ("rollout_batch_size", "algorithm.prompts_per_step"),
    ("run_name", "run.name"),
    ("save_freq", "run.keep_every"),
    ("save_steps", "run.keep_every"),
    ("save_total_limit", "run.keep_last"),
    ("scale_rewards", "algorithm.advantage"),
    ("template", "data.chat_template"),
    ("test_freq", "eval.every"),
    ("total_epochs", "data.epochs"),
    ("total_training_steps", "run.steps"),
    ("train_batch_size", "algorithm.prompts_per_step"),
    ("train_files", "data.source"),
    ("use_rslora", "lora.rslora"),
    ("val_files", "data.held_out_source"),
    ("val_size", "data.held_out"),
    ("warmup_ratio", "learner.warmup_steps"),
];

/// Translates another trainer's name for a setting into the equivalent Tina config key.
pub(super) fn equivalent_key(name: &str) -> Option<&'static str> {
    let name = name.to_lowercase().replace('-', "_");
    NAMES
        .iter()
        .find(|(theirs, _)| *theirs == name)
        .map(|(_, ours)| *ours)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RunConfig;

    #[test]
    fn every_name_leads_to_a_key_that_there_is() {
        let sections = RunConfig::sections();
        let is_key = |path: &str| {
            let (section, key) = path.split_once('.').unwrap();
            let mut own = sections.iter().filter(|(name, _)| *name == section);
            own.any(|(_, info)| info.keys.iter().any(|known| known.name == key))
        };
        for (theirs, ours) in NAMES {
            assert!(is_key(ours), "{theirs}: {ours}");
        }
    }
}
