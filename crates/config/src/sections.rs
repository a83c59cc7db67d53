//! Every section and key of the config, with its default, unit and range.
//!
//! A key is declared here and nowhere else; `docs/keys.md` is made from this file.

use tina_config_schema::{Arguments, POSITIVE, choices, positive_to, section};
use tina_model_files::{Dtype, LoraModule};

use super::rules::{
    DEFAULT_ADDRESS, MAX_PROMPTS, MAX_SLOTS, MAX_TOKENS, Shares, device, devices, folder_name,
    model_source, modules, server_url, stop_strings, stop_tokens, store, teacher_source,
};

choices! {
    /// A program that shows training curves.
    Tracker {
        /// TensorBoard, and programs that read its event files (trackio, Weights & Biases).
        TensorBoard = "tensorboard",
    }
}

section! {
    /// The run: its name, its length and what it keeps.
    RunSection {
        /// Name of the run. Its folder is `dir/name`.
        #[resume = may_change]
        #[check = folder_name]
        name: String;
        /// Folder for all runs, relative to the folder where the command is started.
        #[resume = may_change]
        dir: String = String::from("runs");
        /// Random seed of the whole run: adapter initialisation, prompts, sampling, dropout.
        #[reload = Both]
        seed: u64 = 42;
        /// Number of optimiser steps. 0, or unset when data.epochs is set: as many as the epochs take.
        #[resume = may_change]
        #[unit = "steps"]
        steps: u64 = 100;
        /// Keep the adapter of every n-th step on disk. 0: keep only the newest ones (keep_last).
        #[resume = may_change]
        #[unit = "steps"]
        keep_every: u64 = 10;
        /// Number of newest adapters to keep on disk.
        #[resume = may_change]
        #[unit = "steps"]
        #[range = 1..]
        keep_last: u64 = 2;
        /// End the run after this many consecutive steps without a learning signal, and report the cause: all
        /// completions truncated, none judged, or equal rewards within every group. 0: never.
        #[resume = may_change]
        #[unit = "steps"]
        max_steps_without_signal: u64 = 20;
        /// Time limit of the run, summed over all its starts. The run ends before the limit, with the current
        /// step finished, evaluated and saved; `--resume` with a higher limit continues it.
        #[resume = may_change]
        #[unit = "hours"]
        #[range = POSITIVE]
        max_hours: Option<f64> = None;
        /// Also write training curves for these programs, each to a folder of that name in the run's folder.
        #[resume = may_change]
        trackers: Vec<Tracker> = Vec::new();
        /// Second place for everything that must survive the loss of this machine: `s3://BUCKET/PREFIX`,
        /// `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX`, or the absolute path of a folder that the machines
        /// share. With it, `--resume` works on any machine, and workers on other machines fetch adapters from
        /// there (docs/clusters.md).
        #[resume = may_change]
        #[check = store]
        store: Option<String> = None;
    }
}

section! {
    /// The base model. Its weights stay frozen.
    #[reload = Both]
    ModelSection {
        /// `hf:ORG/NAME[@REV]` (Hugging Face hub), `wheel:PACKAGE==VERSION` (a GGUF file in a Python package), a
        /// folder in Hugging Face layout, or a `.gguf` file. Paths are relative to the config file.
        #[check = model_source]
        source: String;
        /// Data type of the base weights, in memory and in matrix products (sums are f32). `auto`: bf16, but f32
        /// on a CPU if the model is stored in f32 or f16. A CPU without bf16 instructions uses integers of at
        /// least as many bits instead, and keeps a quantised model quantised. `q8_0`, `q4_1` and `q4_0` are GGUF's
        /// blocks of 8, 5 and 4.5 bits a weight, for a GPU with little memory. Other models are rounded to them.
        dtype: Dtype = Dtype::Auto;
    }
}

section! {
    /// The LoRA adapter that is trained. Rank and alpha default to the paper's values.
    #[reload = Both]
    LoraSection {
        /// Rank of the adapter.
        #[range = 1..=4096]
        rank: u32 = 32;
        /// The adapter's update is scaled by alpha / rank.
        #[range = positive_to(1e6)]
        alpha: f64 = 128.0;
        /// Dropout probability of the adapter's inputs during training (the paper: 0.05). Above 0, the learner's
        /// log-probs differ from those at sampling.
        #[range = 0.0..=0.999]
        dropout: f64 = 0.0;
        /// Scale by alpha / sqrt(rank) instead (rank-stabilised LoRA).
        rslora: bool = false;
        /// Linear layers that get an adapter.
        #[check = modules]
        target_modules: Vec<LoraModule> = LoraModule::ALL.to_vec();
        /// Folder of an existing adapter to start from, in Tina's or PEFT's format, relative to the config file.
        /// The learner reads it when the run begins; the keys above must match it. Unset: a new adapter, which at
        /// first leaves the model's output unchanged.
        init_from: Option<String> = None;
    }
}

