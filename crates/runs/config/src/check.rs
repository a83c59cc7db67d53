//! Checks that involve several keys.

use std::net::SocketAddr;

use tina_base::{host::is_loopback_ip, token::TOKEN_VARIABLE};
use tina_config_schema::ConfigReader;
use tina_model_files::Dtype;
use tina_reward::{Reward, RewardKind};

use super::{ExampleSource, RunConfig, distillation, rewards, rules::MAX_PROMPTS};

/// The maximum number of completions in one step.
const MAX_COMPLETIONS: u64 = 1 << 24;

/// Reports every combination of keys in `config` that is invalid.
pub(super) fn check(config: &RunConfig, reader: &mut ConfigReader) {
    check_work(config, reader);
    check_evaluation(config, reader);
    check_data(config, reader);
    check_grammar(config, reader);
    rewards::check(config, reader);
    check_ports(config, reader);
    check_addresses(config, reader);
}

fn check_work(config: &RunConfig, reader: &mut ConfigReader) {
    let (learner, algorithm) = (&config.learner, &config.algorithm);
    if config.run.steps == 0 && config.data.epochs.is_none() {
        let message = "must be 1 or more, unless data.epochs is set";
        reader.error_at("run.steps", message);
    }
    let prompts = u64::from(algorithm.prompts_per_step);
    if prompts * u64::from(algorithm.completions_per_prompt) > MAX_COMPLETIONS {
        let message = format!(
            "this value multiplied by algorithm.prompts_per_step must be {MAX_COMPLETIONS} at most"
        );
        reader.error_at("algorithm.completions_per_prompt", message);
    }
    if learner.rank_devices.as_ref().map_or(0, Vec::len) >= learner.ranks.max(1) as usize {
        let message =
            "must list fewer devices than learner.ranks, because the learner itself is rank 0";
        reader.error_at("learner.rank_devices", message);
    }
    if learner.schedule_steps.is_some() && learner.warmup_steps > learner.schedule_steps {
        let message = "must not be more than learner.schedule_steps";
        reader.error_at("learner.warmup_steps", message);
    }
    if algorithm.logprob_temperature.is_some() && algorithm.max_staleness > 0 {
        let message = "replaces the log-probs of sampling, which off-policy training needs; remove \
                       it, or set algorithm.max_staleness = 0";
        reader.error_at("algorithm.logprob_temperature", message);
    }
    if learner.max_policy_change.is_some() && config.model.dtype == Dtype::W8A8 {
        let message = "can't be measured with model.dtype = \"w8a8\", whose rounding hides the change \
                       of a small update; remove it, or use another dtype";
        reader.error_at("learner.max_policy_change", message);
    }
    check_kl_subsample(config, reader);
    check_advantage_function(config, reader);
    check_sft(config, reader);
    check_teacher(config, reader);
    distillation::check_group_size(config, reader);
    let is_paid = |reward: &Reward| match &reward.kind {
        RewardKind::LlmJudge(judge) => judge.input_price > 0.0 || judge.output_price > 0.0,
        _ => false,
    };
    let has_price = config.cost.usd_per_hour > 0.0 || config.reward.iter().any(is_paid);
    if config.cost.budget_usd.is_some() && !has_price {
        let message =
            "needs a price: set cost.usd_per_hour, or an LLM judge's input_price and output_price";
        reader.error_at("cost.budget_usd", message);
    }
    let beat = f64::from(config.cluster.heartbeat_ms) / 1000.0;
    if config.cluster.worker_timeout_s < 2.0 * beat {
        let message = "must be at least two heartbeats (cluster.heartbeat_ms)";
        reader.error_at("cluster.worker_timeout_s", message);
    }
}

fn check_kl_subsample(config: &RunConfig, reader: &mut ConfigReader) {
    let algorithm = &config.algorithm;
    if algorithm.kl_subsample.is_some() && algorithm.kl_in != crate::KlIn::Loss {
        let message = "needs a KL term in the loss; remove it, or set algorithm.kl_in = \"loss\"";
        reader.error_at("algorithm.kl_subsample", message);
    }
}

fn check_advantage_function(config: &RunConfig, reader: &mut ConfigReader) {
    let algorithm = &config.algorithm;
    if algorithm.advantage_path.is_some()
        && algorithm.kl_beta > 0.0
        && algorithm.kl_in == crate::KlIn::Reward
    {
        let message =
            "gets the rewards before a KL penalty is subtracted; set algorithm.kl_in = \"loss\"";
        reader.error_at("algorithm.advantage_path", message);
    }
}

