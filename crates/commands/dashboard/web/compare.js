// The view Compare: the tables of `src/comparison.rs`, and each row's mean curve, with a band from its lowest to its highest seed.

/**
 * @typedef {{ name: string, state: string, done: number, planned: number | null, accuracy: number | null, reward: number | null, age: number,
 *   evaluated_step: number | null, is_in_sweep: boolean, error: string | null, settings: Record<string, string> }} ListedRun
 * @typedef {{ mean: number, min: number, max: number, seeds: number, first_step: number, last_step: number, is_accuracy: boolean }} OverSeeds
 * @typedef {{ runs: string[], settings: Record<string, string>, distinction: string | null, held_out: OverSeeds | null, best: OverSeeds | null,
 *   training_reward: OverSeeds | null }} ExperimentRow
 * @typedef {{ cells: string[], runs: string[] }} SettingRow
 * @typedef {{ name: string, title: string, head: string[], rows: SettingRow[], remarks: string[] }} SweepResult
 * @typedef {{ sweeps: SweepResult[], experiments: ExperimentRow[], remarks: string[] }} Comparison
 * @typedef {ExperimentRow | SettingRow} ComparedRow
 * @typedef {{ title: string, cell: (row: ExperimentRow) => any, score?: (row: ExperimentRow) => number | undefined }} ResultColumn
 */

/** The number of colours in the style sheet. */
const MAX_DRAWN_ROWS = 10;
/** Longer values, such as prompts, are shortened in tables. */
const MAX_VALUE_LENGTH = 40;
/** The tables are read again when a run advances. A sweep stores its own a little later, so they are also read after this time. */
const MAX_COMPARISON_AGE_MS = 10_000;

/** @param {string} value */
const shortValue = (value) => (value.length > MAX_VALUE_LENGTH ? `${value.slice(0, MAX_VALUE_LENGTH)}…` : value);

/** @param {Record<string, string>} settings */
const settingsText = (settings) =>
  Object.entries(settings)
    .map(([key, value]) => `${key}=${shortValue(value)}`)
    .join(' ');

/** @param {ComparedRow} row */
const runsOf = (row) => row.runs.flatMap((name) => known.get(name) ?? []);

/** @param {ComparedRow} row */
const statesText = (row) => [...new Set(runsOf(row).map(stateOf))].join(', ') || 'not started';

/**
 * @param {ComparedRow} row
 * @param {'done' | 'planned'} field
 */
const mostSteps = (row, field) => Math.max(0, ...runsOf(row).map((run) => run[field] ?? 0));

/**
 * @param {string} title
 * @param {'held_out' | 'best' | 'training_reward'} field
 * @param {string} preposition
 * @returns {ResultColumn}
 */
function resultColumn(title, field, preposition) {
  /** @param {ExperimentRow} row */
  const cell = (row) => {
    const result = row[field];
    if (!result) return '–';
    const { mean, min, max, seeds, first_step: first, last_step: last } = result;
    const format = result.is_accuracy ? percent : figure;
    const range = seeds > 1 ? ` (${format(min)} to ${format(max)})` : '';
    const steps = first === last ? `step ${last}` : `steps ${first} to ${last}`;
    const share = seeds < row.runs.length ? `, ${seeds} of ${row.runs.length} seeds` : '';
    return [el('b', {}, format(mean)), el('span', { class: 'soft' }, `${range} ${preposition} ${steps}${share}`)];
  };
  return { title, cell, score: (row) => row[field]?.mean };
}

/** @type {ResultColumn[]} */
const RESULT_COLUMNS = [
  resultColumn('Held-out', 'held_out', 'after'),
  resultColumn('Best held-out', 'best', 'after'),
  resultColumn('Training reward', 'training_reward', 'in'),
  { title: 'Steps', cell: (row) => progress({ done: mostSteps(row, 'done'), planned: mostSteps(row, 'planned') }), score: (row) => mostSteps(row, 'done') },
  { title: 'State', cell: statesText },
  { title: 'Time', cell: (row) => duration(runsOf(row).reduce((sum, run) => sum + run.seconds, 0)) },
];

class CompareView {
  constructor() {
    /** @type {Comparison} */
    this.comparison = { sweeps: [], experiments: [], remarks: [] };
    this.loaded = { key: '', time: 0 };
    /**
     * The rows whose curves the user has turned on or off, by their first runs. Of the others, the first ones are drawn.
     * @type {Map<string, boolean>}
     */
    this.ticked = new Map();
    /** @type {ComparedRow[]} */
    this.drawn = [];
    /** The title of the result by which the experiments are sorted, highest first. A sweep always has its own order. */
    this.sortedBy = '';

    const help = `up to ${MAX_DRAWN_ROWS} rows are drawn; a line is the mean over seeds, and its band their range`;
    this.grid = new ChartGrid({ isOverSeeds: true, open: () => {}, help });
    this.tables = el('div', { id: 'settings' });
    this.element = el('div', {}, this.tables, this.grid.element);
  }

  async update() {
    try {
      if (connection.state === 'connected') await this.load();
    } finally {
      this.draw();
    }
  }

  async load() {
    const listed = listedRuns.filter((run) => !run.error);
    await Promise.all(listed.map((run) => refresh(run.name)));
    const key = JSON.stringify(listed.map((run) => [run.name, run.state, run.done, run.evaluated_step]).sort());
    if (key === this.loaded.key && Date.now() - this.loaded.time < MAX_COMPARISON_AGE_MS) return;
    this.comparison = await ask('comparison');
    this.loaded = { key, time: Date.now() };
  }