choices! {
    /// What to do with invalid rows.
    BadRows {
        /// They are an error.
        Fail = "fail",
        /// They are skipped and counted.
        Skip = "skip",
    }
}

choices! {
    /// Which gold answers are accepted.
    Answers {
        /// All.
        Any = "any",
        /// Mathematical expressions that can be parsed, and letters.
        Parseable = "parseable",
        /// Plain numbers.
        Number = "number",
    }
}

section! {
    /// One of several sources of problems. A key that is unset here has its value from `[data]`.
    SourceSection {
        /// As data.source.
        source: String;
        /// Share of the prompts drawn from this source, relative to the other sources. Unset in all sources: an
        /// epoch has every problem of every source once.
        #[range = 1e-6..=1e6, "to leave a source out, remove it"]
        weight: Option<f64> = None;
        /// Field with the question.
        question_field: Option<String> = None;
        /// Field with the gold answer.
        answer_field: Option<String> = None;
        /// Fields with texts that the question is about.
        context_fields: Option<Vec<String>> = None;
        /// Template of the user message.
        prompt_template: Option<String> = None;
        /// Template of the gold answer.
        answer_template: Option<String> = None;
        /// System message.
        system_prompt: Option<String> = None;
        /// Conditions that a row must meet.
        filter: Option<Vec<String>> = None;
        /// Which gold answers are accepted.
        answer: Option<Answers> = None;
        /// Maximum number of problems to train on.
        #[unit = "problems"]
        limit: Option<usize> = None;
    }
}

section! {
    /// The problems to train and evaluate on.
    DataSection {
        /// `arithmetic:TASK` (built in; tasks: add1, add2, addmix, sub2, mul21, add3); a file (JSON, CSV, TSV,
        /// Parquet), a folder, or a pattern such as `part-*.jsonl`, relative to the config file; or a file of a
        /// dataset on the Hugging Face hub, `hf:ORG/NAME[@REV]:PATH`. `{00..09}` in a name stands for a range of
        /// files.
        source: Option<String> = None;
        /// Several sources instead of one, each a `[[data.sources]]` table with `source` and, optionally,
        /// `weight` (its share of the prompts drawn; unset in all sources: every problem once per epoch).
        /// `question_field`, `answer_field`, `context_fields`, `prompt_template`, `answer_template`,
        /// `system_prompt`, `filter`, `answer` and `limit` override the keys of `[data]` for this source.
        sources: Vec<SourceSection> = Vec::new();
        /// Field with the question. `a.b` is a field of a nested object, `a.0` an item of a list. If no row has a
        /// field `question`, common names are tried; `docs/data.md` lists them.
        question_field: String = String::from("question");
        /// Field with the gold answer, found in the same way.
        answer_field: String = String::from("answer");
        /// Fields with texts that the question is about, such as a passage: they are asked before it. Unset: fields
        /// that are usually called so (`docs/data.md`); `[]`: none.
        context_fields: Option<Vec<String>> = None;
        /// Template of the user message: `{question}` stands for the question, `{field}` for any field of the
        /// row, `{{` and `}}` for braces.
        prompt_template: String = String::from("{question}");
        /// Template of the gold answer that rewards compare with, written like prompt_template: `{answer} {unit}`
        /// joins two fields.
        answer_template: String = String::from("{answer}");
        /// Field with the form of a row's completions, instead of sampling.choices, regex or schema: a list of choices, a
        /// regular expression, or a JSON schema.
        form_field: Option<String> = None;
        /// System message. Unset: the chat template's default.
        system_prompt: Option<String> = None;
        /// Format prompts with the chat template. false: the prompt is the plain text.
        chat: bool = true;
        /// File with a chat template (Jinja, as in `transformers`) to use instead of the model's own, relative to
        /// the config file.
        chat_template: Option<String> = None;
        /// Additional variables for the chat template, as in `transformers`: `{ enable_thinking = false }` turns
        /// off Qwen3's thinking.
        chat_template_kwargs: Arguments = Arguments::default();
        /// Functions that the model may call, for rows that name none of their own: a JSON file with a list as requests to
        /// OpenAI's API have it, or an MCP server's answer to `tools/list`. They are part of each prompt.
        tools: Option<String> = None;
        /// Describes functions by their signatures instead of their JSON schemas, in a fraction of the tokens. It suits
        /// a model that is trained on one list of functions. No effect if the model's chat template describes functions itself.
        tool_signatures: bool = false;
        /// Conditions that a row must meet, such as `level <= 2`, `subject == "Algebra"` or `source in ["amc",
        /// "aime"]`; also `!=`, `<`, `>=`, `>`. Other rows are skipped and counted.
        filter: Vec<String> = Vec::new();
        /// Which gold answers are accepted. `any`: all; `parseable`: mathematical expressions that can be parsed,
        /// and letters; `number`: plain numbers. Other problems are skipped and counted; `tina data` shows how
        /// answers are classified.
        answer: Answers = Answers::Any;
        /// What to do with invalid rows. `fail`: report the first five with file and line, and stop; `skip`: skip
        /// and count them.
        bad_rows: BadRows = BadRows::Fail;
        /// Maximum number of problems to train on from each source, drawn at random by `run.seed` (the first ones
        /// if `shuffle` is false). 0: all.
        #[unit = "problems"]
        limit: usize = 0;
        /// Number of problems reserved for evaluation and never trained on, drawn at random by `run.seed`.
        #[unit = "problems"]
        held_out: usize = 100;
        /// Separate source of the held-out problems. Its questions are removed from the training data. `filter`
        /// and `limit` don't apply to it.
        held_out_source: Option<String> = None;
        /// Shuffle the problems anew in every epoch. false: keep the order of the file.
        shuffle: bool = true;
        /// Draw the prompts so that all right answers come equally often in every step, for problems that are answered
        /// with few labels. With unequal shares a model learns to give the commonest label to every problem.
        balance_labels: bool = false;
        /// Number of passes over the training problems. The run ends after them, or after run.steps if that comes
        /// first. Unset: run.steps alone decides.
        #[unit = "epochs"]
        #[range = 1e-6..=1e6]
        epochs: Option<f64> = None;
        /// Minimum length of a prompt. Shorter ones are skipped and counted.
        #[unit = "tokens"]
        min_prompt_tokens: u32 = 0;
        /// Maximum length of a prompt. Longer ones are skipped and counted. 0: no limit.
        #[unit = "tokens"]
        max_prompt_tokens: u32 = 512;
        /// Keep only problems whose pass rate under the base model is in this range, such as `[0.1, 0.9]`: there
        /// is nothing to learn from those that it always or never solves. The others are skipped and counted. The
        /// rate is measured before step 1 with 4 completions of each training problem, judged by eval.reward, and
        /// stored in `pass-rates` beside the runs, for every run with the same model, problems and sampling.
        /// Unset: keep all.
        pass_rate: Option<Shares> = None;
    }
}

