// The training prompts that are never solved, always solved, learned or forgotten.

/**
 * @typedef {{ step: number, number: number, scored: number, correct: number, reward: number }} SampledGroup
 * @typedef {{ name: string, question: string, reference: string, groups: SampledGroup[] }} PromptHistory
 * @typedef {{ trend: string, count: number, prompts: PromptHistory[] }} TrendPage
 * @typedef {{ last_step: number, total: number, repeated: number, page_size: number, trends: TrendPage[] }} TrainingPrompts
 */

/** @type {Record<string, { title: string, help: string }>} */
const TRENDS = {
  never_solved: { title: 'Never solved', help: 'No completion was correct. The prompt may be too hard, or its reference answer wrong.' },
  always_solved: { title: 'Always solved', help: 'Every completion was correct.' },
  learned: { title: 'Learned', help: 'Accuracy rose by 50 points or more.' },
  forgotten: { title: 'Forgotten', help: 'Accuracy fell by 50 points or more.' },
  sometimes_solved: { title: 'Sometimes solved', help: 'Some completions were correct, without a clear change.' },
};

/** Each search reads the whole run, so it waits for a pause in typing. */
const SEARCH_DELAY_MS = 250;

/** New steps don't redraw this view, because that would close the completions that the user is reading. */
class TrainingPromptsView {
  constructor() {
    /** @type {any} */
    this.run = null;
    /** The number of steps that the run had when the lists were loaded. */
    this.loadedAfter = -1;
    this.trend = '';
    this.page = 0;
    this.requests = 0;
    this.searchTimer = 0;

    this.summary = el('p');
    this.tabs = el('div', { class: 'trends' });
    this.list = el('div');
    this.search = el('input', {
      type: 'search',
      placeholder: 'search prompts',
      'aria-label': 'search prompts',
      oninput: () => {
        clearTimeout(this.searchTimer);
        this.searchTimer = window.setTimeout(() => this.load(0), SEARCH_DELAY_MS);
      },
    });
    this.reload = el('button', { hidden: true, onclick: () => this.load(this.page) }, 'Add the newest steps');
    const controls = !saved && el('div', { class: 'controls' }, this.search, this.reload);
    this.element = el('div', {}, this.summary, this.tabs, controls, this.list);
  }

  /** @param {Run[]} runs */
  async update([run]) {
    this.run = run;
    const isEmpty = !this.tabs.hasChildNodes();
    if (this.loadedAfter < 0 || (isEmpty && run.done !== this.loadedAfter)) await this.load(0);
    this.reload.hidden = run.done === this.loadedAfter || this.loadedAfter < 0;
  }

  /** @param {number} page */
  async load(page) {
    const request = ++this.requests;
    const { done } = this.run;
    try {
      const answer = await ask('prompts', this.run.name, page, `q=${this.search.value}`);
      if (request !== this.requests) return;
      this.page = page;
      this.loadedAfter = done;
      this.reload.hidden = true;
      this.draw(answer);
    } catch (error) {
      if (!(error instanceof RequestError)) throw error;
      this.loadedAfter = -1;
      this.list.replaceChildren(el('p', { class: 'error' }, error.message));
    }
  }

  /** @param {TrainingPrompts} answer */
  draw(answer) {
    if (!answer.total) {
      this.summary.textContent = 'No training step has scored completions yet. SFT on a dataset samples none, and a verifier needs reference answers.';
      return;
    }
    const meaning = this.run.has_accuracy ? '' : ' The reward is graded, and a completion counts as correct if eval.reward gives it 1 or more.';
    this.summary.textContent = `Up to step ${answer.last_step}, ${figure(answer.total)} prompts were sampled, ${figure(answer.repeated)} of them more than once.${meaning}`;

    const filled = answer.trends.filter(({ count }) => count > 0);
    const shown = filled.find(({ trend }) => trend === this.trend) ?? filled.at(0);
    this.tabs.replaceChildren(...answer.trends.map((one) => this.tab(one, shown, answer)));
    if (!shown) {
      this.list.replaceChildren(el('p', { class: 'soft' }, 'No prompt matches.'));
      return;
    }

    const titles = ['Prompt', 'ID', 'Reference answer', 'Accuracy over time', 'Correct'];
    if (!this.run.is_pure_distillation) titles.push('First reward', 'Last reward');
    const head = el('thead', {}, el('tr', {}, titles.map((title) => el('th', {}, title))));
    const body = el('tbody', {}, shown.prompts.map((prompt) => trainingPromptRow(this.run, prompt)));
    const prompts = el('div', { class: 'scroll' }, el('table', { class: 'prompts' }, head, body));
    this.list.replaceChildren(this.pager(shown, answer.page_size), prompts);
  }

