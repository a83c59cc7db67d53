//! Every section and key of the config, with its default, unit and range.
//!
//! A key is declared here and nowhere else; `docs/keys.md` is made from this file.
//!
//! Keys that select or format examples declare nothing that they invalidate, because a start compares
//! the examples themselves.

use tina_base::device::DeviceName;
use tina_config_schema::{Arguments, POSITIVE, choices, positive_to, section};
use tina_model_files::{ContextScaling, Dtype, LongerContext, LoraModule, YarnFrom};
use tina_reward::task::TaskName;

use super::rules::{
    DEFAULT_ADDRESS, MAX_PROMPTS, MAX_SLOTS, MAX_TOKENS, Shares, folder_name, model_source,
    modules, repairs, server_url, stop_strings, stop_tokens, store, teacher_source,
};

choices! {
    /// An experiment tracker that displays training curves.
    Tracker {
        /// TensorBoard, and programs that read its event files, such as trackio.
        TensorBoard = "tensorboard",
        /// Weights & Biases, through the Python package `wandb`.
        Wandb = "wandb",
    }
}

section! {
    /// The run's name and length, and which adapters it keeps on disk.
    #[change = Operational]
    RunSection {
        /// Name of the run. Its folder is `dir/name`.
        #[check = folder_name]
        #[public = Text]
        name: String;
        /// Parent folder of all runs, relative to the current folder.
        dir: String = String::from("runs");
        /// Random seed of the whole run: adapter initialisation, prompts, sampling, dropout.
        #[change = Fork(Samples)]
        #[reload = Both]
        seed: u64 = 42;
        /// Number of training steps, each on one batch of prompts. If data.epochs is set and this
        /// key is 0 or unset, the number of steps is computed from data.epochs.
        #[change = Resume]
        #[live = true]
        #[unit = "steps"]
        steps: u64 = 100;
        /// Keep the adapter of every n-th step on disk. 0: keep only the newest ones (keep_last).
        #[change = Bookkeeping]
        #[unit = "steps"]
        keep_every: u64 = 10;
        /// Number of newest adapters to keep on disk.
        #[change = Bookkeeping]
        #[unit = "steps"]
        #[range = 1..]
        keep_last: u64 = 2;
        /// End the run after this many consecutive steps without a learning signal, and report the
        /// cause: all completions were truncated, none could be scored, or every group had zero
        /// advantage. 0: never.
        #[change = Resume]
        #[unit = "steps"]
        max_steps_without_signal: u64 = 20;
        /// How long a step or evaluation waits for a reward or environment that is down. Then the run
        /// ends without training on the step, and `--resume` continues it.
        #[change = Bookkeeping]
        #[unit = "s"]
        #[range = positive_to(604_800.0)]
        max_reward_outage_s: f64 = 300.0;
        /// Wall-time limit of the run, summed over all restarts. The run ends in time for a last
        /// evaluation, and at the latest 30 s after the limit; `--resume` with a higher limit continues it.
        #[change = Bookkeeping]
        #[live = true]
        #[unit = "hours"]
        #[range = POSITIVE]
        max_hours: Option<f64> = None;
        /// Number of CPU threads on this machine. The learner and the workers that the run starts divide
        /// them among those that are computing. Unset: one for each available CPU, or RAYON_NUM_THREADS in
        /// each process. Processes that you start by hand ignore this key (docs/cpu.md).
        #[range = 1..=4096]
        threads: Option<u32> = None;
        /// Experiment trackers to log metrics to. Each gets a subfolder of the run's folder. `wandb`
        /// needs the Python package of that name (docs/trackers.md).
        #[change = Bookkeeping]
        trackers: Vec<Tracker> = Vec::new();
        /// Remote storage for checkpoints, adapters and the journal (the run's event log), so that
        /// the run survives the loss of this machine: `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`,
        /// `az://CONTAINER/PREFIX`, or the absolute path of a shared folder. With it, `--resume`
        /// works on any machine, and remote workers fetch adapters from there (docs/clusters.md).
        #[check = store]
        store: Option<String> = None;
    }
}

section! {
    /// The base model. Its weights stay frozen.
    #[change = Never]
    #[reload = Both]
    ModelSection {
        /// `hf:ORG/NAME[@REV]` (Hugging Face hub), `wheel:PACKAGE==VERSION` (a GGUF file in a Python package), a
        /// folder in Hugging Face layout, or a `.gguf` file. Paths are relative to the config file.
        #[check = model_source]
        #[public = Location]
        source: String;
        /// Data type of the base weights, in memory and in matmuls (accumulation is in f32).
        /// `auto`: bf16, or f32 on a CPU if the model is stored in f32 or f16. A CPU without bf16
        /// instructions uses integers of at least as many bits instead. It keeps a quantized model
        /// quantized, and so does a CPU with AMX. `q8_0`, `q4_1` and `q4_0` are GGUF's quantization formats, with 8, 5 and 4.5
        /// bits per weight, for GPUs with little memory; the weights are quantized when they are
        /// loaded. `w8a8` quantizes both weights and activations to 8 bits, which is faster on a CPU with VNNI
        /// instructions but no AMX; GPUs don't support it. `f16` needs the PyTorch backend, where `auto`
        /// chooses it for a GPU without bf16, such as a T4. A model that overflows in it falls back to f32.
        dtype: Dtype = Dtype::Auto;
        /// `torch` moves the learner, its ranks and the listed workers to the PyTorch backend, each on
        /// the hardware that the config names: `cuda:1` becomes `torch:cuda:1`. `auto`: the name of
        /// each device decides, and `cuda:N` uses PyTorch only if Tina's own kernels don't support the
        /// card or the model.
        #[change = Operational]
        #[reload = Nobody]
        backend: Backend = Backend::Auto;
        /// Extends the context to this length, if the model's own is shorter (docs/long-context.md). The same
        /// holds for teacher.source. Unset: that of the adapter of lora.init_from, or else
        /// `max_position_embeddings` of the model.
        #[change = Fork(Samples, Evaluations, PassRates)]
        #[unit = "tokens"]
        #[range = 1..=MAX_TOKENS]
        context_length: Option<u32> = None;
        /// How RoPE is adapted where model.context_length extends the context. `yarn`: YaRN, by the ratio of the
        /// two lengths. `none`: not at all, as if only `max_position_embeddings` were raised. Unset: `yarn`.
        #[change = Fork(Samples, Evaluations, PassRates)]
        rope_scaling: Option<ContextScaling> = None;
        /// The original length that YaRN extends. `native`: the context that the model was pretrained for, which
        /// is 32,768 tokens for Qwen3, and otherwise its `max_position_embeddings`. Unset: `native`.
        #[change = Fork(Samples, Evaluations, PassRates)]
        yarn_from: Option<YarnFrom> = None;
    }
}

impl ModelSection {
    pub fn longer_context(&self) -> Option<LongerContext> {
        Some(LongerContext {
            tokens: self.context_length? as usize,
            scaling: self.rope_scaling.unwrap_or(ContextScaling::Yarn),
            yarn_from: self.yarn_from.unwrap_or(YarnFrom::Native),
        })
    }

    pub fn set_longer_context(&mut self, context: Option<LongerContext>) {
        self.context_length = context.and_then(|context| u32::try_from(context.tokens).ok());
        self.rope_scaling = context.map(|context| context.scaling);
        self.yarn_from = context.map(|context| context.yarn_from);
    }

    /// A stored config states how its context was extended, so that it keeps its meaning.
    pub(crate) fn fill_yarn_from(&mut self) {
        if self.context_length.is_some() {
            self.yarn_from.get_or_insert(YarnFrom::Native);
        }
    }
}

choices! {
    /// What computes the model on the devices of a config.
    Backend {
        /// Each device's name decides.
        Auto = "auto",
        /// PyTorch, on every device.
        Torch = "torch",
    }
}

