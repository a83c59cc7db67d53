// Curves: one chart a metric, one colour a run. Faint lines are single steps, strong ones centred means.

const learned = (of) => (step) => (step.learner?.tokens_trained ? of(step.learner) : null);
/** Of steps that only learnt from right answers there are no completions to tell of. */
const sampled = (of) => (step) => (step.rewards.length ? of(step) : null);
const slots = (step) => step.workers.reduce((sum, worker) => sum + worker.slot_seconds, 0);

/** Title, unit, value of a step's record, what it means; without a value that isn't 0 a chart is left out. */
const STEPS = [
  ['Reward', '', sampled((step) => step.reward_mean)],
  ['Completion length', 'tokens', sampled((step) => step.completion_tokens_mean)],
  ['Entropy', 'nats/token', learned((metrics) => metrics.entropy), 'Entropy of the next-token distribution. It falls as the model becomes more confident.'],
  ['Groups without signal', '%', sampled((step) => 100 * step.groups_without_signal), 'All completions of the prompt got the same reward, so their advantages are zero.'],
  ['Truncated', '% of completions', sampled((step) => 100 * step.truncated_share), 'Completions that hit sampling.max_tokens, or episodes that hit a limit of their environment.'],
  ['KL from the reference model', 'nats/token', learned((metrics) => metrics.kl)],
  ['KL from the teacher', 'nats/token', learned((metrics) => metrics.teacher_kl), 'Distillation: the log-prob of the sampled tokens under the policy, minus that under the teacher.'],
  ['Log-prob mismatch', 'nats/token', learned((metrics) => metrics.logprob_diff_mean), 'Between learner and rollout workers, for the same token and weights.'],
  ['Sampling throughput', 'tokens/s', sampled((step) => step.tokens_per_second)],
  ['Training throughput', 'tokens/s', learned((metrics) => metrics.tokens_trained / metrics.seconds_total)],
  ['Learner waiting', 's/step', sampled((step) => step.seconds_learner_wait), 'Time that the learner waited for a batch. The timeline shows for what.'],
  ['Workers waiting', 's/step', sampled((step) => step.seconds_rollout_wait), 'Time that free slots stayed idle because the workers waited for the learner.'],
  ['Slots in use', 'on average', (step) => (step.seconds_sample > 0 ? slots(step) / step.seconds_sample : null), 'Decode batch size: the number of completions sampled concurrently.'],
  ['Step time', 's', (step) => step.seconds_total],
  ['Cost', 'USD', (step) => step.cost_usd],
  ['Loss', '', learned((metrics) => metrics.loss)],
  ['Held-out loss', 'nats/token', (step) => step.learner?.held_out_loss ?? null, 'Cross-entropy on held-out examples, after the SFT steps that are evaluated.'],
  ['Gradient norm', '', learned((metrics) => metrics.grad_norm)],
  ['Learning rate', '', (step) => step.learner?.lr],
];

/** The metrics of these runs; `tables` has of each run its steps, values, and what belongs to them. */
function metrics(runs) {
  const lines = (of) => (run) => {
    const values = run.steps.map(of);
    return [run.steps.map((step) => step.step), smooth(values), values];
  };
  // An environment's reward is the whole reward, and its metrics may come late.
  const played = runs.every(hasEnvironment);
  const ends = runs.flatMap((run) => [run.steps[0], run.steps.at(-1)]);
  const names = new Set(ends.flatMap((step) => (step?.rewards ?? []).map((reward) => reward.name)));
  if (played) names.delete('environment');
  const reward = (name) => (step) => step.rewards.find((one) => one.name === name)?.mean;
  const parts = [...names].map((name) => [`${played ? 'Metric' : 'Reward'}: ${name}`, '', reward(name)]);
  const rewards = played || names.size > 1 ? parts : [];
  const [first, ...others] = [STEPS[0], ...rewards, ...STEPS.slice(1)];
  const graded = runs.some((run) => run.evals.some((record) => record.reward));
  const value = (record, key) =>
    graded ? record.reward?.[{ accuracy: 'mean', accuracy_low: 'low', accuracy_high: 'high' }[key]] : 100 * record[key];
  const accuracy = (run) => {
    // To the newest step, as the others go.
    const records = run.done > (run.evals.at(-1)?.step ?? 0) ? [...run.evals, { step: run.done }] : run.evals;
    const line = (key) => records.map((record) => (key in record ? value(record, key) : null));
    return [records.map((record) => record.step), ...['accuracy', 'accuracy_low', 'accuracy_high'].map(line)];
  };
  const all = [first, graded ? ['Held-out reward', '95 % interval'] : ['Held-out accuracy', '%, 95 % interval'], ...others];
  const made = all.map(([title, unit, of, help]) => ({ title, unit, help, evals: !of, tables: runs.map(of ? lines(of) : accuracy) }));
  // The metrics of the runs' tasks have no intervals, so both edges of the band are the value itself.
  const ofTask = (name) => (run) => {
    const values = run.evals.map((record) => record.metrics.find((one) => one.name === name)?.value ?? null);
    return [run.evals.map((record) => record.step), values, values, values];
  };
  const titles = new Map(runs.flatMap((run) => run.metric_titles ?? []));
  made.splice(2, 0, ...[...titles].map(([name, title]) => ({ title: `Held-out ${title}`, unit: '', evals: true, tables: runs.map(ofTask(name)) })));
  // What is 0 by construction may differ from it by rounding.
  return made.filter(({ tables }) => tables.some(([, values]) => values.some((value) => Math.abs(value) > 1e-12)));
}