fn check_sft(config: &RunConfig, reader: &mut ConfigReader) {
    let sft = &config.sft;
    if sft.steps > config.run.steps && config.data.epochs.is_none() {
        let message = "must not be more than run.steps, which includes the SFT steps";
        reader.error_at("sft.steps", message);
    }
    if config.has_sft() && sft.from != ExampleSource::Own && config.has_environment() {
        let message =
            "must be \"own\" with an [environment]: its episodes have no reference answers";
        reader.error_at("sft.from", message);
    }
    if sft.solution_field.is_some() && sft.from != ExampleSource::Answers {
        reader.error_at("sft.solution_field", "needs sft.from = \"answers\"");
    }
    if sft.source.is_some() && sft.from != ExampleSource::Answers {
        reader.error_at("sft.source", "needs sft.from = \"answers\"");
    }
    if !sft.filter.is_empty() && sft.from != ExampleSource::Answers {
        reader.error_at("sft.filter", "needs sft.from = \"answers\"");
    }
    if !sft.filter.is_empty() && config.sft_source().is_none() {
        reader.error_at("sft.filter", "needs sft.source, or one data.source");
    }
    for (key, field) in [
        ("sft.question_field", &sft.question_field),
        ("sft.answer_field", &sft.answer_field),
    ] {
        if field.is_some() && sft.source.is_none() {
            let message = "needs sft.source; without it, set the field in [data]";
            reader.error_at(key, message);
        }
    }
    let has_own_schedule =
        sft.lr.is_some() || config.sft_warmup_steps() > 0 || sft.min_lr_ratio < 1.0;
    if sft.shared_schedule && has_own_schedule {
        let message = "replaces sft.lr, sft.warmup_steps and sft.min_lr_ratio; remove them, and set \
                       the schedule in [learner]";
        reader.error_at("sft.shared_schedule", message);
    }
    if config.data.balance_labels && !config.data.sources.is_empty() {
        let message =
            "works only with a single dataset, so it needs one data.source instead of data.sources";
        reader.error_at("data.balance_labels", message);
    }
}

fn check_teacher(config: &RunConfig, reader: &mut ConfigReader) {
    let teacher = &config.teacher;
    let has_server = teacher.url.is_some();
    for (key, value) in [("source", &teacher.source), ("adapter", &teacher.adapter)] {
        if value.is_some() && has_server {
            let message = "teacher.url is also set; keep only one of them";
            reader.error_at(&format!("teacher.{key}"), message);
        }
    }
    for (key, value) in [("model", &teacher.model), ("key_env", &teacher.key_env)] {
        if value.is_some() && !has_server {
            let message = "applies to a teacher server, so it needs teacher.url";
            reader.error_at(&format!("teacher.{key}"), message);
        }
    }
    let has_grammar = !config.grammar().is_empty() || config.data.constraint_field.is_some();
    if has_server && has_grammar {
        let message = "can't be used with constrained decoding, because the server doesn't know which \
                       tokens are allowed; use teacher.source instead";
        reader.error_at("teacher.url", message);
    }
    distillation::check_top_k(config, reader);
}

fn check_evaluation(config: &RunConfig, reader: &mut ConfigReader) {
    let (eval, problems) = (&config.eval, config.eval_examples());
    if eval.samples > 1 && eval.temperature <= 0.0 {
        let message = "more than 1 needs eval.temperature above 0: greedy completions of one \
                       prompt are all the same";
        reader.error_at("eval.samples", message);
    }
    if problems as u64 * u64::from(eval.samples) > MAX_COMPLETIONS {
        let message =
            format!("this value multiplied by eval.examples must be {MAX_COMPLETIONS} at most");
        reader.error_at("eval.samples", message);
    }
    if problems > MAX_PROMPTS as usize {
        reader.error_at("eval.examples", format!("must be {MAX_PROMPTS} at most"));
    }
    if problems == 0 && !eval.suites.is_empty() {
        let message = "are evaluated along with the held-out examples, so data.held_out and \
                       eval.examples must be 1 or more; to evaluate nothing, also set eval.suites = []";
        reader.error_at("eval.suites", message);
    }
    if problems > config.data.held_out {
        let message = "must not be more than data.held_out, the number of held-out examples";
        reader.error_at("eval.examples", message);
    }
}