section! {
    /// How completions are sampled for training.
    SamplingSection {
        /// Sampling temperature; training needs one above 0. At 1 a small model rarely answers correctly, so it
        /// has little to learn from.
        #[range = POSITIVE, "greedy completions of one prompt are all the same, and nothing is learnt"]
        temperature: f64 = 0.7;
        /// Sample from the smallest set of most likely tokens whose probabilities add up to this. 1: off.
        #[range = positive_to(1.0)]
        top_p: f64 = 1.0;
        /// Sample from this many most likely tokens. 0: off.
        #[unit = "tokens"]
        top_k: u32 = 0;
        /// Sample only from tokens with at least this probability, relative to the most likely token. 0: off.
        #[range = 0.0..1.0]
        min_p: f64 = 0.0;
        /// Maximum length of a completion (the paper: 3584). Unset: derived from the model and the problems.
        #[reload = Learner]
        #[unit = "tokens"]
        #[range = 1..=MAX_TOKENS]
        max_tokens: Option<u32> = None;
        /// Stop strings. A completion ends when its text contains one of them.
        #[check = stop_strings]
        stop: Vec<String> = Vec::new();
        /// Tokens that end a completion, in addition to the model's own.
        #[unit = "token ids"]
        #[check = stop_tokens]
        stop_token_ids: Vec<u32> = Vec::new();
        /// Every completion is one of these texts, such as `["yes", "no"]`. A model that thinks does so freely first.
        choices: Vec<String> = Vec::new();
        /// Every completion matches this regular expression as a whole.
        regex: Option<String> = None;
        /// Every completion is JSON that fits this JSON schema: a file, or the schema itself.
        schema: Option<String> = None;
        /// Calls of functions fit the functions' schemas; what stands around them may be any text.
        tool_schemas: bool = false;
    }
}

section! {
    /// A program that talks to the model, with tools, in games or as an agent, and rewards what came of it
    /// (docs/environments.md). Without a command there is none.
    EnvironmentSection {
        /// The program and its arguments. It runs in the folder where tina is started, and gets each row of `[data]`
        /// as its task. A file that isn't in that folder is looked for beside the config.
        command: Vec<String> = Vec::new();
        /// Number of processes, each of which plays one episode at a time.
        #[unit = "processes"]
        #[range = 1..=4096]
        processes: u32 = 16;
        /// Time limit for an episode, waiting for the model included. A process that exceeds it is killed and
        /// restarted, and the episode is not judged.
        #[unit = "s"]
        #[range = positive_to(86_400.0)]
        timeout_s: f64 = 600.0;
        /// Additional time for a process to start, up to its first answer.
        #[unit = "s"]
        #[range = positive_to(86_400.0)]
        start_timeout_s: f64 = 60.0;
        /// Maximum number of calls of the model in an episode. Further ones are refused.
        #[unit = "calls"]
        #[range = 1..=65_536]
        max_calls: u32 = 32;
        /// Maximum length of a conversation, everything that the model reads and writes in it. The learner's memory
        /// follows from it.
        #[unit = "tokens"]
        #[range = 2..=MAX_TOKENS]
        max_tokens: u32 = 2048;
    }
}