section! {
    /// The LoRA adapter that is trained. Rank and alpha default to the values of the Tina paper.
    #[change = Never]
    #[reload = Both]
    LoraSection {
        /// Rank of the adapter.
        #[range = 1..=4096]
        rank: u32 = 32;
        /// The adapter's update is scaled by alpha / rank.
        #[range = positive_to(1e6)]
        alpha: f64 = 128.0;
        /// Dropout probability of the adapter's inputs during training (the paper: 0.05). Above 0,
        /// the learner's log-probs differ from the sampler's.
        #[change = Fork]
        #[range = 0.0..=0.999]
        dropout: f64 = 0.0;
        /// Scale the adapter's update by alpha / sqrt(rank) instead of alpha / rank
        /// (rank-stabilised LoRA).
        rslora: bool = false;
        /// Linear layers that get an adapter.
        #[check = modules]
        target_modules: Vec<LoraModule> = LoraModule::ALL.to_vec();
        /// Folder of an existing adapter to start from, in Tina's or PEFT's format, relative to the config file.
        /// The learner reads it when the run begins; the keys above must match it. Unset: a new adapter, which at
        /// first leaves the model's output unchanged.
        /// `runs/NAME@best` and `runs/NAME@15` name an adapter of a run.
        #[public = Location]
        init_from: Option<String> = None;
    }
}

choices! {
    /// A policy that the run doesn't change.
    FrozenPolicy {
        /// The policy that training starts from.
        Initial = "initial",
        /// The base model without an adapter.
        Base = "base",
    }
}

choices! {
    /// A change to a dataset's valid text, which only `data.repairs` can ask for.
    Repair {
        Backslashes = "backslashes",
        JsonEscapes = "json_escapes",
        Quotes = "quotes",
        Spaces = "spaces",
        MissingValues = "missing_values",
        ExtraHeaders = "extra_headers",
        EndMarkers = "end_markers",
        Literals = "literals",
    }
}

choices! {
    /// What to do with invalid rows.
    BadRows {
        /// An invalid row is an error.
        Fail = "fail",
        /// Invalid rows are skipped and counted.
        Skip = "skip",
    }
}

choices! {
    /// Which reference answers are accepted.
    Answers {
        /// Every answer is accepted.
        Any = "any",
        /// Only parseable mathematical expressions and multiple-choice letters are accepted.
        Parseable = "parseable",
        /// Only plain numbers are accepted.
        Number = "number",
    }
}

section! {
    /// One dataset of a mixture. Unset keys take their values from `[data]`.
    SourceSection {
        /// The dataset's location, written like data.source.
        #[public = Location]
        source: String;
        /// Sampling weight of this source, relative to the others. If no source has a weight, an
        /// epoch contains every example of every source once.
        #[range = 1e-6..=1e6, "to leave a source out, remove it"]
        weight: Option<f64> = None;
        /// Name of the dataset field (column) that holds the question.
        #[public = Text]
        question_field: Option<String> = None;
        /// Name of the dataset field (column) that holds the reference answer.
        #[public = Text]
        answer_field: Option<String> = None;
        /// Name of the dataset field (column) that holds the reasoning trace.
        #[public = Text]
        reasoning_field: Option<String> = None;
        /// Names of the dataset fields that hold context, such as a passage, to place before the
        /// question.
        #[public = Text]
        context_fields: Option<Vec<String>> = None;
        /// Template of the user message.
        #[public = Text]
        prompt_template: Option<String> = None;
        /// Template of the reference answer.
        #[public = Text]
        answer_template: Option<String> = None;
        /// System message.
        #[public = Text]
        system_prompt: Option<String> = None;
        /// Filter conditions, such as `level <= 2`. Dataset rows that don't meet all of them are
        /// skipped.
        #[public = Text]
        filter: Option<Vec<String>> = None;
        /// Which reference answers are accepted.
        answer: Option<Answers> = None;
        /// Maximum number of training examples.
        #[unit = "examples"]
        limit: Option<usize> = None;
    }
}