  draw() {
    const experiments = this.sortedExperiments();
    /** @type {{ rows: ComparedRow[], build: () => any }[]} */
    const tables = [
      { rows: experiments, build: () => this.experimentsTable(experiments) },
      ...this.comparison.sweeps.map((sweep) => ({ rows: sweep.rows, build: () => this.sweepTable(sweep) })),
    ];
    const hasChosenRun = (/** @type {typeof tables[0]} */ { rows }) => Number(rows.some((row) => row.runs.includes(place().runs[0])));
    tables.sort((one, other) => hasChosenRun(other) - hasChosenRun(one));

    const rows = tables.flatMap((one) => one.rows).filter((row) => runsOf(row).length);
    const ticked = rows.filter((row) => this.ticked.get(row.runs[0]));
    const undecided = rows.filter((row) => !this.ticked.has(row.runs[0]));
    const drawn = [...ticked, ...undecided].slice(0, MAX_DRAWN_ROWS);
    this.drawn = rows.filter((row) => drawn.includes(row));

    const remarks = this.comparison.remarks.map((text) => el('p', { class: 'soft' }, text));
    updateChildren(this.tables, remarks, tables.map((one) => one.build()));
    this.grid.show(this.drawn.map((row) => ({ name: row.runs[0], runs: runsOf(row) })));
  }

  sortedExperiments() {
    const score = RESULT_COLUMNS.find((column) => column.title === this.sortedBy)?.score;
    const rank = (/** @type {ExperimentRow} */ row) => score?.(row) ?? -Number.MAX_VALUE;
    return this.comparison.experiments.toSorted((one, other) => rank(other) - rank(one));
  }

  /**
   * Builds the first cell of a row: its checkbox and colour, and a link to the curves of its runs.
   * @param {ComparedRow} row
   * @param {string} title
   * @param {any[]} details
   */
  nameCell(row, title, details) {
    const at = this.drawn.indexOf(row);
    const toggle = () => {
      this.ticked.set(row.runs[0], at < 0);
      this.draw();
    };
    const box = el('input', { type: 'checkbox', checked: at >= 0, disabled: !row.runs.length, onchange: toggle, 'aria-label': `draw ${title}` });
    const dot = el('span', { class: 'dot', style: at >= 0 ? `--run: var(--run-${at})` : null });
    const open = () => go({ view: 'curves', runs: row.runs.slice(0, MAX_OVERLAID_RUNS) });
    const link = el('button', { class: 'link', disabled: !row.runs.length, onclick: open, title: row.runs.join('\n') }, title);
    return el('div', { class: 'names' }, el('label', {}, box, ' ', dot), el('div', {}, link, details));
  }

  /** @param {SweepResult} sweep */
  sweepTable({ name, title, head, rows, remarks }) {
    const cells = (/** @type {SettingRow} */ row) => [this.nameCell(row, row.cells[0], []), ...row.cells.slice(1), statesText(row)];
    const lines = remarks.map((text) => el('p', { class: 'soft' }, text));
    return el('section', { class: 'sweep' }, el('h2', {}, `Sweep ${name}: ${title}`), table([...head, 'STATE'], rows.map(cells)), lines);
  }

  /** @param {ExperimentRow[]} rows */
  experimentsTable(rows) {
    if (!rows.length) return null;
    const keys = [...new Set(rows.flatMap((row) => Object.keys(row.settings)))];
    // The keys that tell the most rows apart come first, because the others may be off the screen.
    const valueCount = (/** @type {string} */ key) => new Set(rows.map((row) => row.settings[key])).size;
    const differing = keys.filter((key) => valueCount(key) > 1).sort((one, other) => valueCount(other) - valueCount(one));
    /** @param {ExperimentRow} row */
    const cells = (row) => [
      this.nameCell(row, row.runs[0], experimentDetails(row)),
      ...RESULT_COLUMNS.map((column) => column.cell(row)),
      ...differing.map((key) => row.settings[key] ?? '').map((value) => el('span', { title: value }, shortValue(value))),
    ];

    const head = ['Run', ...RESULT_COLUMNS.map((column) => this.heading(column)), ...differing];
    const title = this.comparison.sweeps.length > 0 && el('h2', {}, 'Runs outside sweeps');
    return el('section', { class: 'experiments' }, title, table(head, rows.map(cells)));
  }

  /** @param {ResultColumn} column */
  heading({ title, score }) {
    if (!score) return title;
    const sort = () => {
      this.sortedBy = this.sortedBy === title ? '' : title;
      this.draw();
    };
    return el('button', { class: 'link', onclick: sort, title: 'sort by this column' }, this.sortedBy === title ? `${title} ▼` : title);
  }
}

/** @param {ExperimentRow} row */
function experimentDetails(row) {
  const [first] = runsOf(row);
  const forks = first ? forksOf(first).map((fork) => `forked ${forkOrigin(fork)} (${forkChanges(fork)})`) : [];
  const changes = first ? changesOf(first).map((change) => `changed after step ${change.step} (${change.changes.join('; ')})`) : [];
  const lines = [...forks, ...changes, row.distinction].filter(Boolean).map((text) => el('div', { class: 'soft' }, text));
  return [row.runs.length > 1 && el('span', { class: 'soft' }, ` and ${counted(row.runs.length - 1, 'more seed')}`), ...lines];
}
