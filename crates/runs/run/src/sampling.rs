//! The sampling parameters of a run, in the form in which workers get them and the journal stores them.

use tina_config::RunConfig;
use tina_data::Prompt;
use tina_proto::v1;

/// Returns the parameters for training. `model_stop_ids` are the model's own stop tokens.
pub fn sampling_params(config: &RunConfig, model_stop_ids: &[u32]) -> v1::SamplingParams {
    let sampling = &config.sampling;
    let mut stop_token_ids = model_stop_ids.to_vec();
    stop_token_ids.extend(&sampling.stop_token_ids);
    stop_token_ids.sort_unstable();
    stop_token_ids.dedup();

    v1::SamplingParams {
        temperature: sampling.temperature as f32,
        top_p: sampling.top_p as f32,
        top_k: sampling.top_k,
        min_p: sampling.min_p as f32,
        max_tokens: config.max_tokens(),
        stop_token_ids,
        stop: sampling.stop.clone(),
        form: config.grammar(),
    }
}

/// Returns the parameters for evaluation, which differ in temperature, top-p and token limit.
pub fn eval_sampling_params(config: &RunConfig, model_stop_ids: &[u32]) -> v1::SamplingParams {
    v1::SamplingParams {
        temperature: config.eval.temperature as f32,
        top_p: config.eval.top_p.unwrap_or(config.sampling.top_p) as f32,
        max_tokens: config.eval_max_tokens(),
        ..sampling_params(config, model_stop_ids)
    }
}

/// Returns `params` with the prompt's own grammar, if it has one.
pub fn with_grammar(params: &v1::SamplingParams, prompt: Option<&Prompt>) -> v1::SamplingParams {
    let mut params = params.clone();
    if let Some(prompt) = prompt.filter(|prompt| !prompt.grammar.is_empty()) {
        params.form.clone_from(&prompt.grammar);
    }
    params
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::open::parse_config;

    #[test]
    fn an_evaluation_has_the_constraint_and_the_stop_tokens_of_training() {
        let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                    reward = [{kind = 'numeric'}]\neval.temperature = 0.5\n\
                    sampling = {choices = ['yes', 'no'], stop_token_ids = [7, 2], temperature = 1.0}";
        let config = parse_config(text, "t", Path::new("/"), &[]).unwrap();

        let training = sampling_params(&config, &[7]);
        let evaluation = eval_sampling_params(&config, &[7]);
        assert_eq!([training.temperature, evaluation.temperature], [1.0, 0.5]);
        for params in [training, evaluation] {
            assert_eq!(params.stop_token_ids, [2, 7]);
            assert_eq!(params.form, config.grammar());
        }
    }
}