section! {
    /// The dataset for training and evaluation.
    #[change = Fork]
    DataSection {
        /// `arithmetic:TASK` (built in; tasks: add1, add2, addmix, sub2, mul21, add3); a file (JSON, CSV, Parquet
        /// or another format of `docs/dataset-formats.md`), a folder, or a pattern such as
        /// `part-*.jsonl`, relative to the config file; or a file of a dataset on the Hugging Face
        /// hub, `hf:ORG/NAME[@REV]:PATH`. `{00..09}` in a name stands for a range of files, and
        /// `{00..}` for as many as there are.
        #[public = Location]
        source: Option<String> = None;
        /// A mixture of datasets instead of data.source. Each is a `[[data.sources]]` table with
        /// `source` and an optional sampling `weight` (without weights, an epoch contains every
        /// example once). `question_field`, `answer_field`, `reasoning_field`, `context_fields`, `prompt_template`,
        /// `answer_template`, `system_prompt`, `filter`, `answer` and `limit` override the keys of
        /// `[data]` for that source.
        sources: Vec<SourceSection> = Vec::new();
        /// Field with the question. `a.b` is a field of a nested object, `a.0` an item of a list. If no row has a
        /// field `question`, common names are tried; `docs/dataset-formats.md` lists the main ones.
        #[public = Text]
        question_field: String = String::from("question");
        /// Several fields that form the question together, instead of question_field, such as the
        /// features of a table. Each field that has a value becomes a line `name: value`.
        #[public = Text]
        question_fields: Vec<String> = Vec::new();
        /// Field with the reference answer (the target). It is looked up like question_field. Pure
        /// distillation also trains on rows without one, and `""` reads none.
        #[public = Text]
        answer_field: String = String::from("answer");
        /// Several fields that form the target together, instead of answer_field: the fields of a
        /// `record`, one flag for each label of `labels`, or the references of `text` and `rewrite`.
        #[public = Text]
        answer_fields: Vec<String> = Vec::new();
        /// Field with the reasoning trace (chain of thought), as a text or a list of steps. SFT trains
        /// on it in the model's think tags, before the answer. A source with an answer_field of its
        /// own doesn't inherit it.
        #[public = Text]
        reasoning_field: Option<String> = None;
        /// The kind of target, which decides how it is read, written and measured; see
        /// `docs/tasks.md`. Unset: the target is used as it is written, and only the rewards measure it.
        task: Option<TaskName> = None;
        /// Fields with context, such as a passage, which is placed before the question in the
        /// prompt. Unset: fields with the common names that `docs/dataset-formats.md` lists; `[]`:
        /// none.
        #[public = Text]
        context_fields: Option<Vec<String>> = None;
        /// Template of the user message. `{question}` is replaced by the question and `{field}` by
        /// any field of the row; write `{{` and `}}` for literal braces.
        #[public = Text]
        prompt_template: String = String::from("{question}");
        /// Template of the reference answer, written like prompt_template. For example, `{answer}
        /// {unit}` joins two fields.
        #[public = Text]
        answer_template: String = String::from("{answer}");
        /// Field with a per-row constraint for constrained decoding: a list of choices, a regular
        /// expression or a JSON schema. It replaces sampling.choices, sampling.regex and
        /// sampling.schema.
        #[change = Fork(Samples, Evaluations, PassRates)]
        #[public = Text]
        constraint_field: Option<String> = None;
        /// Field with the tests of a programming problem. If the question doesn't name the function
        /// that they call, its signature is added to the question.
        #[public = Text]
        signature_from: Option<String> = None;
        /// System message. Unset: the chat template's default.
        #[public = Text]
        system_prompt: Option<String> = None;
        /// Format prompts with the chat template. false: the prompt is the plain text.
        chat: bool = true;
        /// File with a chat template (Jinja, as in `transformers`) to use instead of the model's own, relative to
        /// the config file.
        #[public = Location]
        chat_template: Option<String> = None;
        /// Additional variables for the chat template, as in `transformers`: `{ enable_thinking = false }` turns
        /// off Qwen3's thinking.
        #[public = Text]
        chat_template_kwargs: Arguments = Arguments::default();
        /// Everything before `</think>` is reasoning, even if the model leaves out `<think>`, and a completion
        /// without `</think>` has no answer. Set it for a reasoning model whose chat template doesn't open the tag.
        #[change = Fork(Scores, Evaluations, PassRates)]
        require_reasoning: bool = false;
        /// Tools for function calling, for rows that have no tools of their own: a JSON file with a
        /// list in OpenAI's `tools` format, or an MCP server's response to `tools/list`. They are
        /// included in every prompt, so that the model can make tool calls.
        #[public = Location]
        tools: Option<String> = None;
        /// Describe tools by their function signatures instead of their JSON schemas, which takes
        /// far fewer tokens. This suits a model that is fine-tuned on a fixed list of tools. It has
        /// no effect if the model's chat template renders tools itself.
        tool_signatures: bool = false;
        /// Conditions that a row must meet, such as `level <= 2`, `subject == "Algebra"` or `source in ["amc",
        /// "aime"]`; also `!=`, `<`, `>=`, `>`. Other rows are skipped and counted.
        #[public = Text]
        filter: Vec<String> = Vec::new();
        /// Which reference answers are accepted. `any`: all; `parseable`: parseable mathematical
        /// expressions and multiple-choice letters; `number`: plain numbers. Other examples are
        /// skipped and counted; `tina data` shows how answers are classified.
        answer: Answers = Answers::Any;
        /// What to do with invalid rows. `fail`: report the first five with file and line, and stop; `skip`: skip
        /// and count them.
        bad_rows: BadRows = BadRows::Fail;
        /// Repairs for files that are valid, but damaged. Without them, valid text is read as it is, and a
        /// message names the repair that may be needed. `docs/dataset-formats.md` describes each.
        #[check = repairs]
        repairs: Vec<Repair> = Vec::new();
        /// Encoding of text files that are neither UTF-8 nor UTF-16, such as `windows-1250` or `shift_jis`.
        /// Unset: it is detected, and a file is refused if it has too few letters to tell.
        #[public = Text]
        encoding: Option<String> = None;
        /// Maximum number of training examples from each source, sampled with `run.seed` (the first
        /// ones if `shuffle` is false). 0: all.
        #[unit = "examples"]
        limit: usize = 0;
        /// Number of examples held out for evaluation and never trained on, sampled with
        /// `held_out_seed`.
        #[unit = "examples"]
        held_out: usize = 100;
        /// Random seed that selects the held-out examples. Runs with the same value are evaluated on
        /// the same examples. Unset: run.seed.
        held_out_seed: Option<u64> = None;
        /// A separate evaluation dataset to take the held-out examples from. Its questions are
        /// removed from the training data. `filter` and `limit` don't apply to it.
        #[public = Location]
        held_out_source: Option<String> = None;
        /// Conditions for the rows that the held-out examples are taken from, such as `split == "dev"`.
        /// They apply to held_out_source, or else to data.source, whose other rows are trained on.
        #[public = Text]
        held_out_filter: Vec<String> = Vec::new();
        /// Field that puts the rows into groups, such as a template or a database. Whole groups are held
        /// out, and no row of their groups is trained on. A row without a value is a group of its own.
        #[public = Text]
        held_out_by: Option<String> = None;
        /// Shuffle the examples in every epoch. false: keep the order of the file.
        shuffle: bool = true;
        /// Drop rows that repeat an earlier one in their prompt and in all that rewards read, and train on
        /// nothing that is evaluated. false: keep all rows, so a prompt can be both trained on and held out.
        deduplicate: bool = true;
        /// The rows are already tokenized. `input_ids` is the prompt, and no template is applied.
        /// If a row also has `labels`, as in `transformers`, its tokens whose label isn't -100 are
        /// the SFT target, and the prompt ends before the first of them.
        tokenized: bool = false;
        /// Class-balanced sampling: every label occurs equally often in each step. It is for
        /// classification with few labels, where an imbalanced dataset teaches the model to always
        /// predict the majority class.
        balance_labels: bool = false;
        /// Number of passes over the training set. The run ends after them, or after run.steps if
        /// that comes first. Steps on sft.source or sft.filter are added. Unset: only run.steps applies.
        #[change = Resume]
        #[unit = "epochs"]
        #[range = 1e-6..=1e6]
        epochs: Option<f64> = None;
        /// Minimum length of a prompt. Shorter ones are skipped and counted.
        #[unit = "tokens"]
        min_prompt_tokens: u32 = 0;
        /// Maximum length of a prompt. Longer ones are skipped and counted. 0: the model's context
        /// length.
        #[unit = "tokens"]
        max_prompt_tokens: u32 = 512;
        /// Maximum length of a reference answer. Examples with a longer one are skipped and
        /// counted. 0: no limit.
        #[unit = "tokens"]
        max_target_tokens: u32 = 0;
        /// Difficulty filtering: keep only examples whose pass rate before training is in this
        /// range, such as `[0.1, 0.9]`. Examples that are always or never solved give zero
        /// advantage; they are skipped and counted. The pass rate is measured before step 1 with 4
        /// completions per example, scored by eval.reward. It is cached in `pass-rates` next to the
        /// runs, and reused by runs with the same model, dataset and sampling settings. Unset: keep
        /// all.
        #[change = Fork(PassRates)]
        pass_rate: Option<Shares> = None;
        /// The policy that data.pass_rate and `tina try` measure. `initial`: the base model with
        /// the adapter of lora.init_from, if there is one; in a fork, the adapter that it starts from.
        /// `base`: the base model alone.
        #[change = Fork(PassRates)]
        pass_rate_policy: FrozenPolicy = FrozenPolicy::Initial;
    }
}

section! {
    /// How completions are sampled for training.
    #[change = Fork(Samples, Evaluations)]
    SamplingSection {
        /// Sampling temperature; training needs a value above 0.
        #[change = Fork(Samples)]
        #[range = POSITIVE, "greedy completions of one prompt are identical, so all advantages would be zero"]
        temperature: f64 = 0.7;
        /// Nucleus sampling: sample from the smallest set of most likely tokens whose probabilities
        /// add up to top_p. 1: off.
        #[change = Fork(Samples)]
        #[range = positive_to(1.0)]
        top_p: f64 = 1.0;
        /// Top-k sampling: sample only from the k most likely tokens. 0: off.
        #[unit = "tokens"]
        top_k: u32 = 0;
        /// Sample only from tokens with at least this probability, relative to the most likely token. 0: off.
        #[range = 0.0..1.0]
        min_p: f64 = 0.0;
        /// Maximum length of a completion (the paper: 3584). Unset: derived from the model and the
        /// dataset.
        #[change = Fork(Samples)]
        #[reload = Learner]
        #[unit = "tokens"]
        #[range = 1..=MAX_TOKENS]
        max_tokens: Option<u32> = None;
        /// Stop strings. A completion ends when its text contains one of them.
        #[check = stop_strings]
        #[public = Text]
        stop: Vec<String> = Vec::new();
        /// Tokens that end a completion, in addition to the model's own.
        #[unit = "token ids"]
        #[check = stop_tokens]
        stop_token_ids: Vec<u32> = Vec::new();
        /// The special token with which SFT and distillation teach the model to end a reply, such as
        /// `<|endoftext|>`. It also ends a completion. Unset: the chat template's, unless the model was never
        /// trained on that; then one that it knows (docs/sft.md).
        #[public = Text]
        end_token: Option<String> = None;
        /// Constrained decoding: every completion is one of up to 20,000 strings, such as `["yes", "no"]`.
        /// A reasoning model's thinking is not constrained.
        #[change = Fork(Samples, Evaluations, PassRates)]
        #[public = Text]
        choices: Vec<String> = Vec::new();
        /// Constrained decoding: the whole completion matches this regular expression.
        #[change = Fork(Samples, Evaluations, PassRates)]
        #[public = Text]
        regex: Option<String> = None;
        /// Constrained decoding (structured output): every completion is JSON that conforms to this
        /// JSON schema, given as a file or inline.
        #[change = Fork(Samples, Evaluations, PassRates)]
        #[public = JsonOrLocation]
        schema: Option<String> = None;
        /// Constrained decoding of tool calls: each call conforms to its function's schema. Text
        /// outside the calls is not constrained.
        #[change = Fork(Samples, Evaluations, PassRates)]
        tool_schemas: bool = false;
    }
}