choices! {
    /// The loss, by name: `docs/algorithms.md` has the formulas.
    LossName {
        /// Clipped ratio of each token; mean over a completion's tokens, then over completions.
        Grpo = "grpo",
        /// The same, summed over all tokens and divided by what they can be at most.
        DrGrpo = "dr_grpo",
        /// The same as a mean over a group's tokens, then over groups.
        Bnpo = "bnpo",
        /// The same as a mean over all tokens of the batch, clipped higher above.
        Dapo = "dapo",
        /// Clipped ratio of each completion.
        Gspo = "gspo",
        /// Log-probs with a clipped weight.
        Cispo = "cispo",
        /// Log-probs against the mean of the group's others.
        Rloo = "rloo",
        /// Clipped ratio of each token, advantages normalised over the batch.
        ReinforcePp = "reinforce_pp",
    }
}

choices! {
    /// How rewards become advantages.
    Advantage {
        /// Relative to the group's mean, in units of its standard deviation.
        Group = "group",
        /// Relative to the group's mean.
        Unscaled = "unscaled",
        /// Relative to the group's mean, in units of the standard deviation of the batch's rewards.
        Batch = "batch",
        /// Relative to the mean of the group's others.
        LeaveOneOut = "leave_one_out",
        /// Relative to the group's mean, in units of the standard deviation of these differences
        /// over the batch.
        Whitened = "whitened",
    }
}

choices! {
    /// How several rewards are put together.
    RewardAggregation {
        /// Their sum is compared within a group.
        SumThenNormalize = "sum_then_normalize",
        /// Each is compared within a group, and the results are added.
        NormalizeThenSum = "normalize_then_sum",
    }
}

choices! {
    /// How the divergence from the base model is estimated.
    KlEstimator {
        /// The difference of log-probs.
        K1 = "k1",
        /// Half its square.
        K2 = "k2",
        /// Never negative, and unbiased.
        K3 = "k3",
    }
}

choices! {
    /// Where the KL divergence from the base model enters.
    KlIn {
        /// As a term of the loss.
        Loss = "loss",
        /// Subtracted from the reward.
        Reward = "reward",
    }
}

choices! {
    /// How to correct for tokens that were sampled by another policy.
    Importance {
        /// Only by the clipping of the loss.
        None = "none",
        /// One weight per token.
        Token = "token",
        /// One weight per completion.
        Sequence = "sequence",
    }
}

choices! {
    /// What to do with importance weights beyond the limit.
    ImportanceMode {
        /// They are lowered to the limit.
        Truncate = "truncate",
        /// Their tokens are masked out.
        Mask = "mask",
    }
}

