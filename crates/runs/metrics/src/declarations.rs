//! Every metric of a step and of an evaluation. [`Declaration`] explains the fields, and
//! `docs/extending.md` says how to add a metric. Names are public interfaces, so they never change.

use crate::{Chart, Declaration, Range, Section, Unit, declaration::declare_metrics};

declare_metrics! {
    // Rewards and learning signal

    /// The mean reward of the step's scored completions. A completion's reward is the weighted sum
    /// of its reward functions. It is unmeasured in pure distillation, whose rewards have no weight.
    RewardMean("reward_mean", Number, Finite, Rewards) {
        title: "Reward",
        chart: Chart::Result,
        log: "reward",
        tracker: "train/reward",
        prometheus: "reward_mean",
        healthy: "It rises over tens of steps, and held-out accuracy rises with it. Single steps \
            are noisy.",
        otherwise: "If the reward is flat, look at `groups_without_signal` first, and then at \
            `policy_change` ([details](troubleshooting.md#the-reward-is-flat)). If it rises and \
            accuracy doesn't, read the completions for reward hacking.",
    }

    /// The mean reward of the groups that dynamic sampling kept. It is unmeasured without dynamic
    /// sampling.
    BatchRewardMean("batch_reward_mean", Number, Finite, Rewards) {
        title: "Reward of the trained batch",
        chart: Chart::Result,
        healthy: "It is nearer to the middle of the reward's range than `reward_mean`, because \
            groups with equal rewards were replaced.",
        otherwise: "It describes the batch and not the policy, so judge progress by \
            `reward_mean`.",
    }

    /// The fraction of the step's scored completions that were correct by `eval.reward`. It is
    /// unmeasured if [that reward has no accuracy](evaluation-methods.md#the-measure-of-a-run),
    /// such as grades from 1 to 10.
    Accuracy("accuracy", Fraction, ZeroToOne, Rewards) {
        title: "Training accuracy",
        chart: Chart::Result,
        healthy: "Both rise with the reward.",
        otherwise: "If `accuracy_untruncated` is much higher, raise `sampling.max_tokens`.",
    }

    /// The training accuracy of the completions that weren't truncated.
    AccuracyUntruncated("accuracy_untruncated", Fraction, ZeroToOne, Rewards) {
        title: "Accuracy without truncated",
        chart: Chart::Result,
        listed_with: Metric::Accuracy,
    }

    /// The standard deviation of the reward over all scored completions of the step, across groups.
    RewardStd("reward_std", Number, NonNegative, Rewards) {
        title: "Reward standard deviation",
        log: "±",
        healthy: "It is above 0. With a reward of 0 or 1, it peaks when half of the completions \
            are correct.",
        otherwise: "At 0, all completions got the same reward. A positive value doesn't prove a \
            learning signal, because it includes the differences between prompts; check \
            `groups_without_signal` for that.",
    }

    /// The lowest reward of the step's scored completions.
    RewardMin("reward_min", Number, Finite, Rewards) {
        healthy: "They differ, and lie within the range that the rewards are meant to have.",
        otherwise: "An outlier dominates the advantages of its group. Sort the step's completions \
            by reward in the dashboard, and read it.",
    }

    /// The highest reward of the step's scored completions.
    RewardMax("reward_max", Number, Finite, Rewards) {
        listed_with: Metric::RewardMin,
    }

    /// The fraction of completions that have no reward, and so aren't trained on. At 1, the log
    /// line says `unscored`, the step's reward statistics are null in JSON, and the curves have a
    /// gap.
    UnscoredShare("unscored_share", Fraction, ZeroToOne, Rewards) {
        title: "Unscored",
        healthy: "It is 0.",
        otherwise: "Read `unscored_reason` in `rewards`, which the notes also quote.",
    }

    /// The fraction of the trained batch's groups whose rewards were all equal, or that dynamic
    /// sampling would replace again, which gives zero
    /// advantage.
    GroupsWithoutSignal("groups_without_signal", Fraction, ZeroToOne, Rewards) {
        title: "Groups without signal",
        chart: Chart::Diagnostic,
        log: "no signal",
        tracker: "train/frac_reward_zero_std",
        prometheus: "groups_without_signal_ratio",
        healthy: "It is well below 1. It rises late in a run, as the model solves more prompts \
            every time.",
        otherwise: "`groups_all_correct` and `groups_all_wrong` say why.",
    }

    /// The fraction of scored groups in which every scored completion was correct. It is unmeasured
    /// if `accuracy` is.
    GroupsAllCorrect("groups_all_correct", Fraction, ZeroToOne, Rewards) {
        title: "Groups all correct",
        healthy: "All-wrong groups become rarer, and all-correct ones more frequent.",
        otherwise: "If most are all wrong, start with SFT, or use easier examples or a larger \
            model. If most are all correct, use harder examples. If both are frequent, raise \
            `algorithm.completions_per_prompt`, or set `algorithm.max_resamples` or \
            `data.pass_rate`.",
    }

    /// The fraction of scored groups in which no completion was correct. It is unmeasured if
    /// `accuracy` is.
    GroupsAllWrong("groups_all_wrong", Fraction, ZeroToOne, Rewards) {
        title: "Groups all wrong",
        listed_with: Metric::GroupsAllCorrect,
    }

    /// The fraction of groups whose completions all had the same tokens.
    GroupsIdentical("groups_identical", Fraction, ZeroToOne, Rewards) {
        title: "Groups of identical completions",
        healthy: "It is near 0, unless the answers are short and mostly correct.",
        otherwise: "The model doesn't explore. Raise `sampling.temperature`.",
    }

    /// The number of groups that dynamic sampling replaced because their completions were all correct
    /// or all incorrect (`algorithm.max_resamples`).
    GroupsResampled("groups_resampled", Count, NonNegative, Rewards) {
        log: "resampled",
        healthy: "It is 0 unless `algorithm.max_resamples` is set. Otherwise it shows how much \
            extra sampling that costs.",
        otherwise: "If most groups are replaced in every step, filter the dataset once with \
            `data.pass_rate`.",
    }

    // Completions

    /// The mean completion length in tokens.
    CompletionTokensMean("completion_tokens_mean", Tokens, NonNegative, Completions) {
        title: "Completion length",
        chart: Chart::Diagnostic,
        log: "length",
        tracker: "train/completions/mean_length",
        prometheus: "completion_tokens_mean",
        healthy: "It stays well below `sampling.max_tokens`. It may grow if reasoning helps, or \
            shrink if the answers are short.",
        otherwise: "If it grows while the reward doesn't, look for repetition, and try the \
            `dr_grpo` or `dapo` loss or the `soft_overlong` reward. If completions shrink to a \
            guess, remove the length reward.",
    }

    /// The length of the step's longest completion in tokens. A synchronous step needs a forward
    /// pass for each of them.
    CompletionTokensMax("completion_tokens_max", Tokens, NonNegative, Completions) {
        healthy: "It is within a few times the mean length.",
        otherwise: "If a few long completions hold up every step, lower `sampling.max_tokens`, or \
            sample several steps at once with `algorithm.max_staleness`.",
    }

    /// The fraction of completions that were truncated at `sampling.max_tokens`, or of episodes
    /// that hit a limit of their environment.
    TruncatedShare("truncated_share", Fraction, ZeroToOne, Completions) {
        title: "Truncated",
        log: "truncated",
        tracker: "train/completions/clipped_ratio",
        prometheus: "truncated_ratio",
        healthy: "It is near 0, or falls. Truncation is harmless if the answer comes before the \
            limit.",
        otherwise: "Raise `sampling.max_tokens`, or ask for shorter answers \
            ([details](troubleshooting.md#completions-are-truncated)).",
    }

    // Loss and optimiser

    /// The cross-entropy per target token in SFT, and the [policy
    /// loss](algorithms.md#rl-losses-grpo-and-its-variants) plus any KL term in RL.
    Loss("learner.loss", Number, Finite, Loss) {
        title: "Loss",
        log: "loss",
        tracker: "train/loss",
        healthy: "In SFT it falls. In RL, a loss that is zero or negative is normal: a group's \
            advantages sum to zero, so the on-policy `grpo` loss is 0 although its gradient isn't \
            ([details](troubleshooting.md#the-loss-is-zero-or-negative)).",
        otherwise: "If the SFT loss oscillates or rises, halve `sft.lr`. In RL, judge progress by \
            the reward and `learner.grad_norm` instead.",
    }

    /// The cross-entropy per target token on held-out examples, after the step. It is set for the
    /// last SFT step, and for SFT steps that an evaluation follows.
    HeldOutLoss("learner.held_out_loss", NatsPerToken, NonNegative, Loss) {
        title: "Held-out loss",
        chart: Chart::Exact,
        log: "held-out loss",
        tracker: "eval/loss",
        healthy: "It falls with the training loss.",
        otherwise: "If it rises while the training loss falls, the model overfits. Use fewer steps \
            or more examples, or set `eval.patience`.",
    }

    /// The global norm of the adapter's gradient, before it is clipped to `learner.max_grad_norm`.
    GradNorm("learner.grad_norm", Number, NonNegative, Loss) {
        title: "Gradient norm",
        tracker: "train/grad_norm",
        healthy: "It is above 0, and noisy without a lasting upward trend. Its scale depends on \
            the loss, the batch and the adapter, so compare it within a run. A value above \
            `learner.max_grad_norm` only means that the gradient was clipped.",
        otherwise: "At 0, the step had no learning signal. If it keeps growing while the reward \
            falls, lower `learner.lr` ([details](troubleshooting.md#kl-or-grad_norm-grows)).",
    }

    /// The step's learning rate, after the schedule and any reduction by
    /// `learner.max_policy_change`.
    Lr("learner.lr", Number, NonNegative, Loss) {
        title: "Learning rate",
        chart: Chart::Exact,
        tracker: "train/learning_rate",
        healthy: "In RL it rises during the warm-up, and then decays. SFT has its own schedule, so \
            the rate may jump between the stages.",
        otherwise: "If it has decayed while the reward is still rising, raise `run.steps` or \
            `learner.min_lr_ratio`. If the limit reduces it in most steps, lower the config's \
            `learner.lr`.",
    }

    /// How far the step moved the policy: the mean absolute change of the log-probs of a fixed
    /// probe sequence, in nats per token.
    PolicyChange("policy_change", NatsPerToken, NonNegative, Loss) {
        title: "Policy change",
        healthy: "It follows the learning rate. Tina prints a note if its mean in RL is \
            below 0.003, and blames a decline on a step above 0.5.",
        otherwise: "If it is too small, triple `learner.lr`. If it is too large, use a third, or \
            set `learner.max_policy_change`. In bf16 and with `model.dtype = \"w8a8\"`, [rounding \
            alone](numerics.md#mixed-precision) reports a change that hides a small update.",
    }

    /// Whether the update was skipped because the gradient was not finite. The adapter is then
    /// unchanged.
    Skipped("learner.skipped", Flag, ZeroToOne, Loss) {
        healthy: "It is false.",
        otherwise: "The gradient had a NaN or an infinity. Lower `learner.lr`, and set \
            `learner.max_grad_norm` if it is 0. Three consecutive skipped steps end the run.",
    }

    // Entropy and KL divergence

    /// The mean entropy of the next-token distribution, in nats per token. It covers the
    /// completions that were trained on, or all of them with `learner.full_entropy = true`, as in
    /// TRL.
    Entropy("learner.entropy", NatsPerToken, Finite, Divergence) {
        title: "Entropy",
        chart: Chart::Diagnostic,
        log: "entropy",
        tracker: "train/entropy",
        prometheus: "entropy_nats",
        healthy: "It falls gradually while the reward rises. With short answers, a value near 0 is \
            normal once accuracy is high.",
        otherwise: "If entropy collapses while the reward is still low, turn on \
            [exploration](exploration.md) \
            ([details](troubleshooting.md#entropy-collapses-or-every-answer-is-the-same)). If it \
            shoots up and the text degrades, lower `learner.lr`.",
    }

    /// The estimated KL divergence of the policy from the [reference
    /// model](algorithms.md#kl-penalty-and-reference-model), in nats per token. With
    /// `algorithm.kl_beta = 0`, the default, it is unmeasured. With `algorithm.kl_subsample`, it is
    /// estimated from the groups that were computed.
    Kl("learner.kl", NatsPerToken, Finite, Divergence) {
        title: "KL from the reference model",
        log: "KL",
        tracker: "train/kl",
        prometheus: "kl_nats",
        healthy: "It starts at 0 with the default reference model, and grows gradually as the \
            policy learns. With the estimator `k1` it can be negative.",
        otherwise: "If KL grows quickly while the reward falls, lower `learner.lr` or raise \
            `algorithm.kl_beta`. If KL and the reward are both flat, lower `algorithm.kl_beta`.",
    }

    /// The mean entropy coefficient of the step's groups in
    /// [exploration](exploration.md). It is at most `algorithm.entropy_bonus`.
    EntropyCoef("learner.entropy_coef", Number, NonNegative, Divergence) {
        healthy: "The coefficient rises when failing groups repeat themselves. Both fall to 0 as \
            the task gets solved.",
        otherwise: "If nothing is imitated while accuracy is low, successes are too rare: start \
            with SFT, or use easier examples.",
    }

    /// The number of earlier successes that `algorithm.self_imitation` added to the step.
    CompletionsImitated("learner.completions_imitated", Count, NonNegative, Divergence) {
        listed_with: Metric::EntropyCoef,
    }

    /// The divergence from the teacher, as a mean over tokens. With `teacher.top_k`, it is the one that
    /// `teacher.beta` chooses. Otherwise it is an estimate of the reverse KL: the sampled token's log-prob
    /// under the policy, minus that under the teacher. It is unmeasured without a teacher.
    TeacherKl("learner.teacher_kl", NatsPerToken, Finite, Divergence) {
        title: "KL from the teacher",
        log: "teacher KL",
        healthy: "In [distillation](distillation.md) it falls, and then \
            levels off.",
        otherwise: "If it doesn't fall, raise `learner.lr`, or `teacher.weight` if rewards compete \
            with it. If it falls and accuracy doesn't rise, evaluate the teacher.",
    }

    // Clipping and off-policy training

    /// The fraction of trained tokens whose probability ratio was clipped. They get no policy
    /// gradient, except with `cispo`, which only caps their weight.
    ClipFraction("learner.clip_fraction", Fraction, ZeroToOne, OffPolicy) {
        title: "Clip fraction",
        tracker: "train/clip_ratio",
        healthy: "It is 0 with the defaults, because one on-policy update per batch has a ratio of \
            1. It becomes positive with `algorithm.iterations` above 1 or with stale samples. \
            `gspo` clips whole completions in a narrow range, so its value is higher.",
        otherwise: "If it keeps growing, more and more of each batch is wasted. Lower \
            `learner.lr`, `algorithm.iterations` or `algorithm.max_staleness`.",
    }

    /// The mean of the probability ratio, exp(learner's log-prob - log-prob at sampling), before
    /// clipping.
    RatioMean("learner.ratio_mean", Number, NonNegative, OffPolicy) {
        healthy: "Both are 1 on-policy. Off-policy, the mean stays near 1.",
        otherwise: "If spikes of the maximum coincide with spikes of `learner.grad_norm`, lower \
            `algorithm.max_staleness`. If `algorithm.importance` is `\"none\"`, set it to \
            `\"token\"`.",
    }

    /// The maximum of the probability ratio, before clipping.
    RatioMax("learner.ratio_max", Number, NonNegative, OffPolicy) {
        listed_with: Metric::RatioMean,
    }

    /// The training-inference mismatch: the mean absolute difference between a token's log-prob in
    /// the learner and at sampling, in nats, before the step's first update.
    LogprobDiffMean("learner.logprob_diff_mean", NatsPerToken, NonNegative, OffPolicy) {
        title: "Log-prob mismatch",
        tracker: "train/sampling/logp_difference/mean",
        healthy: "Both are 0 in synchronous training without dropout, if workers and learner have \
            the same [numerics](numerics.md). Different devices add rounding error, and so do \
            [some GPU kernels](numerics.md#determinism).",
        otherwise: "Set `lora.dropout = 0`, lower `algorithm.max_staleness`, or use the same kind \
            of device for workers and learner. `algorithm.importance = \"token\"` corrects for a \
            mismatch that remains. A mismatch that neither dropout nor staleness explains [ends \
            the run](gpu-checks.md#a-wrong-sampler).",
    }

    /// The largest difference between a token's log-prob in the learner and at sampling.
    LogprobDiffMax("learner.logprob_diff_max", NatsPerToken, NonNegative, OffPolicy) {
        tracker: "train/sampling/logp_difference/max",
        listed_with: Metric::LogprobDiffMean,
    }

    /// The effective sample size as a fraction of the tokens: (sum of ratios)² / (tokens x sum of
    /// squared ratios), before clipping. It is 1 on-policy.
    EffectiveSampleShare("learner.effective_sample_share", Fraction, ZeroToOne, OffPolicy) {
        healthy: "It is near 1.",
        otherwise: "A few tokens with large ratios dominate the batch. Lower \
            `algorithm.max_staleness`, `algorithm.iterations` or `learner.lr`.",
    }

    /// The fraction of tokens whose importance weight was truncated or masked.
    CorrectedFraction("learner.corrected_fraction", Fraction, NonNegative, OffPolicy) {
        healthy: "It is near 0, and exactly 0 with `algorithm.importance = \"none\"`.",
        otherwise: "Lower `algorithm.max_staleness` or `learner.lr`. For long completions, prefer \
            `algorithm.importance = \"token\"` to `\"sequence\"`.",
    }

    /// The mean age, in steps, of the policy that sampled the batch's tokens.
    StalenessMean("learner.staleness_mean", PolicyVersions, NonNegative, OffPolicy) {
        title: "Staleness",
        healthy: "Both are 0 in synchronous training, and never exceed \
            `algorithm.max_staleness`.",
        otherwise: "If the reward stalls, lower the limit. That costs little throughput if the \
            workers often wait for the learner.",
    }

    /// The highest age of a policy that sampled a token of the batch.
    StalenessMax("learner.staleness_max", PolicyVersions, NonNegative, OffPolicy) {
        listed_with: Metric::StalenessMean,
    }

    /// The number of groups that were sampled again because their completions were too stale.
    GroupsOutdated("groups_outdated", Count, NonNegative, OffPolicy) {
        healthy: "It is 0, or rarely above.",
        otherwise: "Sampling is being wasted. Look for a worker that is slow to load adapters in \
            `tina status`, or raise `algorithm.max_staleness`.",
    }

    // Held-out evaluation

    /// The held-out accuracy, or pass@1: the fraction of correct completions, averaged over
    /// examples.
    EvalAccuracy("evals.accuracy", Fraction, ZeroToOne, Evaluation) {
        title: "Held-out accuracy",
        chart: Chart::Result,
        prometheus: "accuracy_ratio",
        healthy: "It rises beyond the confidence interval of the evaluation before training.",
        otherwise: "If it is flat while the reward rises, suspect [overfitting or reward \
            hacking](troubleshooting.md#the-reward-rises-but-accuracy-doesnt). If it falls, [lower \
            the learning rate](troubleshooting.md#accuracy-falls). Set `eval.every` to get a \
            curve.",
    }

    /// The lower bound of the accuracy's [95 % confidence
    /// interval](evaluation-methods.md#how-confidence-intervals-are-computed), which is the band
    /// around its curve in the dashboard.
    EvalAccuracyLow("evals.accuracy_low", Fraction, ZeroToOne, Evaluation) {
        healthy: "It is narrower than the gain that you want to detect.",
        otherwise: "Raise `data.held_out`. To compare two adapters, use the paired difference of \
            `tina eval`, which detects smaller changes.",
    }

    /// The upper bound of the accuracy's 95 % confidence interval.
    EvalAccuracyHigh("evals.accuracy_high", Fraction, ZeroToOne, Evaluation) {
        listed_with: Metric::EvalAccuracyLow,
    }

    /// The mean length of the evaluation's completions in tokens.
    EvalCompletionTokensMean("evals.completion_tokens_mean", Tokens, NonNegative, Evaluation) {
        tracker: "eval/completions/mean_length",
        healthy: "Few completions are truncated.",
        otherwise: "The accuracy may understate the model. Raise `eval.max_tokens`, or evaluate \
            again with `tina eval --max-tokens`.",
    }

    /// The fraction of the evaluation's completions that were truncated.
    EvalTruncatedShare("evals.truncated_share", Fraction, ZeroToOne, Evaluation) {
        tracker: "eval/completions/clipped_ratio",
        listed_with: Metric::EvalCompletionTokensMean,
    }

    /// The number of completions that could not be scored. They count as incorrect, and as the
    /// run's lowest held-out reward.
    EvalUnscored("evals.not_judged", Count, NonNegative, Evaluation) {
        healthy: "It is 0.",
        otherwise: "Check with `tina data CONFIG` that the reference answers can be parsed, and \
            read the log of any reward program.",
    }

    /// The fraction of completions that have no reward, averaged over examples. At 1, the
    /// evaluation has no accuracy and no reward.
    EvalUnscoredShare("evals.unscored_share", Fraction, ZeroToOne, Evaluation) {
        listed_with: Metric::EvalUnscored,
    }

    /// The number of evaluated examples. Rows that repeat a prompt and its reference answer count
    /// as one.
    EvalExamples("evals.problems", Count, NonNegative, Evaluation) {
        healthy: "They match `eval.examples` (by default `data.held_out`) and `eval.samples`.",
        otherwise: "Fewer examples mean that the held-out set is smaller than requested, or has \
            repeated rows. `tina data CONFIG` shows the counts.",
    }

    /// The number of completions for each example.
    EvalSamples("evals.samples", Count, NonNegative, Evaluation) {
        listed_with: Metric::EvalExamples,
    }

    /// The duration of the evaluation.
    EvalSeconds("evals.seconds", Seconds, NonNegative, Evaluation) {
        healthy: "Evaluations take a small part of the run's time.",
        otherwise: "Raise `eval.every`, or lower `eval.examples` or `eval.samples`.",
    }

    /// The tokens of all the evaluation's completions, including those of `eval.suites`.
    EvalTokens("evals.tokens", Tokens, NonNegative, Evaluation) {
        listed_with: Metric::EvalSeconds,
    }

    // Time and throughput

    /// The duration of the step, without evaluations. In synchronous training it is the sum of
    /// weight sync, sampling, scoring and learning.
    SecondsTotal("seconds_total", Seconds, NonNegative, Time) {
        title: "Step time",
        tracker: "train/seconds/total",
        prometheus: "step_seconds",
        healthy: "It follows the completion length.",
        otherwise: "`tina status` names the [bottleneck](reports.md#see-where-the-time-goes) and \
            its remedy.",
    }

    /// The time until the step's last completion arrived.
    SecondsSample("seconds_sample", Seconds, NonNegative, Time) {
        tracker: "train/seconds/sample",
        healthy: "They are about equal in synchronous training. In pipelined training, \
            `seconds_sample` spans several steps.",
        otherwise: "In synchronous training, a gap is time without a worker, in an environment, or \
            in scoring before a group was replaced.",
    }

    /// The time that the workers spent on this step. Steps and evaluations that are sampled
    /// together divide each moment by their numbers of samples in flight.
    SecondsSampleOwn("seconds_sample_own", Seconds, NonNegative, Time) {
        listed_with: Metric::SecondsSample,
    }

    /// The sampling throughput of all workers: `tokens_sampled` divided by `seconds_sample_own`. In
    /// pipelined training, that time includes a worker's pauses for the learner on its device. It
    /// is unmeasured if a part of the step was sampled before a restart.
    TokensPerSecond("tokens_per_second", TokensPerSecond, NonNegative, Time) {
        title: "Sampling throughput",
        log: "tok/s",
        healthy: "Throughput is steady. It falls when a few long completions keep a nearly empty \
            batch running.",
        otherwise: "[Add a worker](scaling.md), or lower `sampling.max_tokens` to what the answers \
            need.",
    }

    /// The expected sampling time with one more worker like the fastest, as a fraction of the
    /// expected time with the present workers.
    SamplingWithExtraWorker("sampling_with_extra_worker", Number, NonNegative, Time) {
        healthy: "Near 1, another worker wouldn't help.",
        otherwise: "If it is well below 1 and sampling is the longest phase, add a worker.",
    }

    /// The time from the arrival of the last completion until all were scored. Scoring that
    /// overlaps sampling doesn't count.
    SecondsScore("seconds_score", Seconds, NonNegative, Time) {
        healthy: "It is near 0 with the built-in verifiers.",
        otherwise: "Raise `slots` in the `[[reward]]` of a slow program or LLM judge.",
    }

    /// The learner's time for the step, as the coordinator sees it.
    SecondsLearn("seconds_learn", Seconds, NonNegative, Time) {
        tracker: "train/seconds/learn",
        healthy: "The two are close, and follow `learner.tokens_forwarded`.",
        otherwise: "A gap is time spent on transfers or on waiting for the learner. If both are \
            long, use a GPU or [more ranks](distributed.md#a-learner-on-several-gpus).",
    }

    /// The learner's time for the step, as it measures it.
    LearnerSeconds("learner.seconds_total", Seconds, NonNegative, Time) {
        listed_with: Metric::SecondsLearn,
    }

    /// The time of the forward passes on rank 0, including those of a reference model or a local
    /// teacher.
    SecondsForward("learner.seconds_forward", Seconds, NonNegative, Time) {
        healthy: "The passes take most of the time. The forward time is small if the learner \
            reuses the activations of a colocated worker.",
        otherwise: "A slow backward pass may be [recomputing \
            activations](configuration.md#memory): raise `learner.memory_mb`. `algorithm.kl_beta = \
            0` saves the reference model's pass.",
    }

    /// The time of the backward passes on rank 0.
    SecondsBackward("learner.seconds_backward", Seconds, NonNegative, Time) {
        listed_with: Metric::SecondsForward,
    }

    /// The time of the optimiser.
    SecondsOptimizer("learner.seconds_optimizer", Seconds, NonNegative, Time) {
        listed_with: Metric::SecondsForward,
    }

    /// The time that the step waited for weight sync. In asynchronous training, sync overlaps
    /// sampling and counts as 0.
    SecondsSync("seconds_sync", Seconds, NonNegative, Time) {
        healthy: "Both are a small part of the step.",
        otherwise: "Lower `lora.rank` for a smaller adapter, or use a faster network or \
            [asynchronous training](algorithms.md#asynchronous-off-policy-training).",
    }

    /// The time that the learner took to serialize and upload the new adapter. If the next step
    /// doesn't wait for that, it is the time of the previous upload.
    SecondsPublish("learner.seconds_publish", Seconds, NonNegative, Time) {
        listed_with: Metric::SecondsSync,
    }

    /// The time taken to save a checkpoint. The first step that begins after the save reports it,
    /// and it is unmeasured in the others. Sampling and training go on meanwhile, so
    /// `learner.seconds_total` doesn't include it.
    SecondsCheckpoint("learner.seconds_checkpoint", Seconds, NonNegative, Time) {
        healthy: "It is shorter than the time between two checkpoints.",
        otherwise: "Unset or raise `learner.checkpoint_every`, or put `run.dir` on a faster \
            disk.",
    }

    /// The time since the previous step, including any evaluation, that the learner waited for a
    /// batch.
    SecondsLearnerWait("seconds_learner_wait", Seconds, NonNegative, Time) {
        title: "Learner waiting",
        healthy: "In synchronous training, each side waits while the other works.",
        otherwise: "[Pipelined training](distributed.md#pipelined-training) overlaps them if they \
            have separate devices. Then add capacity to the side that doesn't wait.",
    }

    /// The time since the previous step, including any evaluation, that workers waited for the
    /// learner.
    SecondsRolloutWait("seconds_rollout_wait", Seconds, NonNegative, Time) {
        title: "Workers waiting",
        listed_with: Metric::SecondsLearnerWait,
    }

    /// The time of the coordinator's own work since the previous step.
    SecondsCoordinator("seconds_coordinator", Seconds, NonNegative, Time) {
        healthy: "It is a small part of the step.",
        otherwise: "Check whether the coordinator's machine is overloaded, and compare with its \
            [measured throughput](../bench/results/speed.md#coordinator-throughput).",
    }

    // Tokens, memory and cost

    /// The step's sampled tokens, including those of groups that dynamic sampling replaced.
    TokensSampled("tokens_sampled", Tokens, NonNegative, Resources) {
        healthy: "It is the number of completions times their mean length.",
        otherwise: "Any large excess comes from replaced groups. Lower `algorithm.max_resamples`, \
            or set `data.pass_rate`.",
    }

    /// The tokens in the loss, summed over `algorithm.iterations`. The dashboard shows them per
    /// second, as Training throughput.
    TokensTrained("learner.tokens_trained", Tokens, NonNegative, Resources) {
        healthy: "They are above 0, and usually below what was sampled, because completions with \
            zero advantage are skipped.",
        otherwise: "At 0, every completion had zero advantage, was unscored, or was excluded by \
            `algorithm.mask_truncated`. See `groups_without_signal`.",
    }

    /// The number of completions that have tokens in the loss.
    CompletionsTrained("learner.completions_trained", Count, NonNegative, Resources) {
        listed_with: Metric::TokensTrained,
    }

    /// The token positions in the step's forward passes, including prompts and the passes of a
    /// reference model or a local teacher. A shared prefix counts once per micro-batch.
    TokensForwarded("learner.tokens_forwarded", Tokens, NonNegative, Resources) {
        healthy: "It exceeds `learner.tokens_trained` by about the length of the prompts. It can \
            be lower if many completions are identical.",
        otherwise: "If prompts dominate, shorten them, or use [fewer prompts and larger \
            groups](grpo.md#choose-the-batch-size-and-the-runs-length).",
    }

    /// The peak resident memory of the learner's process since its start, including a colocated
    /// worker. It excludes GPU memory.
    PeakRssBytes("learner.peak_rss_bytes", Bytes, NonNegative, Resources) {
        healthy: "It levels off once the longest sequences have been trained on.",
        otherwise: "If it nears the machine's memory, set `learner.memory_mb` ([out of \
            memory](troubleshooting.md#out-of-memory-oom)).",
    }

    /// The model FLOPs utilization (MFU) of the learner's rank 0: `learner.model_flops`, divided by the
    /// time of its forward and backward passes and by its GPU's dense bf16 peak. It is unmeasured
    /// for a card that `tina check --gpu` doesn't know by name.
    Mfu("learner.mfu", Fraction, NonNegative, Resources) {
        title: "Learner MFU",
        healthy: "It is steady, and higher for larger models and micro-batches.",
        otherwise: "Raise `learner.micro_batch_tokens`, or `learner.memory_mb` if the backward pass \
            is [recomputing activations](configuration.md#memory).",
    }

    /// The FLOPs that the passes of the learner's rank 0 need, including those of a reference model or
    /// a local teacher. They cover matmuls and causal attention. Recomputed activations and the
    /// gradients of frozen weights don't count, so a trained token takes about 4 FLOPs per weight
    /// instead of 6. It is unmeasured on a CPU and with PyTorch.
    ModelFlops("learner.model_flops", Number, NonNegative, Resources) {
        listed_with: Metric::Mfu,
    }

    /// The model bandwidth utilization (MBU) of the workers' passes without prefill: the bytes of the
    /// weights and of each sequence's KV cache, divided by the passes' time and by the GPU's peak memory
    /// bandwidth. A shared prefix counts for each sequence, although the L2 cache may serve it. It comes
    /// from the heartbeats since the previous step, so it covers evaluations, and a short step may lack
    /// it. It is unmeasured on a CPU, with PyTorch, and for a card that Tina doesn't know by name.
    SamplerMbu("sampler_mbu", Fraction, NonNegative, Resources) {
        title: "Sampler MBU",
        healthy: "It is steady. It is lower for small models, whose passes are bound by launches, \
            and for batches that are large enough to be bound by arithmetic.",
        otherwise: "If it drops, look for another process on the GPU or a busy CPU. `tina doctor` \
            says whether decoding uses CUDA graphs.",
    }

    /// The most memory in use on any GPU of the learner, after any of the step's micro-batches. As in
    /// `nvidia-smi`, it includes other processes. It is unmeasured on a CPU, with PyTorch, and on a GPU
    /// that shares the host's memory.
    LearnerPeakGpuBytes("learner.peak_gpu_bytes", Bytes, NonNegative, Resources) {
        title: "Peak GPU memory of the learner",
        healthy: "Both level off once the longest sequences have been sampled and trained on.",
        otherwise: "If they near the card's size, see [what saves \
            memory](gpu.md#if-you-run-out-of-memory).",
    }

    /// The most memory in use on any worker's GPU while it samples, from the heartbeats since the previous step.
    SamplerPeakGpuBytes("sampler_peak_gpu_bytes", Bytes, NonNegative, Resources) {
        title: "Peak GPU memory of the sampler",
        listed_with: Metric::LearnerPeakGpuBytes,
    }

    /// The run's cost so far, from `cost.usd_per_hour` and the prices of LLM judges.
    CostUsd("cost_usd", Usd, NonNegative, Resources) {
        title: "Cost",
        chart: Chart::Exact,
        log: "$",
        healthy: "It grows steadily, and is 0 if no price is set.",
        otherwise: "Set `cost.budget_usd` to [end the run at a \
            budget](run-reference.md#limits-of-time-and-cost).",
    }
}