  /**
   * @param {TrendPage} own
   * @param {TrendPage | undefined} shown
   * @param {TrainingPrompts} answer
   */
  tab(own, shown, answer) {
    const onclick = () => {
      this.trend = own.trend;
      if (this.page === 0) this.draw(answer);
      else this.load(0);
    };
    const attributes = { 'data-trend': own.trend, 'aria-pressed': String(own === shown), disabled: own.count === 0, onclick };
    const share = el('span', { class: 'soft' }, `(${percent(own.count / answer.total)})`);
    return el('button', attributes, el('div', {}, TRENDS[own.trend].title), el('b', {}, figure(own.count)), ' ', share);
  }

  /**
   * @param {TrendPage} shown
   * @param {number} size
   */
  pager({ trend, count, prompts }, size) {
    const first = this.page * size;
    const earlier = el('button', { 'aria-label': 'previous page', disabled: first === 0, onclick: () => this.load(this.page - 1) }, '◀');
    const later = el('button', { 'aria-label': 'next page', disabled: first + size >= count, onclick: () => this.load(this.page + 1) }, '▶');
    const position = ` ${first + 1} to ${first + prompts.length} of ${figure(count)} `;
    const pages = el('span', {}, saved ? position : [earlier, position, later]);
    return el('div', { class: 'controls' }, (count > size || first > 0) && pages, el('span', { class: 'soft' }, TRENDS[trend].help));
  }
}

/**
 * @param {any} run
 * @param {PromptHistory} prompt
 */
function trainingPromptRow(run, { name, question, reference, groups }) {
  const ends = [groups[0], groups[groups.length - 1]];
  const sum = (/** @type {'correct' | 'scored'} */ key) => groups.reduce((total, group) => total + group[key], 0);
  const accuracies = groups.map((group) => group.correct / group.scored);
  const history = strip(groups.map((group) => group.step), accuracies, { range: [0, 1], format: percent, preposition: 'in' });
  const numbers = [`${sum('correct')} of ${sum('scored')}`];
  if (!run.is_pure_distillation) numbers.push(...ends.map((group) => figure(group.reward)));

  const button = el('button', { class: 'link question problem', 'aria-expanded': 'false' }, question);
  const cells = [button, name, folded(reference), history].map((cell) => el('td', {}, cell));
  const line = el('tr', {}, cells, numbers.map((text) => el('td', { class: 'number' }, text)));
  const detail = el('tr');
  button.onclick = async () => {
    button.setAttribute('aria-expanded', String(!detail.isConnected));
    if (detail.isConnected) return detail.remove();
    line.after(detail);
    const columns = await Promise.all([...new Set(ends)].map((group) => sampledGroupColumn(run, group)));
    detail.replaceChildren(el('td', { colspan: line.children.length }, el('div', { class: 'pair' }, columns)));
  };
  return line;
}

/**
 * @param {any} run
 * @param {SampledGroup} sampled
 */
async function sampledGroupColumn(run, { step, number }) {
  const heading = el('h3', {}, el('a', { href: address({ view: 'completions', round: `train ${step}` }) }, `Step ${step}`));
  return el('div', {}, heading, await groupCards(run, askGroup(run, step, number)));
}