section! {
    /// A multi-turn environment: a program that interacts with the model, as an agent with tools or
    /// in a game, and returns a reward for each episode (docs/environments.md). It is enabled by
    /// setting `command`.
    #[change = Fork(Samples, Evaluations)]
    EnvironmentSection {
        /// The program and its arguments. It runs in the current folder, and gets each row of
        /// `[data]` as a task. A file that isn't in the current folder is looked for next to the
        /// config.
        #[public = Command]
        command: Vec<String> = Vec::new();
        /// Number of environment processes. Each runs one episode at a time.
        #[unit = "processes"]
        #[range = 1..=4096]
        processes: u32 = 16;
        /// Time limit of an episode, excluding the time spent waiting for the model. A process that
        /// exceeds it is killed and restarted, and the episode is unscored.
        #[unit = "s"]
        #[range = positive_to(86_400.0)]
        timeout_s: f64 = 600.0;
        /// Additional time for a process to start and send its first response.
        #[unit = "s"]
        #[range = positive_to(86_400.0)]
        start_timeout_s: f64 = 60.0;
        /// Maximum number of model calls (turns) in an episode. Further calls are refused.
        #[unit = "calls"]
        #[range = 1..=65_536]
        max_calls: u32 = 32;
        /// Maximum length of a conversation, counting both prompts and completions. It determines
        /// how much memory the learner needs.
        #[unit = "tokens"]
        #[range = 2..=MAX_TOKENS]
        max_tokens: u32 = 2048;
        /// Model names that mean the policy in the program's requests, besides `tina`. Requests for
        /// other models are refused.
        #[change = Resume]
        #[public = Text]
        model_names: Vec<String> = Vec::new();
        /// Names of your environment variables that the program gets, such as an API key. It gets no
        /// others, except for search paths, the locale and the like (docs/protocols.md).
        #[change = Resume]
        pass_env: Vec<String> = Vec::new();
    }
}

choices! {
    /// The loss, by name: `docs/algorithms.md` has the formulas.
    LossName {
        /// GRPO: a clipped ratio per token, averaged over each completion's tokens and then over
        /// completions.
        Grpo = "grpo",
        /// Dr. GRPO: token losses are summed and divided by the maximum possible number of tokens.
        DrGrpo = "dr_grpo",
        /// BNPO: token losses are averaged over each group's tokens and then over groups.
        Bnpo = "bnpo",
        /// DAPO: token losses are averaged over the whole batch, with a higher upper clipping
        /// bound.
        Dapo = "dapo",
        /// GSPO: a clipped ratio per sequence.
        Gspo = "gspo",
        /// CISPO: log-probs weighted by a clipped importance weight.
        Cispo = "cispo",
        /// RLOO: REINFORCE with a leave-one-out baseline.
        Rloo = "rloo",
        /// REINFORCE++: a clipped ratio per token, with advantages normalised over the batch.
        ReinforcePp = "reinforce_pp",
    }
}

choices! {
    /// How rewards become advantages.
    Advantage {
        /// The reward minus the group's mean, divided by the group's standard deviation.
        Group = "group",
        /// The reward minus the group's mean.
        Unscaled = "unscaled",
        /// The reward minus the group's mean, divided by the standard deviation of the batch's
        /// rewards.
        Batch = "batch",
        /// The reward minus the mean of the other completions in the group.
        LeaveOneOut = "leave_one_out",
        /// The reward minus the group's mean, normalised over the batch.
        Whitened = "whitened",
        /// The reward minus the mean of the other completions in the group, normalised over the
        /// batch.
        WhitenedLeaveOneOut = "whitened_leave_one_out",
        /// The reward minus the group's mean, divided by that mean's distance from the group's lowest
        /// reward.
        MaxRl = "maxrl",
    }
}

choices! {
    /// How several rewards are combined.
    RewardAggregation {
        /// The weighted sum of the rewards is normalised within each group.
        SumThenNormalize = "sum_then_normalize",
        /// Each reward is normalised within each group, and the results are added.
        NormalizeThenSum = "normalize_then_sum",
    }
}

choices! {
    /// What has to differ within a group for dynamic sampling to keep it.
    ResampleOn {
        /// Whether the completions are correct, as in DAPO.
        Accuracy = "accuracy",
        /// The sum of the rewards.
        Reward = "reward",
    }
}

choices! {
    /// The estimator of the KL divergence from the reference model.
    KlEstimator {
        /// The difference of the log-probs.
        K1 = "k1",
        /// Half the squared difference of the log-probs.
        K2 = "k2",
        /// An unbiased estimator that is never negative.
        K3 = "k3",
    }
}

choices! {
    /// Where the KL penalty is applied.
    KlIn {
        /// The penalty is a term of the loss.
        Loss = "loss",
        /// The penalty is subtracted from the reward.
        Reward = "reward",
    }
}

choices! {
    /// The rule that turns gradients into updates.
    OptimizerName {
        AdamW = "adamw",
        /// Nesterov momentum whose update is orthogonalized for each LoRA factor.
        Muon = "muon",
    }
}

choices! {
    /// The shape of the learning rate's decay.
    Decay {
        /// The rate follows half a period of a cosine.
        Cosine = "cosine",
        /// The rate falls by the same amount in every step.
        Linear = "linear",
    }
}

choices! {
    /// The importance sampling correction for off-policy tokens.
    Importance {
        /// There is no correction other than the clipping of the loss.
        None = "none",
        /// Each token gets its own importance sampling weight.
        Token = "token",
        /// All tokens of a completion get the same importance sampling weight.
        Sequence = "sequence",
    }
}

choices! {
    /// What to do with importance sampling weights that exceed `importance_cap`.
    ImportanceMode {
        /// Importance weights above `importance_cap` are clamped to it.
        Truncate = "truncate",
        /// Tokens whose weights exceed the limit are masked out.
        Mask = "mask",
    }
}

