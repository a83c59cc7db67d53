// The timeline view: where the time of one step went, and of the whole run.

/**
 * @typedef {{ kind: string, start: number, end: number }} TimelineSpan
 * @typedef {{ seconds: number, lanes: { name: string, spans: TimelineSpan[] }[] }} StepLanes
 * @typedef {{ worker_id: string, busy_seconds: number, idle_seconds: number, tokens: number }} WorkerActivity
 * @typedef {{ step: number, phases: Record<string, number> | null, activity: WorkerActivity[] }} TimedStep
 * @typedef {{ name: string, done: number, bottleneck: string | null, phases: Record<string, number>, steps: TimedStep[] }} TimedRun
 */

/** @type {Record<string, string>} */
const SPAN_TITLES = {
  sync: 'waiting for the first worker to load the adapter',
  load: 'loading the adapter',
  sample: 'sampling',
  duplicate: "duplicating another worker's samples",
  score: 'scoring',
  train: 'training',
  publish: 'publishing the adapter',
  evaluate: 'evaluating',
};

/** The number of intervals on the time axis. */
const TIMELINE_TICKS = 4;

/** @param {number} seconds */
const secondsText = (seconds) => `${seconds < 100 ? seconds.toFixed(2) : Math.round(seconds)} s`;

/** @param {StepLanes} timeline */
function timelineLanes({ seconds, lanes }) {
  /** @param {number} time */
  const position = (time) => `${(100 * time) / (seconds || 1)}%`;
  /** @param {TimelineSpan} span */
  const bar = ({ kind, start, end }) =>
    el('i', {
      class: 'span',
      'data-kind': kind,
      style: `left: ${position(start)}; width: ${position(end - start)}`,
      title: `${SPAN_TITLES[kind] ?? kind}: ${secondsText(end - start)}, from ${secondsText(start)}`,
    });
  const rows = lanes.flatMap((lane) => [el('span', {}, lane.name), el('div', { class: 'lane' }, lane.spans.map(bar))]);
  const ticks = Array.from({ length: TIMELINE_TICKS + 1 }, (_, at) => el('span', {}, secondsText((seconds * at) / TIMELINE_TICKS)));
  const kinds = new Set(lanes.flatMap((lane) => lane.spans.map((span) => span.kind)));
  const legend = Object.entries(SPAN_TITLES)
    .filter(([kind]) => kinds.has(kind))
    .map(([kind, title]) => el('span', {}, el('i', { class: 'swatch', 'data-kind': kind }), title));
  return [
    el('div', { class: 'lanes' }, rows, el('span'), el('div', { class: 'ticks soft' }, ticks)),
    el('div', { class: 'controls legend' }, legend),
  ];
}

/**
 * @param {Record<string, number>} ofStep
 * @param {Record<string, number>} ofRun
 */
function phaseTable(ofStep, ofRun) {
  /**
   * @param {Record<string, number>} phases
   * @param {string} name
   */
  const cell = (phases, name) => {
    const total = Object.values(phases).reduce((sum, seconds) => sum + seconds, 0);
    return `${secondsText(phases[name])} (${percent(phases[name] / (total || 1))})`;
  };
  const rows = Object.keys(ofStep).map((name) => [name, cell(ofStep, name), cell(ofRun, name)]);
  return table(['Waiting for', 'This step', 'Whole run'], rows);
}

/** @param {WorkerActivity[]} activity */
function activityTable(activity) {
  const rows = activity.map((worker) => [
    worker.worker_id,
    figure(worker.tokens / worker.busy_seconds),
    secondsText(worker.busy_seconds),
    secondsText(worker.idle_seconds),
  ]);
  return table(['Worker', 'Tokens per busy second', 'Busy', 'Idle'], rows);
}

/**
 * Returns the steps that can be shown. A saved report has only some of them.
 * @param {TimedRun} run
 */
function timedSteps(run) {
  return run.steps.filter((record) => record.phases && (!saved || saved[`timeline/${run.name}/${record.step}`]));
}

/**
 * Shows the timeline of the step in the address, or else of the newest step.
 * @param {HTMLElement} root
 * @param {TimedRun} run
 */
async function showTimeline(root, run) {
  const steps = timedSteps(run);
  const wanted = Number(place().round?.split(' ')[1] ?? run.done);
  const at = Math.max(0, steps.findLastIndex((record) => record.step <= wanted));
  const record = steps[at];
  /** @type {StepLanes | null} */
  const timeline = record ? await ask('timeline', run.name, record.step) : null;
  if (!timeline) {
    root.replaceChildren(el('p', { class: 'soft' }, 'No step of this run has a timeline yet.'));
    return;
  }
  /** @param {number | string} step */
  const open = (step) => go({ round: `train ${step}` });
  /**
   * @param {number} offset
   * @param {string} label
   */
  const neighbour = (offset, label) =>
    el('button', { disabled: !steps[at + offset], onclick: () => open(steps[at + offset].step), 'aria-label': label }, offset < 0 ? '◀' : '▶');
  const number = el('input', { type: 'number', min: 1, max: run.done, value: record.step, 'aria-label': 'step', onchange: () => open(number.value) });
  const newest = el('button', { disabled: !place().round, onclick: () => go({ round: null }) }, 'newest');
  root.replaceChildren(
    el('div', { class: 'controls' }, 'Step', el('span', {}, neighbour(-1, 'earlier'), ' ', number, ' ', neighbour(1, 'later'), ' ', newest)),
    el('p', {}, run.bottleneck),
    ...timelineLanes(timeline),
    el('div', { class: 'pair' }, phaseTable(record.phases ?? {}, run.phases), activityTable(record.activity)),
  );
}
