// Decides which charts a set of runs has. The main metrics have titles and units; every other number of a step or an
// evaluation follows under its name in the JSON.

/**
 * @typedef {(record: any) => number | null} Reader
 * @typedef {object} Metric
 * @property {string} title
 * @property {string} [unit]
 * @property {string} [help]
 * @property {string} [field] The field's name in docs/metrics.md. Those of evaluations start with `evals.`.
 * @property {Reader} read
 * @property {[Reader, Reader]} [interval] The bounds of its 95 % confidence interval.
 * @property {boolean} [isOfEvals]
 * @property {boolean} [isExact] It has no noise, so it isn't smoothed.
 * @property {boolean} [isMinor]
 * @property {boolean} [isResult] It is a reward or an accuracy, for which 0 throughout is the most important finding.
 * @property {string} [purpose] The completions that a click opens, if they are those of a suite.
 */

/** A metric that is 0 by construction may differ from it by rounding. */
const ROUNDING_ERROR = 1e-12;

/** The learner's averages are meaningless if it has trained on no token. */
const hasTrained = (/** @type {any} */ step) => step.learner?.tokens_trained > 0;
/** An SFT step has no completions. */
const hasSampled = (/** @type {any} */ step) => step.rewards.length > 0;

/**
 * @param {string} title
 * @param {string} field
 * @param {{ unit?: string, help?: string, when?: (step: any) => boolean, isExact?: boolean, isResult?: boolean }} [options] A unit that
 *   starts with % turns a fraction into a percentage. Steps for which `when` is false have no value.
 * @returns {Metric}
 */
function stepMetric(title, field, { when = () => true, ...options } = {}) {
  const keys = field.split('.');
  const scale = options.unit?.startsWith('%') ? 100 : 1;
  const read = (/** @type {any} */ step) => {
    const value = when(step) ? readField(step, keys) : null;
    return value === null ? null : scale * value;
  };
  return { title, field, read, ...options };
}

const REWARD_METRIC = stepMetric('Reward', 'reward_mean', { when: hasSampled, isResult: true });