section! {
    /// The training algorithm: GRPO and its variants.
    #[change = Fork]
    #[reload = Learner]
    AlgorithmSection {
        /// Name of the loss (docs/algorithms.md). It defines the loss per token, how it is averaged, and the
        /// defaults of advantage, clip_low and clip_high.
        loss: LossName = LossName::Grpo;
        /// How rewards become advantages. `group`: (reward - mean) / (std + 1e-4) over the completions of a
        /// prompt; `unscaled`: reward - mean; `batch`: (reward - mean) / standard deviation of all rewards of the
        /// step; `leave_one_out`: reward - mean of the prompt's other completions; `whitened`: reward - mean,
        /// normalised over the step; `whitened_leave_one_out`: `leave_one_out`, normalised over the step; `maxrl`:
        /// (reward - mean) / (mean - lowest reward), which favours rarely solved prompts. Unset: the loss's default.
        advantage: Option<Advantage> = None;
        /// A Python file whose function `compute_advantages(groups, step)` returns the advantages of an RL
        /// step, per completion or per token (docs/algorithms.md). It replaces `advantage`.
        #[public = Location]
        advantage_path: Option<String> = None;
        /// Weight of self-imitation: each RL step also does SFT on up to prompts_per_step of the run's
        /// earlier successes, preferring rare ones, so that the policy doesn't lose them
        /// (docs/exploration.md). Try 0.5, with entropy_bonus and advantage = "maxrl". 0: off.
        #[range = 0.0..=100.0]
        self_imitation: f64 = 0.0;
        /// Largest coefficient of an adaptive entropy bonus. A group gets more of it the more it fails, and the further
        /// its entropy is below ln(completions_per_prompt) nats per completion
        /// (docs/exploration.md). Try 1.5, with self_imitation and advantage = "maxrl". 0: off.
        #[range = 0.0..=100.0]
        entropy_bonus: f64 = 0.0;
        /// How several rewards are combined. `sum_then_normalize`: advantages come from the
        /// weighted sum of the rewards, so a reward with high variance dominates.
        /// `normalize_then_sum` (GDPO): each reward is first normalised within the group, and the
        /// results are added with their weights; advantage is then applied to that sum, and
        /// defaults to `whitened`.
        multi_objective_aggregation: RewardAggregation = RewardAggregation::SumThenNormalize;
        /// Prompts per step (the batch size). The completions of one prompt form a group.
        #[change = Fork(Samples)]
        #[reload = Nobody]
        #[unit = "prompts"]
        #[range = 1..=MAX_PROMPTS]
        prompts_per_step: u32 = 8;
        /// Completions per prompt, i.e. the group size (the paper: 4). It must be 2 or more, except in pure
        /// distillation, which has a teacher and no reward with a weight.
        #[change = Fork(Samples)]
        #[reload = Nobody]
        #[unit = "completions"]
        #[range = 1..]
        completions_per_prompt: u32 = 8;
        /// The ratio of new to old probability is clipped below at 1 - clip_low. Unset: the loss's default.
        #[range = 0.0..=1.0]
        clip_low: Option<f64> = None;
        /// The ratio is clipped above at 1 + clip_high. Unset: the loss's default.
        #[range = 0.0..]
        clip_high: Option<f64> = None;
        /// Weight of the KL penalty against the reference model (the paper: 0.04). 0: off, which
        /// saves the reference model's forward pass.
        #[range = 0.0..]
        kl_beta: f64 = 0.0;
        /// The reference model of the KL penalty. `initial`: the policy at the start of RL, after
        /// lora.init_from and the SFT steps. `base`: the base model, so that the penalty also works
        /// against earlier training.
        kl_reference: FrozenPolicy = FrozenPolicy::Initial;
        /// Estimator of the KL divergence. `k1`: difference of the log-probs; `k2`: half its square; `k3`:
        /// unbiased and never negative.
        kl_estimator: KlEstimator = KlEstimator::K3;
        /// Where the KL penalty is applied. `loss`: as a term of the loss; `reward`: summed over a
        /// completion and subtracted from its reward.
        kl_in: KlIn = KlIn::Loss;
        /// Groups whose advantages are all zero are trained on only for their KL term. Compute it on
        /// this share of them, rounded up, with weights that keep the gradient unbiased. 0.25 saves
        /// most of their cost. Unset: all of them.
        #[range = positive_to(1.0)]
        kl_subsample: Option<f64> = None;
        /// Importance sampling correction for off-policy tokens (see max_staleness). The clipped
        /// ratio is then relative to the learner's policy at the start of the step, and the weight
        /// is the ratio of that policy to the behaviour policy, per token (`token`) or per
        /// completion (`sequence`). `none`: no weights. Unset: `token` once
        /// max_staleness has been above 0, else `none`.
        #[change = Resume]
        importance: Option<Importance> = None;
        /// Upper limit of an importance weight.
        #[range = 1.0..=1e6]
        importance_cap: f64 = 2.0;
        /// How importance_cap is enforced. `truncate`: clamp larger weights to importance_cap;
        /// `mask`: mask out tokens whose weight is above importance_cap or below 1 /
        /// importance_cap.
        importance_mode: ImportanceMode = ImportanceMode::Truncate;
        /// Temperature at which the learner computes log-probs, over the whole vocabulary. The
        /// paper samples at 0.7 and trains at 1. This biases the gradient and costs a forward pass,
        /// so it is only for reproductions. Unset: the distribution that was sampled from.
        #[range = POSITIVE]
        logprob_temperature: Option<f64> = None;
        /// Optimiser updates per batch.
        #[range = 1..]
        iterations: u32 = 1;
        /// Asynchronous, off-policy training: how many steps old the policy that sampled a token
        /// may be when the token is trained on. 0: sampling and training alternate, and the run is
        /// reproducible byte for byte. Above 0: training is pipelined. Workers sample up to this
        /// many further steps at once, in one larger batch, and also while a learner on another
        /// device trains (docs/distributed.md).
        #[change = Resume]
        #[reload = Workers]
        #[unit = "steps"]
        #[range = ..=64]
        max_staleness: u64 = 0;
        /// DAPO's dynamic sampling (arXiv 2503.14476, section 3.2): if the completions of a prompt are
        /// all correct or all incorrect, the prompt is replaced by another, up to this many times.
        /// 0: never.
        #[change = Fork(Samples)]
        #[reload = Nobody]
        max_resamples: u32 = 0;
        /// What has to differ within a group for dynamic sampling to train on it. `accuracy`: whether the
        /// completions are correct, or the value of eval.reward if that is only a grade. `reward`: the sum of
        /// the rewards, without those that are computed from the whole group.
        #[change = Fork(Samples)]
        #[reload = Nobody]
        resample_on: ResampleOn = ResampleOn::Accuracy;
        /// Leave completions that were truncated by the token limit out of the loss.
        mask_truncated: bool = false;
    }
}

choices! {
    /// Where SFT targets come from.
    ExampleSource {
        /// The targets are the dataset's reference answers.
        Answers = "answers",
        /// The targets are the model's own correct completions (rejection sampling).
        Own = "own",
    }
}

