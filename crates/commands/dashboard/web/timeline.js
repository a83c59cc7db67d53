// The timeline view: where the time of one step went, and of the whole run.

/**
 * @typedef {{ kind: string, start: number, end: number }} TimelineSpan
 * @typedef {{ seconds: number, lanes: { name: string, spans: TimelineSpan[] }[] }} StepLanes
 * @typedef {{ worker_id: string, busy_seconds: number, idle_seconds: number, tokens: number }} WorkerActivity
 * @typedef {{ step: number, phases: Record<string, number> | null, activity: WorkerActivity[] }} TimedStep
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
 * @param {Run} run
 * @returns {TimedStep[]}
 */
function timedSteps(run) {
  return run.steps.filter((record) => record.phases && (!saved || saved[`timeline/${run.name}/${record.step}`]));
}

class TimelineView {
  constructor() {
    /** @type {{ step: number, timeline: StepLanes | null } | null} */
    this.loaded = null;
    this.picker = new StepPicker();
    this.controls = el('div', { class: 'controls' }, 'Step', this.picker.element, this.picker.notice);
    this.content = el('div');
    this.element = el('div', {}, this.controls, this.content);
  }

  /** @param {Run[]} runs */
  async update([run]) {
    const records = timedSteps(run);
    this.controls.hidden = !records.length;
    if (!records.length) return updateChildren(this.content, el('p', { class: 'soft' }, 'No step of this run has a timeline yet.'));

    const step = this.picker.update('train', records.map((record) => record.step), run.done);
    try {
      if (this.loaded?.step !== step) this.loaded = { step, timeline: await ask('timeline', run.name, step) };
    } catch (error) {
      this.content.replaceChildren();
      throw error;
    }

    const { timeline } = this.loaded;
    const [{ phases, activity }] = records.filter((record) => record.step === step);
    const tables = el('div', { class: 'pair' }, phaseTable(phases ?? {}, run.phases), activityTable(activity));
    updateChildren(this.content, el('p', {}, run.bottleneck), timeline && timelineLanes(timeline), tables);
  }
}
