//! Describes the fields of a record that aren't single numbers, such as the mean of each reward.

use crate::Section;

/// The texts are Markdown, as in a [`crate::Declaration`].
pub(super) struct Breakdown {
    pub(super) names: &'static [&'static str],
    pub(super) section: Section,
    pub(super) description: &'static str,
    pub(super) healthy: &'static str,
    pub(super) otherwise: &'static str,
    pub(super) shown_in: &'static str,
}

pub(super) const BREAKDOWNS: &[Breakdown] = &[
    Breakdown {
        names: &["rewards"],
        section: Section::Rewards,
        description: "For each reward function: its `name`, its `mean` before weighting, its \
            number of `scored` completions, its number of [unscored \
            completions](reward-reference.md#unscored-completions), `not_judged`, and the most \
            frequent `unscored_reason`. The [metrics of a \
            reward](reward-reference.md#python-functions) are listed here too.",
        healthy: "The reward for correctness rises, and few completions are unscored.",
        otherwise: "If only a format or length reward rises, lower its `weight`, or [normalise \
            each reward](algorithms.md#multiple-rewards). `TINA_LOG=debug` logs why a completion \
            is unscored.",
        shown_in: "the log (`rewards:`), the dashboard (Reward: NAME, if there are several), \
            trackers (`train/rewards/NAME`), JSON.",
    },
    Breakdown {
        names: &["no_signal"],
        section: Section::Rewards,
        description: "Why no group of the step had a learning signal: the completions were \
            truncated, unscored or all correct, or each group had equal rewards.",
        healthy: "It is unset.",
        otherwise: "Raise `sampling.max_tokens`, fix the reward function, or change the examples' \
            difficulty, according to the cause. `run.max_steps_without_signal` consecutive steps \
            of this kind end the run.",
        shown_in: "diagnostic notes and gRPC, but not JSON.",
    },
    Breakdown {
        names: &["sources"],
        section: Section::Rewards,
        description: "The reward on each dataset that the step has scored completions of. Empty \
            unless the examples come from several (data.sources).",
        healthy: "The reward rises on every dataset.",
        otherwise: "Read that dataset's [never solved prompts](run-reference.md#training-prompts), \
            and check that [a reward applies to \
            it](reward-reference.md#rewards-for-some-examples).",
        shown_in: "the dashboard (Reward on NAME), trackers (`train/sources/NAME`), JSON.",
    },
    Breakdown {
        names: &["common_answer"],
        section: Section::Completions,
        description: "The step's most frequent `answer`, and `others` if a few answers cover \
            nearly all completions. `share` is the fraction of completions that give one of them, \
            and `right` the fraction of the step's `prompts` for which one is correct.",
        healthy: "`share` is not much higher than `right`.",
        otherwise: "A `share` near 1 with a low `right` is [mode \
            collapse](troubleshooting.md#entropy-collapses-or-every-answer-is-the-same). Restart \
            with an SFT phase.",
        shown_in: "diagnostic notes, the dashboard, trackers, JSON.",
    },
    Breakdown {
        names: &["evals.reward"],
        section: Section::Evaluation,
        description: "The mean of `eval.reward` with its confidence interval. It is set if that \
            reward is graded, and is then [the run's \
            measure](evaluation-methods.md#the-measure-of-a-run). Trackers also get it for a \
            binary reward.",
        healthy: "It rises with the training reward.",
        otherwise: "If only the training reward rises, use more examples or fewer steps. Read some \
            completions even if both rise, because both can reward the same exploit.",
        shown_in: "the dashboard (Held-out reward), trackers (`eval/reward`), Prometheus \
            (`tina_held_out_reward`), JSON.",
    },
    Breakdown {
        names: &["evals.pass_at_k"],
        section: Section::Evaluation,
        description: "[pass@k](evaluation-methods.md#metrics) with its confidence interval, for k \
            = 1, 2, 4, … up to `eval.samples`.",
        healthy: "Before RL, pass@k is well above pass@1. Training narrows that gap from below.",
        otherwise: "If it is near 0 for the largest k, RL has nothing to reinforce: start with SFT \
            or a larger model. If it falls while pass@1 rises, the model is losing diversity: stop \
            earlier, or add a KL penalty.",
        shown_in: "the dashboard (Held-out pass@K), trackers (`eval/pass_at_k/K`), JSON.",
    },
    Breakdown {
        names: &["evals.metrics"],
        section: Section::Evaluation,
        description: "The [metrics of the task](reward-reference.md#metrics-of-tasks), such as \
            `micro_f1`. The list is empty without `data.task`.",
        healthy: "Scores rise, and error rates fall.",
        otherwise: "Find the weak field or label among the entries `f1/NAME`, and check its \
            examples. If `valid_json` is low, train longer or use [a \
            schema](tasks.md#records-under-a-schema).",
        shown_in: "the dashboard (Held-out NAME), trackers (`eval/NAME`), JSON.",
    },
    Breakdown {
        names: &["evals.labels"],
        section: Section::Evaluation,
        description: "Per-class results. Empty unless the examples have few distinct reference \
            answers.",
        healthy: "Every label has correct completions.",
        otherwise: "If a label is never predicted, set `data.balance_labels = true`, and add an \
            SFT phase.",
        shown_in: "the run's summary, the dashboard, trackers, JSON.",
    },
    Breakdown {
        names: &["evals.sources"],
        section: Section::Evaluation,
        description: "The accuracy on each dataset. Empty unless the examples come from several \
            (data.sources).",
        healthy: "Accuracy rises on every dataset.",
        otherwise: "Raise the `weight` of the dataset that lags, and check that [a reward applies \
            to it](reward-reference.md#rewards-for-some-examples).",
        shown_in: "the dashboard (Held-out accuracy on NAME), trackers, JSON.",
    },
    Breakdown {
        names: &["evals.suites"],
        section: Section::Evaluation,
        description: "pass@k, completion length and truncation on each of \
            [`eval.suites`](evaluation.md#benchmarks-during-training). A test set also has its \
            mean reward and the task's metrics.",
        healthy: "They rise with the held-out accuracy. One of AIME's 30 problems is worth 3.3 \
            points, so mind the intervals.",
        otherwise: "If many completions are truncated, raise `eval.max_tokens`. If only the \
            held-out accuracy rises, the training set may be too narrow.",
        shown_in: "the dashboard (NAME pass@K), trackers (`eval/suites/NAME/pass_at_k/K`), JSON.",
    },
    Breakdown {
        names: &["phases", "timeline"],
        section: Section::Time,
        description: "The time since the previous step, including any evaluation: divided by [what \
            the run was waiting for](reports.md#see-where-the-time-goes), and as spans for each \
            process.",
        healthy: "`sample` and `train` take most of the time.",
        otherwise: "Shorten the longest phase. If that is `wait`, look for lost or restarted \
            processes in `tina status`.",
        shown_in: "the dashboard (Timeline), Prometheus (`tina_phase_seconds_total`), `tina run \
            trace`, JSON (`phases` only).",
    },
    Breakdown {
        names: &["workers", "activity"],
        section: Section::Time,
        description: "For each worker: the completions and tokens that it contributed to the \
            batch, and its busy and idle time since the previous step. `activity` also has its \
            forward passes, their fixed cost and the capacity of its KV cache, from which `tina \
            status` compares layouts.",
        healthy: "Workers contribute in proportion to their speed.",
        otherwise: "If one contributes nothing, check its [state](run-reference.md#worker-states). \
            A much slower worker is [left idle on purpose](distributed.md#dispatch).",
        shown_in: "the dashboard (Slots in use, Timeline), trackers, JSON.",
    },
];