fn check_data(config: &RunConfig, reader: &mut ConfigReader) {
    let data = &config.data;
    if data.source.is_none() && data.sources.is_empty() {
        let message =
            "missing; set it to the dataset's path, or list several datasets as [[data.sources]]";
        reader.error_at("data.source", message);
    }
    if data.source.is_some() && !data.sources.is_empty() {
        let message = "data.sources is also set; keep only one of them";
        reader.error_at("data.source", message);
    }
    if !data.held_out_filter.is_empty() && config.held_out_source().is_none() {
        let message = "needs data.held_out_source, or one data.source";
        reader.error_at("data.held_out_filter", message);
    }
    if data.tokenized && config.has_environment() {
        let message = "can't be used with an [environment], whose program writes the prompts";
        reader.error_at("data.tokenized", message);
    }
    let weighted = data.sources.iter().any(|source| source.weight.is_some());
    for (at, source) in data.sources.iter().enumerate() {
        if weighted && source.weight.is_none() {
            let message = "missing: give every source a weight, or none";
            reader.error_at(&format!("data.sources.{at}.weight"), message);
        }
    }
    if data.max_prompt_tokens > 0 && data.min_prompt_tokens > data.max_prompt_tokens {
        let message = "must not be more than data.max_prompt_tokens";
        reader.error_at("data.min_prompt_tokens", message);
    }
}

fn check_grammar(config: &RunConfig, reader: &mut ConfigReader) {
    let sampling = &config.sampling;
    let grammars = [
        !sampling.choices.is_empty(),
        sampling.regex.is_some(),
        sampling.schema.is_some(),
        sampling.tool_schemas,
    ];
    let Some((key, grammar)) = sampling.grammar() else {
        return;
    };
    if grammars.into_iter().filter(|is_set| *is_set).count() > 1 {
        let problem = "set only one of sampling.choices, sampling.regex, sampling.schema and sampling.tool_schemas";
        reader.error_at(key, problem);
    } else if let Err(error) = grammar {
        reader.error_at(key, error.to_string());
    }
}

/// Checks what must hold even before `--join-file` has added its credentials.
pub(super) fn check_ports(config: &RunConfig, reader: &mut ConfigReader) {
    let cluster = &config.cluster;
    if cluster.tls_cert.is_some() && cluster.tls_key.is_none() {
        reader.error_at("cluster.tls_cert", "needs cluster.tls_key too");
    }
    if cluster.tls_key.is_some() && cluster.tls_cert.is_none() {
        reader.error_at("cluster.tls_key", "needs cluster.tls_cert too");
    }
    if cluster.tls_client_ca.is_some() && cluster.tls_cert.is_none() {
        let message = "needs cluster.tls_cert and cluster.tls_key too";
        reader.error_at("cluster.tls_client_ca", message);
    }
    if cluster.tls_client_dir.is_some() && cluster.tls_client_ca.is_none() {
        let message = "needs cluster.tls_client_ca too";
        reader.error_at("cluster.tls_client_dir", message);
    }
    check_syntax("cluster.listen", &cluster.listen, reader);
}

fn check_syntax(key: &str, listen: &str, reader: &mut ConfigReader) {
    if listen.parse::<SocketAddr>().is_err() {
        let message = "must be an IP address and a port, e.g. 127.0.0.1:7461 or [::1]:0";
        reader.error_at(key, message);
    }
}

/// Requires a token and TLS for any address other than loopback.
fn check_addresses(config: &RunConfig, reader: &mut ConfigReader) {
    check_address(config, "cluster.listen", &config.cluster.listen, reader);
    if config.learner.ranks > 1 {
        let listen = &config.learner.ranks_listen;
        check_syntax("learner.ranks_listen", listen, reader);
        check_address(config, "learner.ranks_listen", listen, reader);
    }
}

fn check_address(config: &RunConfig, key: &str, listen: &str, reader: &mut ConfigReader) {
    let cluster = &config.cluster;
    let Ok(listen) = listen.parse::<SocketAddr>() else {
        return;
    };
    if is_loopback_ip(listen.ip()) {
        return;
    }
    let token = cluster.token_file.is_some() || std::env::var_os(TOKEN_VARIABLE).is_some();
    if !token && cluster.tls_client_ca.is_none() {
        let message = format!(
            "{listen} can be reached from other machines, and there is no token: set \
             cluster.token_file or {TOKEN_VARIABLE} (or cluster.tls_client_ca), or listen on 127.0.0.1"
        );
        reader.error_at(key, message);
    }
    if cluster.tls_cert.is_none() && !cluster.insecure {
        let message = format!(
            "{listen} can be reached from other machines, and there is no TLS: set \
             cluster.tls_cert and cluster.tls_key, or cluster.insecure = true on a network that you trust"
        );
        reader.error_at(key, message);
    }
}
