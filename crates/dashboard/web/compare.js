// The comparison of all runs in the folder: each setting's mean curve, with a band from its lowest to its highest seed.

/**
 * @typedef {{ name: string, state: string, done: number, planned: number | null, accuracy: number | null, reward: number | null, age: number,
 *   error: string | null, settings: Record<string, string> }} ListedRun
 * @typedef {{ key: string, name: string, settings: Record<string, string>, runs: any[], done: number, planned: number }} Setting
 * @typedef {{ title: string, cell: (setting: Setting) => any, score?: (setting: Setting) => number | null }} ResultColumn
 */

/** The number of colours in the style sheet. */
const MAX_DRAWN_SETTINGS = 10;
/** Longer values, such as prompts, are shortened in tables. */
const MAX_VALUE_LENGTH = 40;
const SEED_KEY = 'run.seed';

/** The number of last steps whose mean is a run's training reward in the table. */
const RECENT_STEPS = 10;

/**
 * The settings whose curves the user has turned on or off, by their keys. Of the others, the first ones are drawn.
 * @type {Map<string, boolean>}
 */
const tickedSettings = new Map();
/** The title of the result by which the table is sorted, highest first. If it is empty, the settings decide. */
let sortedBy = '';

/** @param {string} value */
const shortValue = (value) => (value.length > MAX_VALUE_LENGTH ? `${value.slice(0, MAX_VALUE_LENGTH)}…` : value);

/** @param {Record<string, string>} settings */
const settingsText = (settings) =>
  Object.entries(settings)
    .map(([key, value]) => `${key}=${shortValue(value)}`)
    .join(' ');

/**
 * Groups the runs that differ in nothing but their seed. A fork isn't a seed of a run that had its settings from the start.
 * @param {ListedRun[]} listed
 * @returns {Setting[]}
 */
function groupBySetting(listed) {
  /** @type {Map<string, Setting>} */
  const groups = new Map();
  for (const { name, settings: withSeed } of listed) {
    const settings = Object.fromEntries(Object.entries(withSeed).filter(([key]) => key !== SEED_KEY));
    const run = known.get(name);
    if (!run) continue;
    const newRates = changesOf(run).filter(({ changes }) => changes.some((change) => change.includes('.lr: ')));
    const key = JSON.stringify([settings, forksOf(run).map((fork) => [fork.step, fork.changes]), newRates]);
    const group = groups.get(key) ?? { key, name, settings, runs: [], done: 0, planned: 0 };
    group.runs.push(run);
    group.done = Math.max(group.done, run.done);
    group.planned = Math.max(group.planned, run.planned ?? 0);
    groups.set(key, group);
  }
  return [...groups.values()].sort(bySettings);
}

/**
 * Orders settings by their values, and numbers by their size.
 * @param {Setting} one
 * @param {Setting} other
 */
function bySettings(one, other) {
  for (const [key, value] of Object.entries(one.settings)) {
    const theirs = other.settings[key] ?? '';
    const order = Number(value) - Number(theirs) || value.localeCompare(theirs);
    if (order) return order;
  }
  return 0;
}

/** @param {number[]} values */
const meanOf = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;

/**
 * Combines the seeds' curves into the steps, and the mean, the lowest and the highest value at each.
 * @param {CurveTable[]} tables
 */
function overSeeds(tables) {
  /** @type {Map<number, number[]>} */
  const byStep = new Map();
  for (const [steps, values] of tables) {
    steps.forEach((step, at) => {
      const value = values[at];
      if (step == null) return;
      const measured = value != null && Number.isFinite(value) ? [value] : [];
      byStep.set(step, [...(byStep.get(step) ?? []), ...measured]);
    });
  }
  const points = [...byStep].sort(([one], [other]) => one - other);
  // A step that no seed has measured stays in the curve, so that the line has a gap there.
  const line = (/** @type {(values: number[]) => number} */ combine) => points.map(([, values]) => (values.length ? combine(values) : null));
  return [points.map(([step]) => step), line(meanOf), line((values) => Math.min(...values)), line((values) => Math.max(...values))];
}

/** @param {any} record */
const heldOutScore = (record) => record.reward?.mean ?? record.accuracy;

/**
 * Returns a column with the mean and the range of an evaluation of each seed.
 * @param {string} title
 * @param {(run: any) => any} evaluationOf
 * @returns {ResultColumn}
 */
function heldOutColumn(title, evaluationOf) {
  const evaluations = (/** @type {Setting} */ setting) => setting.runs.map(evaluationOf).filter((record) => record?.step > 0 && heldOutScore(record) !== null);
  /** @param {Setting} setting */
  const cell = (setting) => {
    const records = evaluations(setting);
    if (!records.length) return '–';
    const format = records.some((record) => record.reward) ? figure : percent;
    const scores = records.map(heldOutScore);
    const detail = scores.length > 1 ? `${format(Math.min(...scores))} to ${format(Math.max(...scores))}` : `step ${records[0].step}`;
    return [el('b', {}, format(meanOf(scores))), el('span', { class: 'soft' }, ` (${detail})`)];
  };
  return { title, cell, score: (setting) => meanOf(evaluations(setting).map(heldOutScore)) };
}

/** @param {Setting} setting */
function recentReward(setting) {
  const steps = setting.runs.flatMap((run) => run.steps.slice(-RECENT_STEPS));
  return meanOf(steps.flatMap((step) => REWARD_METRIC.read(step) ?? []));
}