/** Distances between the lines of an axis of steps. */
const WHOLE = [1, 2, 5].flatMap((digit) => [1, 10, 100, 1000, 10000, 100000].map((size) => digit * size)).sort((a, b) => a - b);

/** Values that no line leads to: only a dot shows them. */
function alone(plot, series) {
  const values = plot.data[series];
  return values.flatMap((value, at) => (value != null && values[at - 1] == null && values[at + 1] == null ? [at] : []));
}

let smoothing = 5; // per cent of the run

/** Centred means over a part of the run; what is no number takes no part. */
function smooth(values) {
  const half = Math.floor((values.length * smoothing) / 200);
  const sums = [0];
  const counts = [0];
  values.forEach((value, at) => {
    const there = Number.isFinite(value);
    sums.push(sums[at] + (there ? value : 0));
    counts.push(counts[at] + there);
  });
  return values.map((value, at) => {
    const [from, to] = [Math.max(0, at - half), Math.min(values.length, at + half + 1)];
    const count = counts[to] - counts[from];
    return count && (half || Number.isFinite(value)) ? (sums[to] - sums[from]) / count : null;
  });
}

/** Colours of the style sheet, as a canvas takes them. */
let colours = {};

function colour(name) {
  if (colours[name]) return colours[name];
  const probe = document.body.appendChild(el('i', { style: `color: var(--${name})` }));
  colours[name] = getComputedStyle(probe).color;
  probe.remove();
  return colours[name];
}

const faint = (rgb, share) => rgb.replace(/^rgb\((.*)\)$/, `rgba($1, ${share})`);

/** The steps that a whole x axis shows: those that are done and room for as many more, up to the planned ones. */
function span(runs) {
  const ends = runs.map((run) => Math.min(run.planned || Infinity, Math.max(10, 2 * run.done)));
  return { min: 0, max: Math.max(...ends, ...runs.map((run) => run.done)) };
}

/** Draws all metrics of `runs` into `root`, and brings them up to date when called again. */
function curves(root, runs, open, wanted = metrics(runs)) {
  const shape = JSON.stringify([wanted.map((metric) => metric.title), runs.map((run) => run.name)]);
  if (root.shape !== shape) {
    root.plots?.forEach((plot) => plot.destroy());
    root.replaceChildren(el('section', { class: 'chart' }));
    const wide = root.firstChild.clientWidth - 8;
    root.replaceChildren();
    root.plots = wanted.map((metric) => chart(root, metric, runs, open, wide));
    root.shape = shape;
    return;
  }
  wanted.forEach((metric, at) => {
    const plot = root.plots[at];
    const { min, max } = plot.scales.x;
    const zoomed = min > plot.whole.min || max < plot.whole.max;
    plot.whole = span(runs);
    plot.setData(uPlot.join(metric.tables), false);
    if (zoomed) plot.redraw();
    else plot.setScale('x', plot.whole);
    plot.readOut();
  });
}