section! {
    /// The training algorithm: GRPO and its variants.
    #[reload = Learner]
    AlgorithmSection {
        /// Name of the loss (docs/algorithms.md). It defines the loss per token, how it is averaged, and the
        /// defaults of advantage, clip_low and clip_high.
        loss: LossName = LossName::Grpo;
        /// How rewards become advantages. `group`: (reward - mean) / (std + 1e-4) over the completions of a
        /// prompt; `unscaled`: reward - mean; `batch`: (reward - mean) / standard deviation of all rewards of the
        /// step; `leave_one_out`: reward - mean of the prompt's other completions; `whitened`: reward - mean,
        /// normalised over the step. Unset: the loss's default.
        advantage: Option<Advantage> = None;
        /// How several rewards are put together. `sum_then_normalize`: the completions of a prompt are compared by
        /// the weighted sum of their rewards, in which one with large differences drowns the others.
        /// `normalize_then_sum`: they are compared by each reward alone, in units of its standard deviation, and the
        /// results are added with the weights (GDPO); advantage is then applied to that, and its default is
        /// `whitened`.
        multi_objective_aggregation: RewardAggregation = RewardAggregation::SumThenNormalize;
        /// Prompts per step. The completions of one prompt form a group.
        #[reload = Nobody]
        #[unit = "prompts"]
        #[range = 1..=MAX_PROMPTS]
        prompts_per_step: u32 = 8;
        /// Completions per prompt, i.e. the group size (the paper: 4).
        #[reload = Nobody]
        #[unit = "completions"]
        #[range = 2.., "an advantage is relative to the group's others"]
        completions_per_prompt: u32 = 8;
        /// The ratio of new to old probability is clipped below at 1 - clip_low. Unset: the loss's default.
        #[range = 0.0..=1.0]
        clip_low: Option<f64> = None;
        /// The ratio is clipped above at 1 + clip_high. Unset: the loss's default.
        #[range = 0.0..]
        clip_high: Option<f64> = None;
        /// Weight of the KL divergence from the base model (the paper: 0.04). 0: off, which saves the base
        /// model's forward pass.
        #[range = 0.0..]
        kl_beta: f64 = 0.0;
        /// Estimator of the KL divergence. `k1`: difference of the log-probs; `k2`: half its square; `k3`:
        /// unbiased and never negative.
        kl_estimator: KlEstimator = KlEstimator::K3;
        /// Where the KL divergence enters. `loss`: as a term of the loss; `reward`: summed over a completion and
        /// subtracted from its reward.
        kl_in: KlIn = KlIn::Loss;
        /// Importance weights that correct for tokens sampled by an older policy (max_staleness). The clipped
        /// ratio is then relative to the learner's policy at the start of the step, and the ratio of that policy
        /// to the one that sampled is the weight: per token (`token`) or per completion (`sequence`). `none`: no
        /// weights.
        importance: Importance = Importance::None;
        /// Upper limit of an importance weight.
        #[range = 1.0..=1e6]
        importance_cap: f64 = 2.0;
        /// `truncate`: lower larger weights to importance_cap; `mask`: mask out tokens whose weight is above
        /// importance_cap or below 1 / importance_cap.
        importance_mode: ImportanceMode = ImportanceMode::Truncate;
        /// Optimiser updates per batch.
        #[range = 1..]
        iterations: u32 = 1;
        /// How many steps old the policy that sampled a token may be when the token is trained on. 0: sampling
        /// and training alternate, and the run is reproducible byte for byte. Above 0: workers sample up to this
        /// many steps ahead while the learner trains (docs/algorithms.md describes the corrections).
        #[resume = may_change]
        #[reload = Workers]
        #[unit = "steps"]
        #[range = ..=64]
        max_staleness: u64 = 0;
        /// If all completions of a prompt get the same reward, there is nothing to learn from them: replace the
        /// prompt by another one, up to this many times (DAPO's dynamic sampling, arXiv 2503.14476, section 3.2).
        /// Rewards that are given to a group as a whole don't count here. 0: never.
        #[reload = Nobody]
        max_resamples: u32 = 0;
        /// Leave completions that were truncated by the token limit out of the loss.
        mask_truncated: bool = false;
    }
}

choices! {
    /// Where the examples of a warm-up come from.
    ExampleSource {
        /// The right answers of the problems.
        Answers = "answers",
        /// Completions of the model that were right.
        Own = "own",
    }
}

section! {
    /// Examples before rewards: the first steps of a run learn from right answers by the usual supervised loss, and
    /// the steps after them from rewards. Where answers are labels or extracts, this is the quickest way to the
    /// first rewards. Where they have to be worked out, it teaches to guess.
    #[reload = Learner]
    SftSection {
        /// How many of the run's first steps learn from examples. 0: none. run.steps: all, which is supervised
        /// fine-tuning. Few are best: a model that has seen many examples explores less afterwards.
        #[unit = "steps"]
        steps: u64 = 0;
        /// `answers`: the example for each prompt of a step is its right answer (data.answer_field). `own`: it is an
        /// answer of the model itself that eval.reward finds right. With data.pass_rate these were sampled before the
        /// run; without it each step samples its prompts as always, and all right completions are examples. A prompt
        /// that the model has no right answer to teaches nothing in its step.
        from: ExampleSource = ExampleSource::Answers;
        /// Field with worked solutions that are the examples instead of the bare answers. Calculator marks such as
        /// `<<48/2=24>>` are left out, and a last line `#### 72` becomes `The answer is 72.`
        solution_field: Option<String> = None;
        /// Learning rate of the first of these steps. Unset: twice learner.lr, or ten times if it falls.
        #[range = positive_to(1.0)]
        lr: Option<f64> = None;
        /// The rate rises to its value during so many first steps. A trained adapter (lora.init_from) needs some, or the
        /// first step undoes much of what it has learned.
        #[unit = "steps"]
        ramp_steps: u64 = 0;
        /// Final learning rate of these steps, as a fraction of `lr`: it falls in a straight line. 1: it stays the same.
        #[range = 0.0..=1.0]
        min_lr_ratio: f64 = 1.0;
    }
}