/** @type {ResultColumn[]} */
const RESULT_COLUMNS = [
  heldOutColumn('Held-out', (run) => run.evals.at(-1)),
  heldOutColumn('Best held-out', (run) => run.evals.find((/** @type {any} */ record) => record.step === run.best)),
  { title: 'Reward', cell: (setting) => figure(recentReward(setting)), score: recentReward },
  { title: 'Steps', cell: (setting) => progress(setting), score: (setting) => setting.done },
  { title: 'State', cell: (setting) => [...new Set(setting.runs.map(stateOf))].join(', ') },
  { title: 'Time', cell: (setting) => duration(setting.runs.reduce((sum, run) => sum + run.seconds, 0)) },
];

/** @param {Setting[]} settings */
function sortedByResult(settings) {
  const score = RESULT_COLUMNS.find((column) => column.title === sortedBy)?.score;
  if (!score) return settings;
  const rank = (/** @type {Setting} */ setting) => (Number.isFinite(score(setting)) ? Number(score(setting)) : -Number.MAX_VALUE);
  return settings.toSorted((one, other) => rank(other) - rank(one));
}

/**
 * Returns the settings that get a curve: those that the user has ticked, and then the first ones of the table.
 * @param {Setting[]} settings
 */
function drawnSettings(settings) {
  const ticked = settings.filter((setting) => tickedSettings.get(setting.key));
  const undecided = settings.filter((setting) => !tickedSettings.has(setting.key));
  const drawn = [...ticked, ...undecided].slice(0, MAX_DRAWN_SETTINGS);
  return settings.filter((setting) => drawn.includes(setting));
}

/**
 * Builds the first cell of a setting's row: its checkbox and colour, the names of its runs, and their forks.
 * @param {Setting} setting
 * @param {number} at The place of its curve, or -1.
 * @param {() => void} redraw
 */
function nameCell(setting, at, redraw) {
  const toggle = () => {
    tickedSettings.set(setting.key, at < 0);
    redraw();
  };
  const box = el('input', { type: 'checkbox', checked: at >= 0, onchange: toggle, 'aria-label': `draw ${setting.name}` });
  const dot = el('span', { class: 'dot', style: at >= 0 ? `--run: var(--run-${at})` : null });

  const names = setting.runs.map((run) => run.name);
  const open = () => go({ view: 'curves', runs: names.slice(0, MAX_OVERLAID_RUNS) });
  const link = el('button', { class: 'link', onclick: open, title: names.join('\n') }, setting.name);
  const seeds = names.length > 1 && el('span', { class: 'soft' }, ` and ${names.length - 1} more`);
  const forks = forksOf(setting.runs[0]).map((fork) => el('div', { class: 'soft' }, `forked ${forkOrigin(fork)} (${forkChanges(fork)})`));
  return el('div', { class: 'names' }, el('label', {}, box, ' ', dot), el('div', {}, link, seeds, forks));
}

/**
 * @param {Setting[]} settings
 * @param {Setting[]} drawn
 * @param {() => void} redraw
 */
function settingsTable(settings, drawn, redraw) {
  const keys = [...new Set(settings.flatMap((setting) => Object.keys(setting.settings)))];
  // The keys that tell the most rows apart come first, because the others may be off the screen.
  const valueCount = (/** @type {string} */ key) => new Set(settings.map((setting) => setting.settings[key])).size;
  const differing = keys.filter((key) => valueCount(key) > 1).sort((one, other) => valueCount(other) - valueCount(one));
  /** @param {ResultColumn} column */
  const heading = ({ title, score }) => {
    if (!score) return title;
    const sort = () => {
      sortedBy = sortedBy === title ? '' : title;
      redraw();
    };
    return el('button', { class: 'link', onclick: sort, title: 'sort by this column' }, sortedBy === title ? `${title} ▼` : title);
  };
  /** @param {Setting} setting */
  const row = (setting) => [
    nameCell(setting, drawn.indexOf(setting), redraw),
    ...RESULT_COLUMNS.map((column) => column.cell(setting)),
    ...differing.map((key) => setting.settings[key] ?? '').map((value) => el('span', { title: value }, shortValue(value))),
  ];
  return table(['Run', ...RESULT_COLUMNS.map(heading), ...differing], settings.map(row));
}

class CompareView {
  constructor() {
    /** @type {Setting[]} */
    this.settings = [];
    const help = `up to ${MAX_DRAWN_SETTINGS} rows are drawn; a line is the mean over seeds, and its band their range`;
    this.grid = new ChartGrid({ isOverSeeds: true, open: () => {}, help });
    this.table = el('div', { id: 'settings' });
    this.element = el('div', {}, this.table, this.grid.element);
  }

  async update() {
    // The list is sorted by age, and the order of the rows must not change with that.
    const listed = listedRuns.filter((run) => !run.error).sort((one, other) => one.name.localeCompare(other.name));
    try {
      if (connection.state === 'connected') await Promise.all(listed.map((run) => refresh(run.name)));
    } finally {
      this.settings = groupBySetting(listed);
      this.draw();
    }
  }

  draw() {
    const settings = sortedByResult(this.settings);
    const drawn = drawnSettings(settings);
    updateChildren(this.table, settingsTable(settings, drawn, () => this.draw()));
    this.grid.show(drawn);
  }
}