section! {
    /// Supervised fine-tuning (SFT): the first steps of the run are trained on targets with the
    /// cross-entropy loss, and the remaining steps with GRPO. For classification and extraction,
    /// SFT is the quickest way to the first rewards. For tasks that need reasoning, SFT on bare
    /// answers teaches the model to guess.
    #[change = Fork]
    #[reload = Learner]
    SftSection {
        /// Number of supervised fine-tuning steps at the start of the run. 0: none. Set it to
        /// run.steps for SFT only. If RL follows on the same examples, avoid many epochs, because
        /// a model that has memorised their answers gives no learning signal.
        #[unit = "steps"]
        steps: u64 = 0;
        /// Source of the SFT targets. `answers`: each prompt's reference answer
        /// (data.answer_field). `own`: rejection sampling, in which the targets are the model's own
        /// completions that eval.reward scores as correct. With data.pass_rate these are sampled
        /// before the run; without it, each step samples as usual. A prompt without a correct
        /// completion contributes nothing to its step.
        from: ExampleSource = ExampleSource::Answers;
        /// The dataset of the SFT steps, written like data.source. It is prompted like `[data]`,
        /// whose filter and limit don't apply to it, and it loses the prompts that are held out.
        /// Unset: SFT and RL share `[data]`.
        #[public = Location]
        source: Option<String> = None;
        /// Conditions for the rows of the SFT steps, such as `solution != ""`. They apply to sft.source, or
        /// else to the rows of data.source that pass data.filter. RL still trains on all of `[data]`.
        #[public = Text]
        filter: Vec<String> = Vec::new();
        /// Field of sft.source with the question. Unset: as in `[data]`.
        #[public = Text]
        question_field: Option<String> = None;
        /// Field of sft.source with the target. Unset: as in `[data]`.
        #[public = Text]
        answer_field: Option<String> = None;
        /// Field of sft.source with the reasoning trace. Unset: as in `[data]`, unless
        /// sft.answer_field is set.
        #[public = Text]
        reasoning_field: Option<String> = None;
        /// Evaluate between SFT and RL, so that the gain of each can be told apart. Like the
        /// last evaluation, this one is skipped if eval.after is false.
        #[change = Resume]
        evaluate: bool = true;
        /// Field with worked solutions (chain of thought) to use as targets instead of the bare
        /// answers. Calculator annotations such as `<<48/2=24>>` are removed, and a last line `####
        /// 72` becomes `The answer is 72.`
        #[public = Text]
        solution_field: Option<String> = None;
        /// Train on every assistant message of a conversation. false: only on the last one.
        all_turns: bool = true;
        /// Peak learning rate of SFT. Unset: twice learner.lr, or ten times learner.lr if
        /// min_lr_ratio is below 1. If learner.lr is unset too, its default for a new adapter counts,
        /// or a third of that with lora.init_from.
        #[live = true]
        #[reload = Nobody]
        #[range = positive_to(1.0)]
        lr: Option<f64> = None;
        /// Steps of learning-rate warm-up at the start of SFT. Unset: 0, or with lora.init_from half of
        /// sft.steps, up to 15.
        #[unit = "steps"]
        warmup_steps: Option<u64> = None;
        /// Final learning rate of SFT's linear decay, as a fraction of `lr`. 1: the rate is
        /// constant.
        #[range = 0.0..=1.0]
        min_lr_ratio: f64 = 1.0;
        /// Use one learning-rate schedule, that of `[learner]`, for the SFT steps and the steps
        /// after them. `lr`, `warmup_steps` and `min_lr_ratio` must then keep their defaults.
        shared_schedule: bool = false;
        /// Gradient filtering, which speeds up SFT on a CPU. In the backward pass, each linear
        /// layer skips the tokens with the smallest gradients, as many as together have at most
        /// this fraction of the squared norm. 0: the gradient is exact, as it always is on a GPU.
        #[range = 0.0..=0.1]
        gradient_filter: f64 = 0.0;
    }
}

section! {
    /// On-policy distillation: a teacher model scores the policy's completions, and the policy
    /// moves towards tokens to which the teacher gives higher probability. It helps when rewards
    /// are sparse, and works with or without them. Setting `source`, `url`, `adapter` or
    /// `system_prompt` enables it.
    #[change = Fork]
    #[reload = Learner]
    TeacherSection {
        /// The teacher for distillation: a larger model with the same vocabulary, written like
        /// model.source. Unset: the run's base model, which needs no extra memory.
        #[check = teacher_source]
        #[public = Location]
        source: Option<String> = None;
        /// Folder of a LoRA adapter to apply to the teacher, in Tina's or PEFT's format, relative
        /// to the config file.
        /// `runs/NAME@best` and `runs/NAME@15` name an adapter of a run.
        #[public = Location]
        adapter: Option<String> = None;
        /// URL of an inference server that computes the teacher's log-probs, such as
        /// `http://127.0.0.1:8000/v1`, instead of source and adapter. It must offer the OpenAI API
        /// with prompt log-probs, as vLLM, SGLang and `tina serve` do. Both the coordinator and the
        /// learner connect to it.
        #[change = Operational]
        #[check = server_url]
        url: Option<String> = None;
        /// The teacher's model name on the server at teacher.url. Unset: the server's only model.
        #[public = ModelName]
        model: Option<String> = None;
        /// Environment variable that holds the server's API key. Unset: no key is sent.
        #[change = Operational]
        key_env: Option<String> = None;
        /// Context distillation: a system message that only the teacher sees, in place of
        /// data.system_prompt. The policy learns to follow its instructions, hints or examples
        /// without seeing them. `{answer}` becomes the reference answer, and any other placeholder the
        /// row's field of that name. A prompt that has its own system message keeps it, after this one.
        #[public = Text]
        system_prompt: Option<String> = None;
        /// Minimise a divergence between the next-token distributions, over the teacher's `top_k`
        /// likeliest tokens and the remaining probability. Unset: only the sampled token is compared,
        /// which learns less from each completion.
        #[unit = "tokens"]
        #[range = 1..]
        top_k: Option<u32> = None;
        /// The divergence of top_k, as in TRL's `DistillationConfig`: 0 is the forward KL, 1 the reverse
        /// KL, and a value between them the generalised Jensen-Shannon divergence. Unset: 1.
        #[range = 0.0..=1.0]
        beta: Option<f64> = None;
        /// Weight of distillation. With top_k, it multiplies the divergence in the loss. Otherwise the
        /// teacher's log-prob minus the policy's, times this weight, is added to each token's advantage.
        #[range = positive_to(1e3)]
        weight: f64 = 1.0;
    }
}