section! {
    /// A model that teaches: the policy samples, the teacher reads it, and tokens that the teacher finds likelier become
    /// likelier (on-policy distillation). It helps where rewards are rare, beside them or without any. There is a
    /// teacher as soon as `source`, `url`, `adapter` or `system_prompt` is set.
    #[reload = Learner]
    TeacherSection {
        /// A larger model with the same vocabulary, written like model.source. Unset: the run's own model, which takes no
        /// more memory.
        #[check = teacher_source]
        source: Option<String> = None;
        /// Folder of an adapter that the teacher has, in Tina's or PEFT's format, relative to the config file.
        adapter: Option<String> = None;
        /// URL of a server that computes the teacher's log-probs, such as `http://127.0.0.1:8000/v1`, instead of source
        /// and adapter. It needs OpenAI's API, with log-probs of prompts: vLLM, SGLang and `tina serve` have them. The
        /// coordinator and the learner ask it.
        #[resume = may_change]
        #[check = server_url]
        url: Option<String> = None;
        /// Name of the teacher at that server. Unset: the server's only model.
        model: Option<String> = None;
        /// Environment variable with the server's key. Unset: it needs none.
        #[resume = may_change]
        key_env: Option<String> = None;
        /// System message that only the teacher reads, in place of data.system_prompt: instructions, hints or examples that
        /// the policy is to learn to do without. A prompt with a system message of its own keeps it.
        system_prompt: Option<String> = None;
        /// Each token's advantage gets this times the difference of the log-probs of teacher and policy.
        #[range = positive_to(1e3)]
        weight: f64 = 1.0;
    }
}

section! {
    /// The optimiser (AdamW with linear warm-up and cosine decay) and the learner's resources.
    #[reload = Learner]
    LearnerSection {
        /// `cpu` or `cuda:N`.
        #[resume = may_change]
        #[reload = Nobody]
        #[check = device]
        device: String = String::from("cpu");
        /// Peak learning rate (the paper: 1e-6). Unset: derived from the model.
        #[range = positive_to(1.0)]
        lr: Option<f64> = None;
        /// Final learning rate of the cosine decay, as a fraction of lr.
        #[range = 0.0..=1.0]
        min_lr_ratio: f64 = 0.1;
        /// Number of steps in which the learning rate rises to `lr`. Not related to `[sft]`. Unset: a tenth of schedule_steps.
        #[resume = may_change]
        #[unit = "steps"]
        warmup_steps: Option<u64> = None;
        /// Length of the learning rate schedule, linear warm-up included. It begins after the steps of `[sft]`,
        /// which have a rate of their own. Unset: the rest of run.steps (the paper: twice that).
        #[resume = may_change]
        #[unit = "steps"]
        #[range = 1..]
        schedule_steps: Option<u64> = None;
        /// AdamW's decay rate of the first moment.
        #[range = 0.0..1.0]
        beta1: f64 = 0.9;
        /// AdamW's decay rate of the second moment.
        #[range = 0.0..1.0]
        beta2: f64 = 0.999;
        /// AdamW's epsilon, added to the denominator.
        #[range = positive_to(1.0)]
        eps: f64 = 1e-8;
        /// AdamW's decoupled weight decay.
        #[range = 0.0..=1e3]
        weight_decay: f64 = 0.0;
        /// Clip gradients to this global norm. 0: off.
        #[range = 0.0..]
        max_grad_norm: f64 = 1.0;
        /// Maximum number of tokens per forward and backward pass; a longer sequence gets a pass of its own. On a CPU,
        /// prompts with a long common beginning may take four times its length. Changes the gradient only by rounding.
        /// Unset: 1024, and on a GPU up to 16384, as far as the activations fit into half of its memory beside the model.
        #[resume = may_change]
        #[unit = "tokens"]
        #[range = 1..]
        micro_batch_tokens: Option<u32> = None;
        /// Target for the learner's total memory on its device. As many layers as fit keep their activations for
        /// the backward pass; the others recompute them (less memory, more time, the same gradient). 0: all
        /// layers recompute. Unset: at most half of the available memory, and on a GPU all that workers leave. On a
        /// CPU, half of the rest holds activations of a worker in the same process, which the learner then reuses.
        #[resume = may_change]
        #[unit = "MB"]
        memory_mb: Option<u32> = None;
        /// Save a checkpoint every n steps. In a warm-up, whose steps are quickly repeated, n is at least 10.
        #[resume = may_change]
        #[unit = "steps"]
        #[range = 1..]
        checkpoint_every: u64 = 1;
        /// Processes that compute the gradient of a step together, including the learner (rank 0). The result has
        /// the same bits as with one process, if all ranks run the same arithmetic. A missing rank only costs
        /// time.
        #[resume = may_change]
        #[unit = "processes"]
        #[range = 1..=256]
        ranks: u32 = 1;
        /// Devices of the additional ranks to start on this machine. With fewer than ranks - 1, or `[]`, start
        /// the others by hand (`tina learner-rank`). Unset: start all of them, on the CPU or on the GPUs after
        /// learner.device.
        #[resume = may_change]
        #[reload = Nobody]
        #[check = devices]
        rank_devices: Option<Vec<String>> = None;
        /// Address and port where a learner started on this machine listens for other ranks. Port 0: any free
        /// port. Addresses other than loopback require a token and TLS.
        #[resume = may_change]
        #[reload = Nobody]
        ranks_listen: String = String::from("127.0.0.1:0");
        /// After finishing its own share of a step, the learner waits for another rank for as long as that share
        /// took, plus this time. Then it computes that rank's share itself.
        #[resume = may_change]
        #[unit = "s"]
        #[range = positive_to(1e9)]
        rank_timeout_s: f64 = 60.0;
        /// Has no effect: gradients always come over gRPC. Older configs may contain it.
        #[resume = may_change]
        rank_transport: AdapterTransport = AdapterTransport::Grpc;
    }
}

