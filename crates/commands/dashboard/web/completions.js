// The view Completions: the groups of a step or an evaluation, with filters. `cards.js` draws each completion.

/** @typedef {{ order: string, which: string, text: string, reward: string[], tokens: string[], colouring: string }} CompletionFilter */

/**
 * Each order has a title and a sort key. Completions without a key come last.
 * @type {Record<string, [string, (sample: any) => number | null]>}
 */
const ORDERS = {
  '': ['as sampled', () => 0],
  best: ['highest reward first', (one) => (one.judged ? -one.reward : null)],
  worst: ['lowest reward first', (one) => (one.judged ? one.reward : null)],
  advantage: ['largest advantage first', (one) => (one.advantage == null ? null : -Math.abs(one.advantage))],
  long: ['longest first', (one) => -one.tokens],
  short: ['shortest first', (one) => one.tokens],
};

/** @type {Record<string, [string, (sample: any) => boolean]>} */
const KINDS = {
  '': ['all', () => true],
  right: ['correct', (one) => one.correct],
  wrong: ['incorrect', (one) => one.judged && !one.correct],
  cut: ['truncated', (one) => one.truncated],
  unjudged: ['unscored', (one) => one.judged === false],
};

/**
 * @param {any} sample
 * @param {CompletionFilter} filter
 */
function passes(sample, filter) {
  const texts = sample.episode ? episodeTexts(sample.episode) : [sample.text];
  const within = (/** @type {number} */ value, /** @type {string[]} */ [from, to]) => (from === '' || value >= +from) && (to === '' || value <= +to);
  return (
    KINDS[filter.which][1](sample) &&
    within(sample.judged ? sample.reward : NaN, filter.reward) &&
    within(sample.tokens, filter.tokens) &&
    texts.some((text) => text.toLowerCase().includes(filter.text.toLowerCase()))
  );
}

/**
 * Returns the groups that have a matching completion. Each is placed by its first one, so the list begins with the step's extreme.
 * @param {any[]} groups
 * @param {CompletionFilter} filter
 */
function matchingGroups(groups, filter) {
  const key = (/** @type {any} */ sample) => ORDERS[filter.order][1](sample) ?? Number.MAX_VALUE;
  const byKey = (/** @type {any} */ one, /** @type {any} */ other) => key(one) - key(other);
  // An SFT target is searched and sorted as a completion without a score.
  const entries = (/** @type {any} */ group) => (group.target ? [group.target] : group.samples);
  return groups
    .map((group) => ({ group, samples: entries(group).filter((/** @type {any} */ sample) => passes(sample, filter)).sort(byKey) }))
    .filter(({ samples }) => samples.length)
    .sort((one, other) => byKey(one.samples[0], other.samples[0]));
}

/** @param {string} purpose */
const purposeTitle = (purpose) => ({ train: 'Batch of step', eval: 'Evaluation after step' })[purpose] ?? `${purpose.slice(suitePurpose('').length)} after step`;

/**
 * Returns the run with the measure that applies to a round, because a suite may have another verifier.
 * @param {Run} run
 * @param {string} purpose
 * @param {number} step
 * @returns {Run}
 */
function withMeasureOfRound(run, purpose, step) {
  const suite = run.evals.find((record) => record.step === step)?.suites.find((/** @type {any} */ { name }) => suitePurpose(name) === purpose);
  return suite ? { ...run, measure: suite.graded ? 'reward' : 'accuracy', has_accuracy: suite.pass_at_k.length > 0 } : run;
}

class CompletionsView {
  constructor() {
    /** @type {CompletionFilter} */
    this.filter = { order: '', which: '', text: '', reward: ['', ''], tokens: ['', ''], colouring: '' };
    /** @type {{ run: Run, round: string, groups: any[], isComplete: boolean } | null} */
    this.shown = null;
    /** @type {Map<number, GroupSection>} */
    this.sections = new Map();
    /** @type {Map<string, number[]>} */
    this.steps = new Map();
    this.done = 0;

    this.picker = new StepPicker();
    this.purposes = el('select', { 'aria-label': 'purpose', onchange: () => this.openNewest(this.purposes.value) });
    this.legend = el('div', { class: 'token-legend' });
    const sift = el('details', { class: 'sift', open: !isNarrow() }, el('summary', {}, 'Filter, sort, colour'), this.filterControls());
    this.controls = el('div', {}, el('div', { class: 'controls' }, this.purposes, this.picker.element, this.picker.notice), sift, this.legend);
    this.list = el('div', { class: 'groups' });
    this.element = el('div', {}, this.controls, this.list);

    // The next step must not replace what the user has begun to read.
    for (const type of ['pointerdown', 'click', 'focusin']) this.list.addEventListener(type, () => this.picker.pin());
    // Tokens are fetched only for the groups that come into sight.
    this.viewport = new IntersectionObserver((entries) => entries.filter((entry) => entry.isIntersecting).forEach(({ target }) => this.colour(target)));
  }