section! {
    /// The optimiser (with linear warm-up and a decay) and the learner's resources.
    #[change = Fork]
    #[reload = Learner]
    LearnerSection {
        /// Device that the learner trains on: `cpu`, `cuda:N`, or with PyTorch `torch:cpu`, `torch:cuda:N` or `torch:mps`.
        #[change = Operational]
        #[reload = Nobody]
        #[public = Text]
        device: DeviceName = DeviceName::Cpu;
        /// The optimiser of SFT and RL steps. `muon` orthogonalizes the update of each LoRA factor. It
        /// can diverge at a low rank with the default learning rate.
        #[change = Never]
        optimizer: OptimizerName = OptimizerName::AdamW;
        /// Peak learning rate (the paper: 1e-6). Unset: derived from the model, and a third of that
        /// after SFT steps or with lora.init_from. Otherwise algorithm.self_imitation or entropy_bonus halves it.
        #[live = true]
        #[reload = Nobody]
        #[range = positive_to(1.0)]
        lr: Option<f64> = None;
        /// Shape of the learning rate's decay after the warm-up.
        decay: Decay = Decay::Cosine;
        /// Final learning rate of the decay, as a fraction of lr. 1: the rate is constant.
        #[range = 0.0..=1.0]
        min_lr_ratio: f64 = 0.1;
        /// Steps of learning-rate warm-up, during which the rate rises to `lr`. Unset: a tenth of
        /// schedule_steps.
        #[change = Resume]
        #[reload = Nobody]
        #[unit = "steps"]
        warmup_steps: Option<u64> = None;
        /// Start the warm-up at a learning rate of 0, as `transformers` does, so that the first
        /// step doesn't change the adapter. false: the first step has 1 / (warmup_steps + 1) of lr.
        warmup_from_zero: bool = false;
        /// Length of the learning-rate schedule, including the warm-up. It starts after the SFT
        /// steps, which have their own schedule. Unset: the rest of run.steps.
        #[change = Resume]
        #[reload = Nobody]
        #[unit = "steps"]
        #[range = 1..]
        schedule_steps: Option<u64> = None;
        /// AdamW's decay rate of the first moment, or Muon's momentum.
        #[range = 0.0..1.0]
        beta1: f64 = 0.9;
        /// AdamW's decay rate of the second moment.
        #[range = 0.0..1.0]
        beta2: f64 = 0.999;
        /// AdamW's epsilon, added to the denominator.
        #[range = positive_to(1.0)]
        eps: f64 = 1e-8;
        /// Decoupled weight decay.
        #[range = 0.0..=1e3]
        weight_decay: f64 = 0.0;
        /// Gradient clipping: the maximum global norm. 0: off.
        #[range = 0.0..]
        max_grad_norm: f64 = 1.0;
        /// A trust region for RL steps: an update whose `policy_change` exceeds this limit is
        /// scaled down in proportion, as if its learning rate had been lower. Unset: no limit.
        #[unit = "nats"]
        #[range = positive_to(100.0)]
        max_policy_change: Option<f64> = None;
        /// The run ends before an update if the workers' log-probs of several completions differ from
        /// the learner's by more than this on average, beyond what staleness and dropout explain
        /// (docs/gpu-checks.md). 0: off.
        #[change = Bookkeeping]
        #[unit = "nats"]
        #[range = 0.0..=2.0]
        max_logprob_mismatch: f64 = 0.2;
        /// Measure `entropy` on all completions, as TRL does. This costs a forward pass over the
        /// completions with zero advantage. false: only on those that are trained on.
        #[change = Bookkeeping]
        full_entropy: bool = false;
        /// Micro-batch size for gradient accumulation: the maximum number of tokens per forward and
        /// backward pass. A longer sequence gets a pass of its own. On a CPU, a pass whose prompts
        /// share a long prefix may hold four times the prefix's length. It changes the gradient
        /// only by rounding. Unset: 1024; on a GPU up to 16384, as long as the activations fit into
        /// half of the memory that the model leaves.
        #[change = EachStart]
        #[unit = "tokens"]
        #[range = 1..]
        micro_batch_tokens: Option<u32> = None;
        /// Target for the learner's total memory on its device. It controls activation
        /// checkpointing (gradient checkpointing): as many layers as fit keep their activations,
        /// and the others recompute them in the backward pass, which is slower but gives the same
        /// gradient. 0: all layers recompute. Unset: at most half of the available memory, or on a
        /// GPU the memory that the workers don't use. On a CPU, the remaining memory caches
        /// the activations of a colocated rollout worker, so that the learner can reuse them.
        #[change = Operational]
        #[unit = "MB"]
        memory_mb: Option<u32> = None;
        /// Save a checkpoint every n steps. During SFT, whose steps are cheap to repeat, the
        /// interval is at least 10. Unset: checkpoints are spaced by time, two seconds for each MB
        /// of their size and at most ten minutes. After a crash, the steps since the last one are
        /// replayed from the journal.
        #[change = Bookkeeping]
        #[unit = "steps"]
        #[range = 1..]
        checkpoint_every: Option<u64> = None;
        /// Number of checkpoints to keep: the newest two, and others that are spread over the run, so that
        /// a fork (`tina up --from`) replays few steps. The checkpoints of lora.init_from and of the
        /// end of SFT are kept in addition.
        #[change = Bookkeeping]
        #[unit = "checkpoints"]
        #[range = 2..]
        keep_checkpoints: u32 = 10;
        /// Number of data-parallel learner processes, including the learner itself (rank 0). The
        /// result is bit-identical to that of one process if all ranks use the same arithmetic. If
        /// a rank is lost, the others compute its part of the batch. 0: the learner, and one rank on
        /// each other GPU of rollout.workers.
        #[change = Operational]
        #[unit = "processes"]
        #[range = 0..=256]
        ranks: u32 = 1;
        /// Devices of the additional data-parallel ranks to start on this machine. If the list is
        /// empty or has fewer than `ranks-1` devices, start the remaining ranks by hand (`tina
        /// learner-rank`). Unset: start all ranks, on the CPU or on the GPUs that follow
        /// learner.device.
        #[change = Operational]
        #[reload = Nobody]
        #[public = Text]
        rank_devices: Option<Vec<DeviceName>> = None;
        /// Address and port where a learner started on this machine listens for other ranks. Port 0: any free
        /// port. Addresses other than loopback require a token and TLS.
        #[change = Operational]
        #[reload = Nobody]
        ranks_listen: String = String::from("127.0.0.1:0");
        /// Timeout for a hung data-parallel rank. When rank 0 has finished its own part
        /// of the batch, it waits for as long as that part took, and then until the other ranks
        /// have made no progress for this long. Then it computes their parts itself.
        #[change = Operational]
        #[unit = "s"]
        #[range = positive_to(1e9)]
        rank_timeout_s: f64 = 60.0;
    }
}

section! {
    /// A rollout worker that the coordinator starts on this machine.
    WorkerSection {
        /// Device that the rollout worker samples on: `cpu`, `cuda:N`, or with PyTorch `torch:cpu`, `torch:cuda:N` or `torch:mps`.
        #[public = Text]
        device: DeviceName = DeviceName::Cpu;
        /// Number of sequences that this worker decodes concurrently. Unset: rollout.slots.
        #[unit = "sequences"]
        #[range = 1..=MAX_SLOTS]
        slots: Option<u32> = None;
    }
}

choices! {
    /// When a worker switches to a new adapter, and what happens to running samples.
    AdapterSwap {
        /// The worker switches after its running samples have finished.
        Drain = "drain",
        /// The worker switches between two decoding steps, and running samples keep their KV cache.
        Keep = "keep",
        /// The worker switches between two decoding steps, and recomputes the KV cache of running
        /// samples.
        Recompute = "recompute",
    }
}

