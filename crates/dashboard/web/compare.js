// The comparison of all runs in the folder: each setting's mean curve, with a band from its lowest to its highest seed.

/**
 * @typedef {{ name: string, error: string | null, settings: Record<string, string> }} ListedRun
 * @typedef {{ name: string, settings: Record<string, string>, runs: any[], done: number, planned: number }} Setting
 * @typedef {(number | null)[][]} CurveTable The first list has the steps, and the second has their values.
 */

/** The number of colours in the style sheet. */
const MAX_DRAWN_SETTINGS = 10;
/** Longer values, such as prompts, are shortened in tables. */
const MAX_VALUE_LENGTH = 40;
const SEED_KEY = 'run.seed';

/** The names of the settings whose curves the user has turned off. */
const hiddenSettings = new Set();

/** @param {string} value */
const shortValue = (value) => (value.length > MAX_VALUE_LENGTH ? `${value.slice(0, MAX_VALUE_LENGTH)}…` : value);

/** @param {Record<string, string>} settings */
const settingsText = (settings) =>
  Object.entries(settings)
    .map(([key, value]) => `${key}=${shortValue(value)}`)
    .join(' ');

/**
 * Groups the runs that differ in nothing but their seed.
 * @param {ListedRun[]} listed
 * @returns {Setting[]}
 */
function groupBySetting(listed) {
  /** @type {Map<string, Setting>} */
  const groups = new Map();
  for (const { name, settings: withSeed } of listed) {
    const settings = Object.fromEntries(Object.entries(withSeed).filter(([key]) => key !== SEED_KEY));
    const key = JSON.stringify(settings);
    const group = groups.get(key) ?? { name: key, settings, runs: [], done: 0, planned: 0 };
    const run = known.get(name);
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
      if (step != null && value != null && Number.isFinite(value)) byStep.set(step, [...(byStep.get(step) ?? []), value]);
    });
  }
  const points = [...byStep].sort(([one], [other]) => one - other);
  return [
    points.map(([step]) => step),
    points.map(([, values]) => meanOf(values)),
    points.map(([, values]) => Math.min(...values)),
    points.map(([, values]) => Math.max(...values)),
  ];
}

/**
 * Returns the charts of `curves`, with a line for each setting instead of each run.
 * @param {Setting[]} settings
 */
function settingMetrics(settings) {
  const runs = settings.flatMap((setting) => setting.runs);
  return metrics(runs).map((/** @type {any} */ metric) => ({
    ...metric,
    unit: metric.unit.replace(/(, )?95 % interval/, ''),
    // Evaluations are the charts that have a band. Only real ones get a dot at each point.
    evals: true,
    dense: !metric.evals,
    tables: settings.map((setting) => overSeeds(setting.runs.map((run) => metric.tables[runs.indexOf(run)]))),
  }));
}

/**
 * Formats the mean and the range of the seeds' latest evaluations.
 * @param {Setting} setting
 */
function heldOutText(setting) {
  const latest = setting.runs.map((run) => run.evals.at(-1)).filter((record) => record?.step > 0);
  if (!latest.length) return '–';
  const format = latest.some((record) => record.reward) ? figure : percent;
  const scores = latest.map((record) => record.reward?.mean ?? record.accuracy);
  const range = scores.length > 1 ? ` (${format(Math.min(...scores))} to ${format(Math.max(...scores))})` : '';
  return `${format(meanOf(scores))}${range}`;
}

/**
 * @param {Setting[]} settings
 * @param {Setting[]} drawn
 * @param {() => void} redraw
 */
function settingsTable(settings, drawn, redraw) {
  const keys = [...new Set(settings.flatMap((setting) => Object.keys(setting.settings)))];
  const differing = keys.filter((key) => settings.some((setting) => setting.settings[key] !== settings[0].settings[key]));
  /** @param {Setting} setting */
  const row = (setting) => {
    const at = drawn.indexOf(setting);
    const toggle = () => {
      if (!hiddenSettings.delete(setting.name)) hiddenSettings.add(setting.name);
      redraw();
    };
    const box = el('input', { type: 'checkbox', checked: !hiddenSettings.has(setting.name), onchange: toggle, 'aria-label': 'draw' });
    const dot = el('span', { class: 'dot', style: at >= 0 ? `--run: var(--run-${at})` : null });
    const open = () => go({ view: 'curves', runs: setting.runs.slice(0, MOST).map((run) => run.name), round: null });
    const values = differing.map((key) => setting.settings[key] ?? '');
    return [
      el('label', {}, box, ' ', dot),
      ...values.map((value) => el('span', { title: value }, shortValue(value))),
      el('button', { class: 'link', onclick: open }, `${setting.runs.length} ${setting.runs.length > 1 ? 'runs' : 'run'}`),
      progress(setting),
      heldOutText(setting),
      duration(setting.runs.reduce((sum, run) => sum + run.seconds, 0)),
    ];
  };
  return table(['', ...differing, 'Seeds', 'Steps', 'Held-out (range)', 'Time'], settings.map(row));
}

/** @param {HTMLElement} root */
async function showComparison(root) {
  /** @type {ListedRun[]} */
  const all = await ask('runs');
  const listed = all.filter((run) => !run.error);
  await Promise.all(listed.map((run) => refresh(run.name)));
  // The user may have left this view in the meantime.
  if (place().view !== 'compare') return;
  if (!root.querySelector('#settings')) {
    const help = `Lines are means over seeds, and bands reach from the lowest seed to the highest. The first ${MAX_DRAWN_SETTINGS} ticked settings are drawn.`;
    root.replaceChildren(el('div', { id: 'settings' }), el('p', { class: 'soft' }, help), el('div', { class: 'charts' }));
  }
  const settings = groupBySetting(listed);
  const draw = () => {
    const drawn = settings.filter((setting) => !hiddenSettings.has(setting.name)).slice(0, MAX_DRAWN_SETTINGS);
    root.querySelector('#settings')?.replaceChildren(settingsTable(settings, drawn, draw));
    curves(root.querySelector('.charts'), drawn, () => {}, settingMetrics(drawn));
  };
  draw();
}