  filterControls() {
    const { filter } = this;
    const set = (/** @type {any} */ object, /** @type {string | number} */ key) => (/** @type {string} */ value) => {
      object[key] = value;
      this.draw();
    };
    const input = (/** @type {object} */ attributes, /** @type {(value: string) => void} */ change) =>
      el('input', { ...attributes, oninput: (/** @type {any} */ event) => change(event.target.value) });
    const range = (/** @type {'reward' | 'tokens'} */ key) => {
      const [from, to] = ['from', 'to'].map((end, at) => input({ type: 'number', step: 'any', placeholder: end, 'aria-label': `${key} ${end}` }, set(filter[key], at)));
      return el('span', {}, `${key} `, from, ' ', to);
    };
    return el(
      'div',
      { class: 'controls' },
      choice('Show', KINDS, '', set(filter, 'which')),
      choice('Sort', ORDERS, '', set(filter, 'order')),
      range('reward'),
      range('tokens'),
      input({ type: 'search', placeholder: 'search completions', 'aria-label': 'search completions' }, set(filter, 'text')),
      choice('Colour tokens by', COLOURINGS, '', set(filter, 'colouring')),
    );
  }

  /** @param {string} purpose */
  openNewest(purpose) {
    go({ round: `${purpose} ${newestFinishedStep(this.steps.get(purpose) ?? [], this.done)}` });
  }

  /** @param {Run[]} runs */
  async update([run]) {
    this.steps = stepsByPurpose(run);
    this.done = run.done;
    const purposes = [...this.steps.keys()];
    this.controls.hidden = !purposes.length;
    if (!purposes.length) return this.showText('This run has no completions to show.');

    const isScrolledIntoList = this.list.getBoundingClientRect().top < 0;
    if (isScrolledIntoList) this.picker.pin();
    const hasTrained = this.steps.get('train')?.some((step) => step <= run.done);
    const usual = hasTrained || !this.steps.has('eval') ? purposes[0] : 'eval';
    const purpose = purposes.find((one) => one === addressedRound()?.purpose) ?? usual;
    const step = this.picker.update(purpose, this.steps.get(purpose) ?? [], run.done);
    this.picker.correctAddress();
    setOptions(this.purposes, purposes.map((one) => [one, purposeTitle(one)]), purpose);
    await this.load(withMeasureOfRound(run, purpose, step), purpose, step);
  }

  /**
   * @param {Run} run
   * @param {string} purpose
   * @param {number} step
   */
  async load(run, purpose, step) {
    const round = `${purpose} ${step}`;
    if (this.shown?.round !== round || !this.shown.isComplete) {
      // Until the groups arrive, those of another step are still there, but can't be used.
      this.list.inert = this.shown?.round !== round;
      try {
        const groups = await askGroups(run, purpose, step);
        if (this.list.inert) this.sections.clear();
        this.shown = { run, round, groups, isComplete: step <= run.done };
      } catch (error) {
        if (this.list.inert) this.showText('');
        throw error;
      } finally {
        this.list.inert = false;
      }
    }
    this.shown.run = run;
    this.draw();
  }

  /** @param {string} text */
  showText(text) {
    this.shown = null;
    this.list.replaceChildren(el('p', { class: 'soft' }, text));
  }