/** @type {Metric[]} */
const STEP_METRICS = [
  stepMetric('Training accuracy', 'accuracy', { unit: '%', isResult: true }),
  stepMetric('Reward of the trained batch', 'batch_reward_mean', {
    isResult: true,
    help: 'The mean reward without the groups that dynamic sampling replaced.',
  }),
  stepMetric('Completion length', 'completion_tokens_mean', { unit: 'tokens', when: hasSampled }),
  stepMetric('Entropy', 'learner.entropy', {
    unit: 'nats/token',
    when: hasTrained,
    help: 'Entropy of the next-token distribution. It falls as the model becomes more confident.',
  }),
  stepMetric('Groups without signal', 'groups_without_signal', {
    unit: '%',
    when: hasSampled,
    help: 'All completions of the prompt got the same reward, so their advantages are zero.',
  }),
  stepMetric('Groups all correct', 'groups_all_correct', { unit: '%' }),
  stepMetric('Groups all wrong', 'groups_all_wrong', { unit: '%' }),
  stepMetric('Groups of identical completions', 'groups_identical', { unit: '%' }),
  stepMetric('Accuracy without truncated', 'accuracy_untruncated', {
    unit: '%',
    isResult: true,
    help: 'The training accuracy of the completions that ended before the token limit.',
  }),
  stepMetric('Truncated', 'truncated_share', {
    unit: '% of completions',
    when: hasSampled,
    help: 'Completions that hit sampling.max_tokens, or episodes that hit a limit of their environment.',
  }),
  stepMetric('Unscored', 'unscored_share', {
    unit: '% of completions',
    when: hasSampled,
    help: 'Completions that got no reward. They are left out of the mean reward and of training.',
  }),
  stepMetric('Reward standard deviation', 'reward_std', { when: hasSampled }),
  stepMetric('Policy change', 'policy_change', {
    unit: 'nats/token',
    help: 'How far the step moved the log-probs of a fixed probe sequence.',
  }),
  stepMetric('KL from the reference model', 'learner.kl', { unit: 'nats/token', when: hasTrained }),
  stepMetric('KL from the teacher', 'learner.teacher_kl', {
    unit: 'nats/token',
    when: hasTrained,
    help: 'Distillation: the log-prob of the sampled tokens under the policy, minus that under the teacher.',
  }),
  stepMetric('Clip fraction', 'learner.clip_fraction', { unit: '% of tokens', when: hasTrained }),
  stepMetric('Staleness', 'learner.staleness_mean', {
    unit: 'policy versions',
    when: hasSampled,
    help: 'Steps between the sampling of a token and the training on it.',
  }),
  stepMetric('Log-prob mismatch', 'learner.logprob_diff_mean', {
    unit: 'nats/token',
    when: hasTrained,
    help: 'Between learner and rollout workers, for the same token and weights.',
  }),
  stepMetric('Loss', 'learner.loss', { when: hasTrained }),
  stepMetric('Held-out loss', 'learner.held_out_loss', {
    unit: 'nats/token',
    isExact: true,
    help: 'Cross-entropy on held-out examples, after the SFT steps that are evaluated.',
  }),
  stepMetric('Gradient norm', 'learner.grad_norm', { when: hasTrained }),
  stepMetric('Learning rate', 'learner.lr', { isExact: true }),
  stepMetric('Sampling throughput', 'tokens_per_second', { unit: 'tokens/s', when: hasSampled }),
  {
    title: 'Training throughput',
    unit: 'tokens/s',
    read: (step) => (hasTrained(step) && step.learner.seconds_total > 0 ? step.learner.tokens_trained / step.learner.seconds_total : null),
  },
  stepMetric('Learner waiting', 'seconds_learner_wait', {
    unit: 's/step',
    when: hasSampled,
    help: 'Time that the learner waited for a batch. The timeline shows for what.',
  }),
  stepMetric('Workers waiting', 'seconds_rollout_wait', {
    unit: 's/step',
    when: hasSampled,
    help: 'Time that free slots stayed idle because the workers waited for the learner.',
  }),
  {
    title: 'Slots in use',
    unit: 'on average',
    help: 'Decode batch size: the number of completions sampled concurrently.',
    read: meanSlotsInUse,
  },
  stepMetric('Step time', 'seconds_total', { unit: 's' }),
  stepMetric('Cost', 'cost_usd', { unit: 'USD', isExact: true }),
];

/** An evaluation in which nothing was scored has no accuracy. */
const inPercent = (/** @type {number | null} */ share) => (share === null ? null : 100 * share);

/** @type {Metric} */
const ACCURACY_METRIC = {
  title: 'Held-out accuracy',
  unit: '%',
  field: 'evals.accuracy',
  isResult: true,
  isOfEvals: true,
  read: (record) => inPercent(record.accuracy),
  interval: [(record) => inPercent(record.accuracy_low), (record) => inPercent(record.accuracy_high)],
};

/** Pipelined steps are sampled together, so each has only a part of that time. */
const samplingSeconds = (/** @type {any} */ step) => step.seconds_sample_own || step.seconds_sample;

/** These fields are fractions, and are drawn as percentages like the main metrics. */
const FRACTION_FIELDS = /(pass_at_k\[\d+\]\.value|\.accuracy|[._]share|_fraction)$/;

/** @param {{ seconds_sample: number, workers: { slot_seconds: number }[] }} step */
function meanSlotsInUse(step) {
  if (!(step.seconds_sample > 0)) return null;
  return step.workers.reduce((sum, worker) => sum + worker.slot_seconds, 0) / samplingSeconds(step);
}