section! {
    /// A rollout worker that the coordinator starts on this machine.
    WorkerSection {
        /// `cpu` or `cuda:N`.
        #[check = device]
        device: String = String::from("cpu");
        /// Sequences decoded at the same time. Unset: rollout.slots.
        #[unit = "sequences"]
        #[range = 1..=MAX_SLOTS]
        slots: Option<u32> = None;
    }
}

choices! {
    /// When a worker switches to a new adapter, and what happens to running samples.
    AdapterSwap {
        /// After they have finished.
        Drain = "drain",
        /// Between two decoding steps; they keep their KV cache.
        Keep = "keep",
        /// Between two decoding steps; their KV cache is recomputed.
        Recompute = "recompute",
    }
}

section! {
    /// The rollout workers, which sample completions.
    RolloutSection {
        /// Workers to start on this machine, each `{ device = "cpu" or "cuda:N", slots = N }`. Empty: start all
        /// workers by hand (`tina rollout-worker`).
        workers: Vec<WorkerSection> =
            vec![WorkerSection { device: String::from("cpu"), slots: None }];
        /// Run the learner and the first worker on its device in one process, with one copy of the model. They compute in
        /// turns. Doesn't apply with algorithm.max_staleness above 0, several learner.ranks, client certificates, or
        /// adapter_transport = "nccl".
        share_model: bool = true;
        /// Sequences that a worker decodes at the same time. If a worker that is started by hand sets `--slots`, the
        /// smaller value applies.
        #[unit = "sequences"]
        #[range = 1..=MAX_SLOTS]
        slots: u32 = 64;
        /// Upper limit when slots are added automatically: their number grows while all are in use and the KV
        /// cache is less than 60 % full, and shrinks when it is more than 90 % full. Unset: 4 times the worker's
        /// slots.
        #[unit = "sequences"]
        #[range = 1..=MAX_SLOTS]
        max_slots: Option<u32> = None;
        /// KV cache memory of a worker. Samples that don't fit wait, or are preempted and continued
        /// later with the same tokens. Unset: half of the memory available when the model is loaded, and on a GPU all that
        /// the learner leaves.
        #[unit = "MiB"]
        #[range = 1..=0xffff_ffff]
        kv_memory_mb: Option<u64> = None;
        /// When a worker switches to a new adapter. `drain`: after all running samples have finished. `keep`:
        /// between two decoding steps; running samples keep their KV cache, and each completion records which
        /// policy version sampled which tokens. `recompute`: as `keep`, but the KV cache is first recomputed with
        /// the new adapter. Evaluations, and all samples of a run without algorithm.max_staleness, always finish
        /// with the adapter that they started with. Unset: `keep` if algorithm.max_staleness is above 0, else
        /// `drain`.
        #[reload = Workers]
        adapter_swap: Option<AdapterSwap> = None;
    }
}

section! {
    /// Evaluation on the held-out problems.
    EvalSection {
        /// Number of held-out problems to evaluate on. Unset: all of data.held_out. 0: no evaluation.
        #[unit = "problems"]
        problems: Option<usize> = None;
        /// Evaluate before the first step.
        before: bool = true;
        /// Evaluate after the last step.
        after: bool = true;
        /// Also evaluate every n steps. 0: never.
        #[unit = "steps"]
        every: u64 = 0;
        /// End the run when this many evaluations in a row were no better than the best one before, or when all
        /// answers are right. 0: never.
        #[resume = may_change]
        #[unit = "evaluations"]
        patience: u32 = 0;
        /// Completions per problem. Accuracy is the mean over completions and problems. Greedy completions are
        /// all the same, so more than 1 needs a temperature above 0.
        #[unit = "completions"]
        #[range = 1..]
        samples: u32 = 1;
        /// Sampling temperature. 0: greedy.
        #[range = 0.0..]
        temperature: f64 = 0.0;
        /// As sampling.top_p. Unset: its value.
        #[range = positive_to(1.0)]
        top_p: Option<f64> = None;
        /// Maximum length of a completion. Unset: sampling.max_tokens.
        #[unit = "tokens"]
        #[range = 1..=MAX_TOKENS]
        max_tokens: Option<u32> = None;
        /// Name of the reward that decides whether an answer is correct (a value of 1). Unset: the first of kind
        /// `accuracy`, `boxed` or `numeric`, else the first reward.
        reward: Option<String> = None;
    }
}

