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
 * @param {{ unit?: string, help?: string, when?: (step: any) => boolean, isExact?: boolean }} [options] A unit that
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

const REWARD_METRIC = stepMetric('Reward', 'reward_mean', { when: hasSampled });

/** @type {Metric[]} */
const STEP_METRICS = [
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
  isOfEvals: true,
  read: (record) => inPercent(record.accuracy),
  interval: [(record) => inPercent(record.accuracy_low), (record) => inPercent(record.accuracy_high)],
};

/** @param {{ seconds_sample: number, workers: { slot_seconds: number }[] }} step */
function meanSlotsInUse(step) {
  if (!(step.seconds_sample > 0)) return null;
  return step.workers.reduce((sum, worker) => sum + worker.slot_seconds, 0) / step.seconds_sample;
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
    const sibling = (/** @type {string} */ key) => (/** @type {any} */ record) => readField(record, keys.with(-1, key));
    const read = (/** @type {any} */ record) => readField(record, keys);
    return { title: field, field, keys, read, isOfEvals, isMinor: true, interval: hasInterval ? [sibling('low'), sibling('high')] : undefined };
  });
}

/**
 * Returns the mean of each reward function, unless there is only one, which is the reward itself.
 * @param {any[]} runs
 * @param {(Metric & { keys: string[] })[]} ofSteps
 */
function rewardParts(runs, ofSteps) {
  const means = ofSteps.filter(({ keys }) => keys[0] === 'rewards' && keys[2] === 'mean');
  const titled = (/** @type {string} */ kind) => (/** @type {typeof means[0]} */ metric) => ({ ...metric, title: `${kind}: ${metric.keys[1]}`, isMinor: false });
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
  const titled = (/** @type {Metric} */ metric, /** @type {string} */ title) => ({ ...metric, title: `Held-out ${title}`, isMinor: false });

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
  const main = [REWARD_METRIC, ...heldOutMetrics(runs, ofEvals), ...rewardParts(runs, ofSteps), ...STEP_METRICS];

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
 * Returns the metrics to draw. Without a search, those that are 0 throughout are left out.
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
  if (!alternatives.length) return allMetrics(runs).filter((metric) => hasValue(metric, (value) => Math.abs(value ?? 0) > ROUNDING_ERROR));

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