/**
 * Returns a metric for each field that any of the runs has in its steps or evaluations.
 * @param {any[]} runs
 * @param {'steps' | 'evals'} records
 * @returns {(Metric & { keys: string[] })[]}
 */
function recordedMetrics(runs, records) {
  const fields = new Map(runs.flatMap((run) => numericFields(run[records])).map((field) => [field.name, field]));
  const isOfEvals = records === 'evals';
  return [...fields.values()].map(({ name, keys, hasInterval }) => {
    const field = isOfEvals ? `evals.${name}` : name;
    const unit = FRACTION_FIELDS.test(field) ? '%' : undefined;
    const reader = (/** @type {string[]} */ path) => (/** @type {any} */ record) => (unit ? inPercent(readField(record, path)) : readField(record, path));
    /** @type {[Reader, Reader]} */
    const bounds = [reader(keys.with(-1, 'low')), reader(keys.with(-1, 'high'))];
    const purpose = isOfEvals && keys[0] === 'suites' ? suitePurpose(keys[1]) : undefined;
    return { title: field, field, keys, unit, read: reader(keys), isOfEvals, purpose, isMinor: true, interval: hasInterval ? bounds : undefined };
  });
}

/**
 * @param {Metric} metric
 * @param {string} title
 * @returns {Metric}
 */
const asResult = (metric, title) => ({ ...metric, title, isMinor: false, isResult: true });

/** @param {(Metric & { keys: string[] })[]} ofSteps */
function rewardsByDataset(ofSteps) {
  const means = ofSteps.filter(({ keys }) => keys[0] === 'sources' && keys[2] === 'mean');
  return means.map((metric) => asResult(metric, `Reward on ${metric.keys[1]}`));
}

/**
 * Returns each suite's pass@1, its pass@k for the largest k, and its reward if that is graded.
 * @param {any[]} runs
 * @param {(Metric & { keys: string[] })[]} ofEvals
 */
function suiteMetrics(runs, ofEvals) {
  const records = runs.flatMap((run) => run.evals).flatMap((record) => record.suites);
  return ofEvals.flatMap((metric) => {
    const [list, name, field, k] = metric.keys;
    if (list !== 'suites') return [];

    const own = records.filter((suite) => suite.name === name);
    if (field === 'reward' && own.some((suite) => suite.graded)) return [asResult(metric, `${name} reward`)];
    const isLargest = own.some((suite) => String(suite.pass_at_k.at(-1)?.k) === k);
    return field === 'pass_at_k' && (k === '1' || isLargest) ? [asResult(metric, `${name} pass@${k}`)] : [];
  });
}

/**
 * Returns the mean of each reward function, unless there is only one, which is the reward itself.
 * @param {any[]} runs
 * @param {(Metric & { keys: string[] })[]} ofSteps
 */
function rewardParts(runs, ofSteps) {
  const means = ofSteps.filter(({ keys }) => keys[0] === 'rewards' && keys[2] === 'mean');
  const titled = (/** @type {string} */ kind) => (/** @type {typeof means[0]} */ metric) => asResult(metric, `${kind}: ${metric.keys[1]}`);
  // An environment's reward is the whole reward, and the other values are its metrics.
  if (runs.every(hasEnvironment)) return means.filter(({ keys }) => keys[1] !== 'environment').map(titled('Metric'));
  return means.length > 1 ? means.map(titled('Reward')) : [];
}

/**
 * Returns the main metrics of evaluations, whose fields depend on the run.
 * @param {any[]} runs
 * @param {(Metric & { keys: string[] })[]} ofEvals
 */
