// Turns a metric's records into the lines of a chart, and finds values on them.

/**
 * The points of one curve. All lists have an entry for each step, which is null where nothing was measured.
 * @typedef {object} Series
 * @property {number[]} steps
 * @property {(number | null)[]} measured For several seeds, this is their mean.
 * @property {(number | null)[]} smoothed
 * @property {(number | null)[][]} band The lower and the upper edge, if the curve has a band.
 * @property {number[]} [seeds] How many seeds have measured each step.
 */

/**
 * Returns the mean of the values of the last `width` steps at each step. A mean that looked ahead would make a fork differ from its
 * parent before they part. Missing values don't count, and stay missing.
 * @param {number[]} steps
 * @param {(number | null)[]} values
 * @param {number} width
 * @param {number[]} splits No mean reaches back to one of these steps from a later one.
 */
function smooth(steps, values, width, splits) {
  if (width < 2) return values;
  let first = 0;
  let sum = 0;
  let count = 0;
  return values.map((value, at) => {
    // Starting anew also keeps a huge value of one stage from leaving rounding errors in the next.
    if (splits.some((split) => steps[at - 1] <= split && split < steps[at])) [first, sum, count] = [at, 0, 0];
    for (; steps[first] <= steps[at] - width; first++) {
      sum -= values[first] ?? 0;
      count -= Number(values[first] !== null);
    }
    if (value === null) return null;
    sum = count ? sum + value : value;
    count += 1;
    return sum / count;
  });
}

/**
 * @param {Metric} metric
 * @param {Run} run
 * @param {number} width The number of steps that are smoothed together.
 * @returns {Series}
 */
function runSeries(metric, run, width) {
  const records = recordsOf(metric, run);
  const steps = records.map((record) => record.step);
  const measured = records.map((record) => metric.read(record));
  if (metric.isOfEvals) {
    const band = metric.interval?.map((read) => records.map((record) => read(record))) ?? [measured, measured];
    return { steps, measured, smoothed: measured, band };
  }

  const splits = run.markers.flatMap((/** @type {any} */ marker) => (marker.splits_curves ? [marker.step] : []));
  return { steps, measured, smoothed: metric.isExact ? measured : smooth(steps, measured, width, splits), band: [] };
}

/** @param {number[]} values */
const meanOf = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;

/**
 * Combines the seeds' curves into their mean, with a band from the lowest to the highest.
 * @param {Series[]} seeds
 * @returns {Series}
 */
function seriesOverSeeds(seeds) {
  /** @type {Map<number, { measured: number[], smoothed: number[] }>} */
  const byStep = new Map();
  for (const { steps, measured, smoothed } of seeds) {
    steps.forEach((step, at) => {
      // A step that no seed has measured stays in the curve, so that the line has a gap there.
      const values = getOrCreate(byStep, step, () => ({ measured: [], smoothed: [] }));
      if (measured[at] === null) return;
      values.measured.push(measured[at]);
      values.smoothed.push(Number(smoothed[at]));
    });
  }

  const points = [...byStep].sort(([one], [other]) => one - other);
  /**
   * @param {'measured' | 'smoothed'} kind
   * @param {(values: number[]) => number} combine
   */
  const line = (kind, combine) => points.map(([, values]) => (values[kind].length ? combine(values[kind]) : null));
  return {
    steps: points.map(([step]) => step),
    measured: line('measured', meanOf),
    smoothed: line('smoothed', meanOf),
    band: [line('smoothed', (values) => Math.min(...values)), line('smoothed', (values) => Math.max(...values))],
    seeds: points.map(([, values]) => values.measured.length),
  };
}

/**
 * Returns the places of the last measured value up to a step, and of the first one from it on. A missing one is -1.
 * @param {Series} series
 * @param {number} step
 */
function measuredAround({ steps, measured }, step) {
  const before = measured.findLastIndex((value, at) => value !== null && steps[at] <= step);
  const after = measured.findIndex((value, at) => value !== null && steps[at] >= step);
  return { before, after };
}

/**
 * Returns the place of the measured value that is nearest to a step, or -1.
 * @param {Series} series
 * @param {number} step
 */
function nearestMeasured(series, step) {
  const { before, after } = measuredAround(series, step);
  if (before < 0 || after < 0) return Math.max(before, after);
  return step - series.steps[before] <= series.steps[after] - step ? before : after;
}

/**
 * Returns the values at which a curve's bold and faint lines pass a step, which may be a fraction. Beyond their ends there are none.
 * @param {Series} series
 * @param {number} step
 */
function valuesOnLines(series, step) {
  const { before, after } = measuredAround(series, step);
  if (before < 0 || after < 0) return [];
  const share = (step - series.steps[before]) / (series.steps[after] - series.steps[before]) || 0;
  return [series.smoothed, series.measured].map((line) => Number(line[before]) * (1 - share) + Number(line[after]) * share);
}
