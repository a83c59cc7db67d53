// The view Examples: how each held-out example was scored over the run, with its first and last completions.

/**
 * @typedef {{ name: string, question: string, reference: string, scores: (number | null)[], right: (number | null)[] }} ExampleResult
 * @typedef {{ value: number, low: number, high: number }} PairedChange
 * @typedef {{ steps: number[], problems: ExampleResult[], change: PairedChange | null, reward_change: PairedChange | null, range: number[] }} ExampleResults
 */

/** @param {ExampleResult} example */
const firstAndLastScore = ({ scores }) => [scores.find((score) => score != null), scores.findLast((score) => score != null)];

/** @param {ExampleResult} example */
function gain(example) {
  const [first, last] = firstAndLastScore(example);
  return (last ?? 0) - (first ?? 0);
}

/** @type {Record<string, [string, (example: ExampleResult, lowest: number) => number]>} */
const EXAMPLE_ORDERS = {
  '': ['in evaluation order', () => 0],
  gained: ['most improved first', (example) => -gain(example)],
  lost: ['most regressed first', gain],
  hard: ['hardest first', (example, lowest) => meanOf(example.scores.map((score) => score ?? lowest))],
};

/**
 * @param {Run} run
 * @param {ExampleResults} results
 */
function changeText(run, { steps, problems, change, reward_change: rewardChange }) {
  if (!steps.length) return 'No evaluation has finished yet.';
  const paired = rewardChange ?? change;
  if (!paired) return '';

  const isGraded = run.measure === 'reward';
  const signed = (/** @type {number} */ value) => `${value > 0 ? '+' : ''}${isGraded ? figure(value) : (100 * value).toFixed(1)}`;
  const improved = problems.filter((example) => gain(example) > 0).length;
  const regressed = problems.filter((example) => gain(example) < 0).length;
  return (
    `From step ${steps[0]} to step ${steps.at(-1)}: ${signed(paired.value)} ${isGraded ? 'in mean reward' : 'points'} ` +
    `(95 % interval ${signed(paired.low)} to ${signed(paired.high)}); ${counted(improved, 'example')} improved, ${regressed} regressed.`
  );
}

class ExamplesView {
  constructor() {
    /** @type {{ run: Run, results: ExampleResults } | null} */
    this.loaded = null;
    this.order = '';
    /**
     * The rows with the completions that the user has opened, by the examples' names.
     * @type {Map<string, HTMLElement>}
     */
    this.opened = new Map();

    const sort = (/** @type {string} */ order) => {
      this.order = order;
      this.draw();
    };
    this.summary = el('p');
    this.search = el('input', { type: 'search', placeholder: 'search examples', 'aria-label': 'search examples', oninput: () => this.draw() });
    this.head = el('tr');
    this.body = el('tbody');
    const rows = el('div', { class: 'scroll' }, el('table', {}, el('thead', {}, this.head), this.body));
    this.content = el('div', { hidden: true }, el('div', { class: 'controls' }, choice('Show', EXAMPLE_ORDERS, '', sort), this.search), rows);
    this.element = el('div', {}, this.summary, this.content);
  }

  /** @param {Run[]} runs */
  async update([run]) {
    // The request reads the completions of all evaluations, so a new step alone doesn't repeat it.
    if (this.loaded?.run.evals === run.evals) return;
    this.loaded = { run, results: await ask('problems', run.name) };
    this.draw();
  }

  draw() {
    if (!this.loaded) return;
    const { run, results } = this.loaded;
    const { steps, problems, range } = results;
    this.summary.textContent = changeText(run, results);
    this.content.hidden = !steps.length;

    // The tasks of an environment have no reference answers.
    const hasReferences = problems.some((example) => example.reference);
    const after = steps.length > 6 ? `${steps[0]} to ${steps.at(-1)}` : steps.join(', ');
    const titles = ['Example', hasReferences && 'Reference answer', `${run.measure === 'reward' ? 'Reward' : 'Correct'} after step ${after}`, 'First', 'Last'];
    updateChildren(this.head, titles.filter(Boolean).map((title) => el('th', {}, title)));

    const key = (/** @type {ExampleResult} */ example) => EXAMPLE_ORDERS[this.order][1](example, range[0]);
    const shown = problems.filter((example) => example.question.toLowerCase().includes(this.search.value.toLowerCase()));
    shown.sort((one, other) => key(one) - key(other));
    const format = run.measure === 'reward' ? figure : percent;
    const rows = shown.flatMap((example) => {
      const toggle = (/** @type {any} */ event) => this.toggle(example, event.target);
      const button = el('button', { class: 'link question problem', 'aria-expanded': String(this.opened.has(example.name)), onclick: toggle }, example.question);
      const cells = [button, hasReferences && example.reference, strip(steps, example.scores, { range, format })].filter((cell) => cell !== false);
      const scores = firstAndLastScore(example).map((score) => el('td', { class: 'number' }, score == null ? 'unscored' : format(score)));
      return [el('tr', {}, cells.map((cell) => el('td', {}, cell)), scores), this.opened.get(example.name) ?? []].flat();
    });
    keepingFocus(() => this.body.replaceChildren(...rows));
  }

  /**
   * @param {ExampleResult} example
   * @param {HTMLElement} button
   */
  async toggle(example, button) {
    button.setAttribute('aria-expanded', String(!this.opened.has(example.name)));
    this.opened.get(example.name)?.remove();
    if (this.opened.delete(example.name) || !this.loaded) return;

    const pair = el('div', { class: 'pair' });
    const row = el('tr', {}, el('td', { colspan: 5 }, pair));
    this.opened.set(example.name, row);
    button.closest('tr')?.after(row);

    const { run, results } = this.loaded;
    const evaluated = results.steps.filter((_, at) => example.right[at] != null);
    for (const step of new Set([...evaluated.slice(0, 1), ...evaluated.slice(-1)])) {
      const content = await groupCards(run, { purpose: 'eval', step }, (group) => group.problem === example.name);
      pair.append(el('div', {}, el('h3', {}, `After step ${step}`), content));
    }
  }
}

/** The number of cells that fit into a strip. */
const MAX_STRIP_CELLS = 40;

/**
 * Draws a cell for each evaluation, or for several consecutive ones. The higher their score, the greener it is.
 * @param {number[]} steps
 * @param {(number | null)[]} scores
 * @param {{ range: number[], format: (score: number | null) => string, preposition?: string }} scale
 */
function strip(steps, scores, { range: [worst, best], format, preposition = 'after' }) {
  const count = Math.min(scores.length, MAX_STRIP_CELLS);
  const cell = (/** @type {unknown} */ _, /** @type {number} */ at) => {
    const [from, to] = [at, at + 1].map((edge) => Math.floor((edge * scores.length) / count));
    const scored = scores.slice(from, to).filter((score) => score != null);
    const score = scored.length ? meanOf(scored) : null;
    const share = ((score ?? worst) - worst) / (best - worst) || 0;
    const back = score == null ? 'none' : `color-mix(in srgb, var(--right) ${100 * share}%, var(--line))`;
    const when = to - from > 1 ? `steps ${steps[from]} to ${steps[to - 1]}` : `step ${steps[from]}`;
    return el('i', { style: `background: ${back}`, title: `${preposition} ${when}: ${format(score)}` });
  };
  return el('span', { class: count > MAX_STRIP_CELLS / 2 ? 'strip dense' : 'strip' }, Array.from({ length: count }, cell));
}