function chart(root, metric, runs, open, wide) {
  const outputs = runs.map((_, at) => el('output', { style: `--run: var(--run-${at})` }));
  const title = el('h3', { title: metric.help }, metric.title, ' ', el('small', { class: 'soft' }, metric.unit));
  const box = root.appendChild(
    el('section', { class: 'chart', tabindex: 0, 'aria-label': metric.title }, el('header', {}, title, outputs)),
  );
  const width = metric.evals ? 3 : 2;
  const [ink, line] = [colour('soft'), colour('line')];
  const series = runs.flatMap((_, at) => {
    const rgb = colour(`run-${at}`);
    const points = { show: true, filter: metric.evals && !metric.dense ? null : alone };
    const strong = { stroke: rgb, width: 2, spanGaps: metric.evals, points };
    const edge = { stroke: faint(rgb, 0.25), width: 1, spanGaps: metric.evals, points: { show: false } };
    return metric.evals ? [strong, edge, edge] : [strong, edge];
  });
  const bands = runs.map((_, at) => ({ series: [3 * at + 3, 3 * at + 2], fill: faint(colour(`run-${at}`), 0.12) }));
  const axis = { stroke: ink, grid: { stroke: line, width: 1 }, ticks: { show: false }, font: '11px system-ui' };
  const plot = new uPlot(
    {
      width: wide,
      height: 170,
      legend: { show: false },
      scales: { x: { time: false, ...span(runs) } },
      cursor: { y: false, sync: { key: 'steps', scales: ['x', null] } },
      axes: [
        { ...axis, size: 24, incrs: WHOLE, label: 'step', labelSize: 14, labelFont: axis.font, labelGap: -4 },
        { ...axis, size: 48, values: (_, ticks) => ticks.map(figure) },
      ],
      series: [{}, ...series],
      bands: metric.evals ? bands : [],
      hooks: { setCursor: [(plot) => plot.readOut?.()] },
    },
    uPlot.join(metric.tables),
    box,
  );
  plot.whole = span(runs);
  plot.setScale('x', plot.whole);
  /** The place in the data that the pointer means: of evaluations the last one up to its step. */
  plot.pointed = () => {
    if (!metric.evals || plot.cursor.idx == null) return plot.cursor.idx;
    const step = Math.round(plot.posToVal(plot.cursor.left, 'x'));
    const values = plot.data[1];
    return Math.max(0, plot.data[0].findLastIndex((one, at) => one <= step && values[at] != null));
  };
  plot.readOut = () => {
    const at = plot.pointed();
    const last = (values) => values.findLast((value) => value != null);
    outputs.forEach((output, run) => {
      const values = plot.data[1 + run * width];
      output.textContent = figure(at == null ? last(values) : metric.evals ? last(values.slice(0, at + 1)) : values[at]);
    });
    if (at != null && !metric.evals) document.getElementById('at').textContent = `step ${plot.data[0][at]}`;
  };
  plot.readOut();
  keys(box, plot, (step) => open(metric.evals ? 'eval' : 'train', step));
  const resized = () => box.clientWidth - 8 !== plot.width && plot.setSize({ width: box.clientWidth - 8, height: 170 });
  new ResizeObserver(resized).observe(box);
  return plot;
}

/** A click or Enter opens the step under the pointer, which the arrows move; a finger has to tap a step twice. */
function keys(box, plot, open) {
  const here = () => plot.cursor.idx != null && open(plot.data[0][plot.pointed()]);
  let pressed;
  let tapped;
  plot.over.addEventListener('mousedown', (event) => (pressed = event.clientX));
  plot.over.addEventListener('click', (event) => {
    const first = event.pointerType === 'touch' && tapped !== plot.cursor.idx;
    tapped = plot.cursor.idx;
    if (Math.abs(event.clientX - pressed) < 3 && !first) here();
  });
  box.onkeydown = (event) => {
    const steps = plot.data[0];
    const move = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (event.key === 'Enter') here();
    if (!move) return;
    event.preventDefault();
    const at = Math.min(steps.length - 1, Math.max(0, (plot.cursor.idx ?? steps.length) + move));
    plot.setCursor({ left: plot.valToPos(steps[at], 'x'), top: 10 }, true, true);
  };
}