choices! {
    /// How a new adapter reaches workers on other GPUs of the learner's machine.
    AdapterTransport {
        /// Over gRPC, as for all other workers.
        Grpc = "grpc",
        /// By a broadcast from the learner.
        Nccl = "nccl",
    }
}

section! {
    /// Connections between the processes: addresses, authentication and timeouts.
    ClusterSection {
        /// Address and port where the coordinator listens. Port 0, or the default port if it is taken: any free
        /// port. Addresses other than loopback require TLS and a token (or mutual TLS); see `docs/security.md`.
        listen: String = String::from(DEFAULT_ADDRESS);
        /// Address at which other machines reach this one, `HOST` or `HOST:PORT`, if `listen` is a wildcard
        /// address such as 0.0.0.0. It is written to the run's folder, where `tina rollout-worker --run DIR`
        /// finds it.
        advertise: Option<String> = None;
        /// Port of the run's web page (`docs/reports.md`), on the address of `listen` and with the same security
        /// rules. If it is taken: any free port. 0: no page.
        #[range = 0..=65535]
        page_port: u32 = 7460;
        /// Start the learner and rollout.workers on this machine. false: start all roles by hand.
        launch: bool = true;
        /// File with the cluster's secret, relative to the config file. Unset: the environment variable
        /// TINA_TOKEN. The tokens of single roles are derived from it (`tina token`).
        token_file: Option<String> = None;
        /// The coordinator's certificate chain (PEM), relative to the config file.
        tls_cert: Option<String> = None;
        /// Private key of tls_cert (PEM).
        tls_key: Option<String> = None;
        /// Certificate authority (PEM) with which roles started by the coordinator verify its certificate. Unset:
        /// tls_cert itself.
        tls_ca: Option<String> = None;
        /// Certificate authority (PEM) of the clients. If set, clients must present a certificate that it signed
        /// and that names their role (mutual TLS; `tina certs` creates both).
        tls_client_ca: Option<String> = None;
        /// Folder with the client certificates and keys that launched roles and commands present for mutual TLS:
        /// `worker.pem`, `worker.key` and so on, as written by `tina certs`. Unset: the folder of tls_client_ca.
        tls_client_dir: Option<String> = None;
        /// Allow addresses other than loopback without TLS. A token is still required.
        insecure: bool = false;
        /// Interval between heartbeats.
        #[unit = "ms"]
        #[range = 100..]
        heartbeat_ms: u32 = 1000;
        /// A worker without a heartbeat for this long is considered lost, and its samples are reassigned.
        #[unit = "s"]
        worker_timeout_s: f64 = 30.0;
        /// A worker that takes longer than this to load a new adapter is considered lost.
        #[unit = "s"]
        #[range = POSITIVE]
        sync_timeout_s: f64 = 120.0;
        /// The run fails if there is no learner or no worker with its model loaded after this time, or if it is
        /// later blocked for this long because one is missing.
        #[unit = "s"]
        #[range = POSITIVE]
        start_timeout_s: f64 = 1800.0;
        /// If a worker makes no progress on any of its samples for this long, they are also given to idle
        /// workers. The first result counts.
        #[unit = "s"]
        #[range = POSITIVE]
        stall_timeout_s: f64 = 20.0;
        /// A worker or learner that is alive but makes no progress on any of its work for this long is told to
        /// exit. Must be longer than the longest single pass over a completion.
        #[unit = "s"]
        #[range = POSITIVE]
        progress_timeout_s: f64 = 600.0;
        /// How workers get a new adapter. `grpc`: from the coordinator; over loopback, a large one (74 MB) takes
        /// a fraction of a second. `nccl`: by a broadcast from the learner to workers on other GPUs of its
        /// machine, and over gRPC for all others or if NCCL fails. Worth trying with larger adapters or busy
        /// CPUs.
        adapter_transport: AdapterTransport = AdapterTransport::Grpc;
    }
}

section! {
    /// Price and budget of the run.
    CostSection {
        /// Price of all machines of the run together.
        #[unit = "USD per hour"]
        #[range = 0.0..]
        usd_per_hour: f64 = 0.0;
        /// Budget. The run ends before it costs more, in the same way as with `run.max_hours`.
        #[unit = "USD"]
        #[range = POSITIVE]
        budget_usd: Option<f64> = None;
    }
}
