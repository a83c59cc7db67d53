// The view Examples: how each held-out example was scored over the run, with its completions before and after the run or a stage.

/**
 * @typedef {{ name: string, question: string, reference: string, scores: (number | null)[], right: (number | null)[] }} ExampleResult
 * @typedef {{ value: number, low: number, high: number }} PairedChange
 * @typedef {{ stage: string | null, from: number, to: number, change: PairedChange | null, improved: number, regressed: number }} StepComparison
 * @typedef {{ steps: number[], problems: ExampleResult[], comparisons: StepComparison[], range: number[] }} ExampleResults
 */

/** @type {Record<string, [string, (gain: number, mean: number) => number]>} */
const EXAMPLE_ORDERS = {
  '': ['in evaluation order', () => 0],
  gained: ['most improved first', (gain) => -gain],
  lost: ['most regressed first', (gain) => gain],
  hard: ['hardest first', (_, mean) => mean],
};

/**
 * @param {Run} run
 * @param {StepComparison} comparison
 */
function changeText(run, { stage, from, to, change, improved, regressed }) {
  const isGraded = run.measure === 'reward';
  const signed = (/** @type {number} */ value) => `${value > 0 ? '+' : ''}${isGraded ? figure(value) : (100 * value).toFixed(1)}`;
  const paired = change && `${signed(change.value)} ${isGraded ? 'in mean reward' : 'points'} (95 % interval ${signed(change.low)} to ${signed(change.high)}); `;
  return `${stage ? `${stage}, from` : 'From'} step ${from} to step ${to}: ${paired ?? ''}${counted(improved, 'example')} improved, ${regressed} regressed.`;
}

class ExamplesView {
  constructor() {
    /** @type {{ run: Run, results: ExampleResults } | null} */
    this.loaded = null;
    this.order = '';
    /** The stage whose start and end are compared, or an empty text for the whole run. */
    this.stage = '';
    /**
     * The rows with the completions that the user has opened, by the examples' names.
     * @type {Map<string, HTMLElement>}
     */
    this.opened = new Map();

    const sort = (/** @type {string} */ order) => {
      this.order = order;
      this.draw();
    };
    this.summary = el('div', { class: 'changes' });
    this.stages = el('select', { onchange: () => this.compare(this.stages.value) });
    this.stageChoice = el('label', {}, 'Compare ', this.stages);
    this.search = el('input', { type: 'search', placeholder: 'search examples', 'aria-label': 'search examples', oninput: () => this.draw() });
    this.head = el('tr');
    this.body = el('tbody');
    const rows = el('div', { class: 'scroll' }, el('table', {}, el('thead', {}, this.head), this.body));
    this.content = el('div', { hidden: true }, el('div', { class: 'controls' }, this.stageChoice, choice('Show', EXAMPLE_ORDERS, '', sort), this.search), rows);
    this.element = el('div', {}, this.summary, this.content);
  }

  /** @param {Run[]} runs */
  async update([run]) {
    // The request reads the completions of all evaluations, so a new step alone doesn't repeat it.
    if (this.loaded?.run.evals === run.evals) return;
    this.loaded = { run, results: await ask('problems', run.name) };
    this.draw();
  }

  /** @param {string} stage */
  compare(stage) {
    this.stage = stage;
    this.opened.clear();
    this.draw();
  }

  /**
   * Returns the two compared steps, or the only one.
   * @param {ExampleResults} results
   */
  comparedSteps({ steps, comparisons }) {
    const chosen = comparisons.find(({ stage }) => stage === this.stage) ?? comparisons.at(0);
    return chosen ? [chosen.from, chosen.to] : steps;
  }

  draw() {
    if (!this.loaded) return;
    const { run, results } = this.loaded;
    const { steps, problems, comparisons, range } = results;
    const lines = steps.length ? comparisons.map((one) => changeText(run, one)) : ['No evaluation has finished yet.'];
    updateChildren(this.summary, lines.map((line) => el('p', {}, line)));
    this.stageChoice.hidden = comparisons.length < 2;
    setOptions(this.stages, comparisons.map(({ stage }) => [stage ?? '', stage ?? 'the whole run']), this.stage);
    const compared = this.comparedSteps(results);
    const places = compared.map((step) => steps.indexOf(step));
    this.content.hidden = !steps.length;

    // The tasks of an environment have no reference answers.
    const hasReferences = problems.some((example) => example.reference);
    const after = steps.length > 6 ? `${steps[0]} to ${steps.at(-1)}` : steps.join(', ');
    const titles = ['Example', hasReferences && 'Reference answer', `${run.measure === 'reward' ? 'Reward' : 'Correct'} after step ${after}`];
    titles.push(...compared.map((step) => `After step ${step}`));
    updateChildren(this.head, titles.filter(Boolean).map((title) => el('th', {}, title)));

    /** @param {ExampleResult} example */
    const key = (example) => {
      const scores = example.scores.map((score) => score ?? range[0]);
      return EXAMPLE_ORDERS[this.order][1](scores[places[places.length - 1]] - scores[places[0]], meanOf(scores));
    };
    const shown = problems.filter((example) => example.question.toLowerCase().includes(this.search.value.toLowerCase()));
    shown.sort((one, other) => key(one) - key(other));
    const format = run.measure === 'reward' ? figure : percent;
    const rows = shown.flatMap((example) => {
      const toggle = (/** @type {any} */ event) => this.toggle(example, event.target);
      const button = el('button', { class: 'link question problem', 'aria-expanded': String(this.opened.has(example.name)), onclick: toggle }, example.question);
      const cells = [button, hasReferences && example.reference, strip(steps, example.scores, { range, format })].filter((cell) => cell !== false);
      const text = (/** @type {number} */ at) => (example.scores[at] == null && example.right[at] != null ? 'unscored' : format(example.scores[at]));
      const scores = places.map((at) => el('td', { class: 'number' }, text(at)));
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
    for (const step of this.comparedSteps(results)) {
      const group = askGroups(run, 'eval', step).then((groups) => groups.find((one) => one.problem === example.name));
      const isIncluded = example.right[results.steps.indexOf(step)] != null;
      const content = [await groupCards(run, group), !isIncluded && el('p', { class: 'soft' }, "This evaluation didn't include the example.")].flat();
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