section! {
    /// The rollout workers, which sample completions.
    #[change = Operational]
    RolloutSection {
        /// Workers to start on this machine, each `{ device = "cuda:0", slots = N }`. Empty: start all
        /// workers by hand (`tina rollout-worker`).
        workers: Vec<WorkerSection> =
            vec![WorkerSection { device: DeviceName::Cpu, slots: None }];
        /// Colocate the learner, and each of its ranks, with the first worker on the same device: in
        /// one process, with one copy of the model. That worker pauses while they train, and keeps
        /// its KV cache. This key has no effect with client certificates or adapter_transport =
        /// "nccl".
        share_model: bool = true;
        /// Sequences that a worker decodes at the same time with continuous batching (like vLLM's
        /// max_num_seqs). If a worker is started by hand with `--slots`, the smaller value applies.
        /// Unset: 64. If all workers are on `cuda:N`, or with algorithm.max_staleness above 0, a worker's
        /// share of the steps in flight and of an evaluation, from 64 to 256, or to 512 on `cuda:N`. The
        /// default never exceeds max_slots.
        #[unit = "sequences"]
        #[range = 1..=MAX_SLOTS]
        slots: Option<u32> = None;
        /// Upper limit on the number of sequences that a worker decodes concurrently (its slots). A
        /// worker adds slots automatically while all are in use and the KV cache is less than 60 %
        /// full, and removes slots when the cache is more than 90 % full. Unset: 4 times the
        /// worker's configured slots.
        #[unit = "sequences"]
        #[range = 1..=MAX_SLOTS]
        max_slots: Option<u32> = None;
        /// KV cache memory of a worker. Samples that don't fit either wait, or are preempted and
        /// continued later with the same tokens. Unset: half of the memory available when the model
        /// is loaded, or on a GPU all the memory that the learner doesn't need (with PyTorch, at most half).
        #[unit = "MiB"]
        #[range = 1..=0xffff_ffff]
        kv_memory_mb: Option<u64> = None;
        /// Speculative decoding: the most tokens that a sequence drafts from a table of n-grams in one
        /// forward pass. The engine drafts fewer when further rows would cost more than they save. Drafts
        /// change no token and no log-prob. 0: off, as always with PyTorch. Recurrent layers allow at most 4.
        #[reload = Workers]
        #[unit = "tokens"]
        #[range = 0..=64]
        draft_tokens: u32 = 8;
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
    /// Evaluation on the held-out examples.
    #[change = Resume(Evaluations)]
    EvalSection {
        /// Number of held-out examples to evaluate on. Unset: all of data.held_out. 0: no
        /// evaluation.
        #[unit = "examples"]
        examples: Option<usize> = None;
        /// Evaluate before the first step.
        #[change = Resume]
        before: bool = true;
        /// Evaluate after the last step.
        #[change = Resume]
        after: bool = true;
        /// Also evaluate every n steps. 0: never.
        #[change = Resume]
        #[live = true]
        #[unit = "steps"]
        every: u64 = 0;
        /// Early stopping: end the run after this many consecutive evaluations without improvement,
        /// or when accuracy reaches 100 %. 0: never.
        #[change = Resume]
        #[unit = "evaluations"]
        patience: u32 = 0;
        /// Completions per example. Accuracy is the mean over all completions and examples. Greedy
        /// completions are identical, so more than 1 needs a temperature above 0.
        #[unit = "completions"]
        #[range = 1..]
        samples: u32 = 1;
        /// Sampling temperature. 0: greedy.
        #[range = 0.0..]
        temperature: f64 = 0.0;
        /// Nucleus sampling threshold for evaluation. Unset: sampling.top_p.
        #[range = positive_to(1.0)]
        top_p: Option<f64> = None;
        /// Maximum length of a completion. Unset: sampling.max_tokens.
        #[unit = "tokens"]
        #[range = 1..=MAX_TOKENS]
        max_tokens: Option<u32> = None;
        /// Name of the reward that decides whether an answer is correct (a value of 1). Unset: the first that
        /// compares with the reference answer, else the only program or judge, else the only `regex`, else the only
        /// reward. If several could be meant, evaluations measure the weighted sum and no accuracy.
        #[change = Fork(Scores, Evaluations, PassRates)]
        #[public = Text]
        reward: Option<String> = None;
        /// Further suites that every evaluation samples in full and reports separately: files, or the
        /// benchmarks aime24, aime25, amc23, math500, minerva, gpqa and gsm8k. They don't affect `best`.
        #[change = Resume]
        #[public = Location]
        suites: Vec<String> = Vec::new();
        /// Folder with suites as NAME.jsonl or NAME.parquet. A benchmark that isn't there is downloaded
        /// from the Hugging Face Hub.
        #[change = Resume]
        suite_dir: Option<String> = None;
        /// How the suites are prompted. Unset: "paper" for the benchmarks, and "config" for other files.
        #[change = Resume]
        suite_prompt: Option<PromptStyle> = None;
    }
}

choices! {
    /// How the examples of an evaluation suite become prompts.
    PromptStyle {
        /// The user message of the paper's evaluation, without a system message.
        Paper = "paper",
        /// The run's `data.prompt_template` and `data.system_prompt`.
        Config = "config",
    }
}

choices! {
    /// How a new adapter reaches workers on other GPUs of the learner's machine.
    AdapterTransport {
        /// Adapters are sent over gRPC, as to all other workers.
        Grpc = "grpc",
        /// The learner sends adapters with NCCL.
        Nccl = "nccl",
    }
}

section! {
    /// Connections between the processes: addresses, authentication and timeouts.
    #[change = Operational]
    ClusterSection {
        /// Address and port where the coordinator listens. If the port is 0, or the address is the
        /// default and already in use, any free port is chosen. Addresses other than loopback require TLS
        /// and a token (or mutual TLS); see `docs/security.md`.
        listen: String = String::from(DEFAULT_ADDRESS);
        /// Choose any free port if that of `listen` is in use, as for the default address.
        /// `--join-file` sets this when it opens the default address to other machines.
        port_fallback: bool = false;
        /// Address at which other machines reach this one, `HOST` or `HOST:PORT`, if `listen` is a wildcard
        /// address such as 0.0.0.0. It is written to the run's folder, where `tina rollout-worker --run FOLDER`
        /// finds it, and to the join file (`tina up --join-file`).
        advertise: Option<String> = None;
        /// Port of the dashboard and of `/metrics` (`docs/trackers.md`), on the address of `listen`
        /// and with the same security rules. If the port is in use, any free port is chosen. 0: no
        /// dashboard.
        #[range = 0..=65535]
        dashboard_port: u32 = 7460;
        /// Start the learner and rollout.workers on this machine. false: start the learner and the
        /// workers by hand.
        launch: bool = true;
        /// File with the cluster's secret, relative to the config file. Unset: the environment
        /// variable TINA_TOKEN. The access token of each role (type of client, such as worker or
        /// learner) is derived from the secret (`tina token`).
        token_file: Option<String> = None;
        /// The coordinator's certificate chain (PEM), relative to the config file.
        tls_cert: Option<String> = None;
        /// Private key of tls_cert (PEM).
        tls_key: Option<String> = None;
        /// Certificate authority (PEM) that the learner and workers use to verify the coordinator's
        /// certificate, when the coordinator starts them. Unset: tls_cert itself.
        tls_ca: Option<String> = None;
        /// Certificate authority (PEM) for mutual TLS. If set, each client must present a
        /// certificate that is signed by this authority and states the client's role, such as
        /// worker. `tina certs` creates the authority and the certificates.
        tls_client_ca: Option<String> = None;
        /// Folder with the client certificates and keys for mutual TLS, used by CLI commands and by
        /// the processes that the coordinator starts: `worker.pem`, `worker.key` and so on, as
        /// written by `tina certs`. Unset: the folder of tls_client_ca.
        tls_client_dir: Option<String> = None;
        /// Allow addresses other than loopback without TLS. A token is still required.
        insecure: bool = false;
        /// Let programs on this machine read the status over gRPC, with the newest completions,
        /// without TLS and credentials.
        /// `--join-file` sets this if the config has neither, so that local monitoring works as it
        /// does without that option.
        local_status: bool = false;
        /// Interval between heartbeats. The samples of a worker that misses two are also sent to other
        /// workers.
        #[unit = "ms"]
        #[range = 100..]
        heartbeat_ms: u32 = 1000;
        /// A worker without a heartbeat for this long is considered lost, and its samples are reassigned.
        #[unit = "s"]
        worker_timeout_s: f64 = 30.0;
        /// A worker that hasn't loaded a new adapter after this long is asked again. Steps don't wait
        /// for it.
        #[unit = "s"]
        #[range = POSITIVE]
        sync_timeout_s: f64 = 120.0;
        /// How long to wait for the learner and at least one worker to connect and load the model,
        /// before the run fails. The same timeout applies if the run is later left without a
        /// learner or without workers.
        #[unit = "s"]
        #[range = POSITIVE]
        start_timeout_s: f64 = 1800.0;
        /// If a worker makes no progress on any of its samples for this long, the samples are also
        /// sent to other workers, even to busy ones. Whichever result arrives first is used.
        #[unit = "s"]
        #[range = POSITIVE]
        stall_timeout_s: f64 = 20.0;
        /// A worker or learner that is alive but makes no progress on any of its work for this long is told to
        /// exit. Progress is reported within a forward or backward pass, so a pass may take longer.
        #[unit = "s"]
        #[range = POSITIVE]
        progress_timeout_s: f64 = 600.0;
        /// Transport for weight sync, which sends each new adapter to the workers. `grpc`: workers
        /// fetch it from the coordinator. `nccl`: the learner sends it with NCCL, through host
        /// memory, to workers on other GPUs of its machine; all other workers use gRPC, which is
        /// also the fallback if NCCL fails.
        adapter_transport: AdapterTransport = AdapterTransport::Grpc;
    }
}

section! {
    /// Price and budget of the run.
    #[change = Bookkeeping]
    CostSection {
        /// Combined hourly price of all the run's machines.
        #[unit = "USD per hour"]
        #[range = 0.0..]
        usd_per_hour: f64 = 0.0;
        /// Maximum total cost of the run. The run ends at this budget in the same
        /// way as with `run.max_hours`.
        #[live = true]
        #[unit = "USD"]
        #[range = POSITIVE]
        budget_usd: Option<f64> = None;
    }
}

section! {
    /// The settings and seeds that `tina sweep` compares (`docs/sweeps.md`). `tina up` trains one run with the
    /// values of the other sections.
    #[change = Operational]
    SweepSection {
        /// Keys with their values, such as `["learner.lr=3e-5,1e-4", "run.seed=1,2,3"]`. Every
        /// combination is a run.
        vary: Vec<String> = Vec::new();
        /// Stop the weaker settings early, by successive halving.
        halving: bool = false;
    }
}