  draw() {
    if (!this.shown) return;
    const { run, groups, isComplete } = this.shown;
    const { colouring } = this.filter;
    if (this.legend.colouring !== colouring) this.legend.replaceChildren(...tokenLegend(colouring));
    this.legend.colouring = colouring;

    this.viewport.disconnect();
    keepingFocus(() => {
      const elements = matchingGroups(groups, this.filter).map(({ group, samples }) => {
        const section = getOrCreate(this.sections, group.number, () => new GroupSection(run, group));
        section.update(run, group, { samples, colouring });
        if (colouring && !group.target && !section.isColoured) this.viewport.observe(section.element);
        return section.element;
      });
      const noGroups = isComplete ? 'The run has stored no completions of this step.' : 'No completions yet.';
      if (!elements.length) elements.push(el('p', { class: 'soft' }, groups.length ? 'No completion matches.' : noGroups));
      const isSame = elements.length === this.list.children.length && elements.every((element, at) => element === this.list.children[at]);
      if (!isSame) this.list.replaceChildren(...elements);
    });
  }

  /** @param {Element} element */
  colour(element) {
    this.viewport.unobserve(element);
    const section = [...this.sections.values()].find((one) => one.element === element);
    if (this.shown) section?.colour(this.shown.run, this.filter.colouring);
  }
}

/** One prompt with its completions. */
class GroupSection {
  /**
   * @param {Run} run
   * @param {any} group
   */
  constructor(run, group) {
    this.group = group;
    this.isTask = group.samples.some((/** @type {any} */ sample) => sample.episode);
    /** This describes the cards on the screen, so that they are only replaced if they change. */
    this.cardsKey = '';
    this.isColoured = false;

    const prompt = el('pre', { class: 'prompt', hidden: true }, group.prompt);
    const toggle = el('button', { class: 'link', onclick: () => (prompt.hidden = !prompt.hidden) }, this.isTask ? 'task' : 'prompt');
    const hasReference = !this.isTask && !group.target && (group.reference !== '' || !run.is_pure_distillation);
    const reference = hasReference && el('span', {}, 'reference answer: ', el('b', {}, group.reference));
    this.results = el('span', { class: 'soft' });
    this.error = el('p', { class: 'error' });
    this.cards = el('div', { class: group.target ? null : this.isTask ? 'samples episodes' : 'samples' });
    const header = el('header', {}, el('h3', {}, folded(group.question)), reference, this.results, toggle);
    this.element = el('section', { class: this.isTask ? 'group of-task' : 'group' }, header, prompt, this.error, this.cards);
  }

  /**
   * @param {Run} run
   * @param {any} group
   * @param {{ samples: any[], colouring: string }} shown
   */
  update(run, group, { samples, colouring }) {
    updateChildren(this.results, this.resultsText(run, group));
    // A completion never changes, but it gets its advantage when the step is trained.
    const cardsKey = JSON.stringify([samples.map(({ index, tokens, reward, advantage }) => [index, tokens, reward, advantage]), colouring, run.api, run.has_accuracy]);
    if (cardsKey === this.cardsKey) return;
    this.cardsKey = cardsKey;
    this.isColoured = false;
    this.error.replaceChildren();
    this.cards.replaceChildren(...(group.target ? [targetCard(group.target)] : cards(run, group, samples)));
  }

  /**
   * @param {Run} run
   * @param {{ samples: any[], replaced: boolean }} group
   */
  resultsText(run, { samples, replaced }) {
    const rewards = samples.filter((sample) => sample.judged).map((sample) => sample.reward);
    const hasAccuracy = samples.some((sample) => isMeasured(sample, run)) && !this.isTask && run.has_accuracy;
    const results = [
      rewards.length && (this.isTask || run.measure === 'reward') && !run.is_pure_distillation && `mean reward ${figure(meanOf(rewards))}`,
      hasAccuracy && `${samples.filter((sample) => sample.correct).length} of ${samples.length} correct`,
      rewards.length < samples.length && `${samples.length - rewards.length} unscored`,
      replaced && 'replaced by dynamic sampling, and not trained on',
    ];
    return results.filter(Boolean).join(', ');
  }

  /**
   * @param {Run} run
   * @param {string} colouring
   */
  async colour(run, colouring) {
    const { cardsKey, group } = this;
    this.isColoured = true;
    try {
      const tokens = await ask('tokens', run.name, group.purpose, group.step, group.number);
      if (cardsKey === this.cardsKey) colourTokens(this.cards, tokens, colouring);
    } catch (error) {
      if (!(error instanceof RequestError)) throw error;
      this.error.textContent = saved ? "This report doesn't include the tokens of this group." : `The tokens can't be coloured: ${error.message}`;
    }
  }
}