function heldOutMetrics(runs, ofEvals) {
  const taskTitles = new Map(runs.flatMap((run) => run.metric_titles ?? []));
  const hasAccuracy = runs.some((run) => run.has_accuracy);
  /** @param {string[]} keys */
  const titleOf = ([list, item, last]) => {
    if (list === 'metrics') return taskTitles.get(item);
    if (!hasAccuracy) return undefined;
    if (list === 'pass_at_k' && item !== '1') return `pass@${item}`;
    if (list === 'sources' && last === 'accuracy') return `accuracy on ${item}`;
    return undefined;
  };
  const titled = (/** @type {Metric} */ metric, /** @type {string} */ title) => asResult(metric, `Held-out ${title}`);

  const reward = ofEvals.filter(({ field }) => field === 'evals.reward.mean').map((metric) => titled(metric, 'reward'));
  const others = ofEvals.filter(({ keys }) => titleOf(keys)).map((metric) => titled(metric, titleOf(metric.keys)));
  return [...reward, ...(hasAccuracy ? [ACCURACY_METRIC] : []), ...others];
}

/**
 * Returns all metrics of the runs, the main ones first.
 * @param {any[]} runs
 * @returns {Metric[]}
 */
function allMetrics(runs) {
  const ofSteps = recordedMetrics(runs, 'steps');
  const ofEvals = recordedMetrics(runs, 'evals');
  const evaluated = [...heldOutMetrics(runs, ofEvals), ...suiteMetrics(runs, ofEvals)];
  const main = [REWARD_METRIC, ...evaluated, ...rewardParts(runs, ofSteps), ...rewardsByDataset(ofSteps), ...STEP_METRICS];

  const shown = new Set([...main.map((metric) => metric.field), 'evals.accuracy_low', 'evals.accuracy_high']);
  const minor = [...ofSteps, ...ofEvals].filter((metric) => !shown.has(metric.field));
  // A list may have hundreds of items, such as labels, so their fields come last.
  const isInList = (/** @type {Metric} */ metric) => Number(metric.title.includes('['));
  minor.sort((one, other) => isInList(one) - isInList(other) || one.title.localeCompare(other.title, 'en', { numeric: true }));
  return [...main, ...minor];
}

/**
 * @param {Metric} metric
 * @param {any} run
 * @returns {any[]}
 */
const recordsOf = (metric, run) => (metric.isOfEvals ? run.evals : run.steps);

/** @param {string} text */
const searchWords = (text) => text.toLowerCase().split(/[^\p{L}\p{N}]+/u).filter(Boolean);

/**
 * Returns the metrics to draw. Without a search, those that are 0 throughout are left out, except for rewards and accuracies.
 * @param {any[]} runs
 * @param {string} search All of its words must start a word of the metric's names. `|` separates alternatives.
 */
function findMetrics(runs, search) {
  /**
   * @param {Metric} metric
   * @param {(value: number | null) => boolean} test
   */
  const hasValue = (metric, test) => runs.some((run) => recordsOf(metric, run).some((record) => test(metric.read(record))));

  const alternatives = search.split('|').map(searchWords).filter((words) => words.length);
  if (!alternatives.length) {
    return allMetrics(runs).filter((metric) => hasValue(metric, (value) => value !== null && (metric.isResult || Math.abs(value) > ROUNDING_ERROR)));
  }

  return allMetrics(runs).filter((metric) => {
    const names = [metric.title, metric.field, metric.isOfEvals ? 'evals' : 'train', TRACKER_NAMES.get(metric.field ?? '')];
    const own = searchWords(names.join(' '));
    const matches = alternatives.some((words) => words.every((word) => own.some((name) => name.startsWith(word))));
    return matches && hasValue(metric, (value) => value !== null);
  });
}

/** The search also finds a metric by its name in TRL, TensorBoard and W&B. */
const TRACKER_NAMES = new Map([
  ['groups_without_signal', 'frac_reward_zero_std'],
  ['completion_tokens_mean', 'completions/mean_length'],
  ['truncated_share', 'completions/clipped_ratio'],
  ['learner.clip_fraction', 'clip_ratio'],
  ['learner.logprob_diff_mean', 'sampling/logp_difference/mean'],
  ['learner.held_out_loss', 'eval/loss'],
]);
