// Decides which charts a set of runs has. Titles and units come from `crates/runs/metrics/src/declarations.rs`. A number without a
// title follows the main charts, under its name in the JSON.

/**
 * @typedef {(record: any) => number | null} Reader
 * @typedef {object} Metric
 * @property {string} title
 * @property {string} [unit]
 * @property {string} [help]
 * @property {string} [field] The field's name in docs/metrics.md. Those of evaluations start with `evals.`.
 * @property {Reader} read
 * @property {[Reader, Reader]} [interval] The bounds of its 95 % confidence interval.
 * @property {string} [tracker] Its tag in TensorBoard and W&B, by which the search also finds it.
 * @property {boolean} [isOfEvals]
 * @property {boolean} [isExact] It has no noise, so it isn't smoothed.
 * @property {boolean} [isMinor]
 * @property {boolean} [isResult] It is a reward or an accuracy, for which 0 throughout is the most important finding.
 * @property {string} [purpose] The completions that a click opens, if they are those of a suite.
 */

/** A metric that is 0 by construction may differ from it by rounding. */
const ROUNDING_ERROR = 1e-12;

/**
 * @typedef {object} Declaration
 * @property {string} field
 * @property {string | null} title
 * @property {'result' | 'diagnostic' | 'exact' | null} chart
 * @property {string | null} unit
 * @property {string} help
 * @property {string} tracker
 */

/** @type {Declaration[]} */
const DECLARATIONS = JSON.parse(document.getElementById('metrics')?.textContent ?? '[]');

const inPercent = (/** @type {number | null} */ share) => (share === null ? null : 100 * share);

/**
 * @param {Declaration} declaration
 * @returns {Metric}
 */
function declaredMetric({ field, title, chart, unit, help, tracker }) {
  const isOfEvals = field.startsWith('evals.');
  const keys = field.split('.').slice(Number(isOfEvals));
  const read = (/** @type {any} */ record) => (unit === '%' ? inPercent(readField(record, keys)) : readField(record, keys));
  const kind = { isOfEvals, isMinor: !title, isResult: chart === 'result', isExact: chart === 'exact' };
  return { title: title ?? field, field, unit: unit ?? undefined, help, tracker, read, ...kind };
}

/** @type {Record<string, Metric>} */
const DECLARED = Object.fromEntries(DECLARATIONS.map((declaration) => [declaration.field, declaredMetric(declaration)]));

const REWARD_METRIC = DECLARED['reward_mean'];

/** @type {Metric} */
const TEACHER_KL_METRIC = { ...DECLARED['learner.teacher_kl'], isResult: true };

/** @type {Metric} */
const ACCURACY_METRIC = { ...DECLARED['evals.accuracy'], interval: [DECLARED['evals.accuracy_low'].read, DECLARED['evals.accuracy_high'].read] };

/** Returns the declared metrics that have a title, results first. The two above have places of their own. */
function titledMetrics() {
  const rank = (/** @type {Declaration} */ { chart }) => (chart === 'result' ? 0 : chart === 'diagnostic' ? 1 : 2);
  const titled = DECLARATIONS.filter(({ title, field }) => title && field !== REWARD_METRIC.field && field !== ACCURACY_METRIC.field);
  return titled.sort((one, other) => rank(one) - rank(other)).map(({ field }) => DECLARED[field]);
}

/** @type {Metric[]} */
const DERIVED_METRICS = [
  { title: 'Training throughput', unit: 'tokens/s', read: trainingThroughput },
  { title: 'Slots in use', unit: 'on average', help: 'Decode batch size: the number of completions sampled concurrently.', read: meanSlotsInUse },
];

/** @param {any} step */
function trainingThroughput(step) {
  const tokens = DECLARED['learner.tokens_trained'].read(step);
  const seconds = DECLARED['learner.seconds_total'].read(step);
  return tokens && seconds ? tokens / seconds : null;
}

/** Pipelined steps are sampled together, so each has only a part of that time. */
const samplingSeconds = (/** @type {any} */ step) => step.seconds_sample_own || step.seconds_sample;

/** These fields of breakdowns are fractions, and are drawn as percentages like the declared ones. */
const FRACTION_FIELDS = /(pass_at_k\[\d+\]\.value|\.accuracy|[._]share|_fraction)$/;

/** @param {{ seconds_sample: number | null, workers: { slot_seconds: number }[] }} step */
function meanSlotsInUse(step) {
  if (!step.seconds_sample) return null;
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
    if (field in DECLARED) return { ...DECLARED[field], title: field, keys, isMinor: true, isResult: false };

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
  if (runs.every((run) => run.has_environment)) return means.filter(({ keys }) => keys[1] !== 'environment').map(titled('Metric'));
  // In pure distillation, no chart of the total shows a lone reward.
  const hasGradedMeasure = runs.some((run) => run.is_pure_distillation && run.measure === 'reward');
  return means.length > 1 || hasGradedMeasure ? means.map(titled('Reward')) : [];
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
 * Returns what the runs optimise. A fork into pure distillation may have inherited steps with a reward.
 * @param {any[]} runs
 */
function objectiveMetrics(runs) {
  if (!runs.some((run) => run.is_pure_distillation)) return [REWARD_METRIC];
  const hasReward = runs.some((run) => !run.is_pure_distillation || run.steps.some(REWARD_METRIC.read));
  return hasReward ? [TEACHER_KL_METRIC, REWARD_METRIC] : [TEACHER_KL_METRIC];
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
  const objectives = objectiveMetrics(runs);
  const others = titledMetrics().filter(({ field }) => !objectives.some((metric) => metric.field === field));
  const main = [...objectives, ...evaluated, ...rewardParts(runs, ofSteps), ...rewardsByDataset(ofSteps), ...others, ...DERIVED_METRICS];

  const shown = new Set([REWARD_METRIC.field, ...main.map((metric) => metric.field), 'evals.accuracy_low', 'evals.accuracy_high']);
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
    const names = [metric.title, metric.field, metric.isOfEvals ? 'evals' : 'train', metric.tracker];
    const own = searchWords(names.join(' '));
    const matches = alternatives.some((words) => words.every((word) => own.some((name) => name.startsWith(word))));
    return matches && hasValue(metric, (value) => value !== null);
  });
}
