// A round's completions, prompt by prompt, side by side.

/** What is shown of them, and how. */
const look = { order: '', which: '', text: '', reward: ['', ''], tokens: ['', ''], colour: '' };

/** Each order has a name and a sort key. Completions without a key come last. */
const ORDERS = {
  '': ['as sampled', () => 0],
  best: ['highest reward first', (one) => (one.judged ? -one.reward : null)],
  worst: ['lowest reward first', (one) => (one.judged ? one.reward : null)],
  advantage: ['largest advantage first', (one) => (one.advantage == null ? null : -Math.abs(one.advantage))],
  long: ['longest first', (one) => -one.tokens],
  short: ['shortest first', (one) => one.tokens],
};
const KINDS = {
  '': ['all', () => true],
  right: ['correct', (one) => one.correct],
  wrong: ['incorrect', (one) => one.judged && !one.correct],
  cut: ['truncated', (one) => one.truncated],
  unjudged: ['unscored', (one) => !one.judged],
};
const COLOURS = {
  '': ['none'],
  logprob: ['log-prob'],
  version: ['policy version'],
  apart: ['learner/sampler mismatch'],
};

function passes(one) {
  const texts = one.episode ? episodeTexts(one.episode) : [one.text];
  const within = (value, [from, to]) => (from === '' || value >= +from) && (to === '' || value <= +to);
  return (
    KINDS[look.which][1](one) &&
    within(one.judged ? one.reward : NaN, look.reward) &&
    within(one.tokens, look.tokens) &&
    texts.some((text) => text.toLowerCase().includes(look.text.toLowerCase()))
  );
}

const choice = (label, options, value, change) => {
  const named = Object.entries(options).map(([key, [name]]) => el('option', { value: key }, name));
  const select = el('select', { onchange: () => change(select.value) }, named);
  select.value = value;
  return el('label', {}, label, ' ', select);
};

function controls(redraw) {
  const set = (key) => (value) => redraw((look[key] = value));
  const range = (key) => {
    const input = (at, label) =>
      el('input', {
        type: 'number', step: 'any', value: look[key][at], placeholder: label, 'aria-label': `${key} ${label}`,
        oninput: (event) => redraw((look[key][at] = event.target.value)),
      });
    return el('span', {}, `${key} `, input(0, 'from'), ' ', input(1, 'to'));
  };
  return [
    choice('Show', KINDS, look.which, set('which')),
    choice('Sort', ORDERS, look.order, set('order')),
    range('reward'),
    range('tokens'),
    el('input', {
      type: 'search', placeholder: 'search completions', 'aria-label': 'search completions', value: look.text,
      oninput: (event) => set('text')(event.target.value),
    }),
    choice('Colour tokens by', COLOURS, look.colour, set('colour')),
  ];
}

/** Shows the completions of a round of `run`. `purpose`: train or eval. */
async function completions(root, run, purpose, step) {
  const groups = await ask('batch', run.name, purpose, step);
  // A suite may have another verifier than the run.
  const suite = run.evals.find((record) => record.step === +step)?.suites.find(({ name }) => suitePurpose(name) === purpose);
  if (suite) run = { ...run, measure: suite.graded ? 'reward' : 'accuracy', has_accuracy: suite.pass_at_k.length > 0 };
  const list = el('div');
  const draw = () => {
    const value = ORDERS[look.order][1];
    const key = (samples) => {
      const values = samples.map(value).filter((one) => one !== null);
      return values.length ? meanOf(values) : Number.MAX_VALUE;
    };
    const kept = groups
      .map((group) => ({ group, shown: group.samples.filter(passes).sort((a, b) => key([a]) - key([b])) }))
      .filter(({ shown }) => shown.length)
      .sort((a, b) => key(a.shown) - key(b.shown));
    const none = el('p', { class: 'soft' }, groups.length ? 'No completion matches.' : 'No completions yet.');
    list.replaceChildren(...(kept.length ? kept.map(({ group, shown }) => section(run, group, shown)) : [none]));
    const paint = (group) => ask('tokens', run.name, purpose, step, group);
    if (look.colour) paintSeen(list, paint);
  };
  draw();
  const sift = el('details', { class: 'sift', open: innerWidth > 600 }, el('summary', {}, 'Filter, sort, colour'));
  sift.append(el('div', { class: 'controls' }, controls(draw)));
  root.replaceChildren(sift, list);
}

function section(run, group, shown) {
  const right = group.samples.filter((one) => one.correct).length;
  const judged = group.samples.filter((one) => one.judged);
  const mean = judged.reduce((sum, one) => sum + one.reward, 0) / judged.length;
  const unscored = group.samples.length - judged.length;
  const isTask = group.samples.some((one) => one.episode);
  const results = [
    judged.length && (isTask || run.measure === 'reward') && !run.is_pure_distillation && `mean reward ${figure(mean)}`,
    group.samples.some((one) => isMeasured(one, run)) && !isTask && run.has_accuracy && `${right} of ${group.samples.length} correct`,
    unscored && `${unscored} unscored`,
    group.replaced && 'replaced by dynamic sampling, and not trained on',
  ];
  const prompt = el('pre', { class: 'prompt', hidden: true }, group.prompt);
  const toggle = el('button', { class: 'link', onclick: () => (prompt.hidden = !prompt.hidden) }, isTask ? 'task' : 'prompt');
  const box = el(
    'section',
    { class: isTask ? 'group of-task' : 'group' },
    el(
      'header',
      {},
      el('h3', {}, folded(group.question)),
      !isTask && (group.reference !== '' || !run.is_pure_distillation) && el('span', {}, 'reference answer: ', el('b', {}, group.reference)),
      el('span', { class: 'soft' }, results.filter(Boolean).join(', ')),
      toggle,
    ),
    prompt,
    el('div', { class: isTask ? 'samples episodes' : 'samples' }, cards(run, group, shown)),
  );
  box.group = group.number;
  return box;
}

/** A card for each different completion of a group, with the number of those that are equal to it. */
function cards(run, group, samples) {
  const equal = new Map();
  for (const one of samples) {
    const key = one.episode ? one : JSON.stringify([one.text, one.reward, one.advantage, one.judged, one.reasons, one.metrics]);
    equal.set(key, [...(equal.get(key) ?? []), one]);
  }
  return [...equal.values()].map(([one, ...others]) => {
    const box = card(one, run);
    if (others.length) box.firstChild.prepend(el('b', { class: 'count' }, `${others.length + 1} ×`));
    if (!one.episode) box.append(foldedFeedback(run, { prompt: group.prompt, rated: one.text }) ?? '');
    return box;
  });
}

/** Pure distillation also trains on completions that no reward could score. */
const isMeasured = (one, run) => one.judged && (!run.is_pure_distillation || Object.values(one.rewards).some((value) => value != null));

/** Says whether a completion is correct. A graded reward below the highest one isn't called incorrect. */
function verdictOf(one, run) {
  if (one.correct) return run.has_accuracy ? 'correct' : null;
  if (run.is_pure_distillation && !isMeasured(one, run)) return null;
  return one.why ?? (one.judged && run.measure !== 'reward' ? 'incorrect' : null);
}

function card(one, run) {
  const kind = isMeasured(one, run) ? (one.correct && run.has_accuracy ? 'is-right' : '') : 'not-judged';
  const { episode } = one;
  // The first of an episode is its reward itself, the others are metrics.
  const parts = Object.entries(one.rewards).slice(episode ? 1 : 0);
  const each = parts.map(([name, value]) => `${name} ${value == null ? 'unscored' : figure(value)}`).join(', ');
  const verdict = episode ? episode.reason : verdictOf(one, run);
  const metrics = Object.entries(one.metrics).map(([name, value]) => `${name} ${figure(value)}`);
  // In pure distillation, the weighted sum and the advantage are always 0.
  const total = run.is_pure_distillation
    ? [el('b', {}, isMeasured(one, run) ? each : 'not measured')]
    : [
        el('b', {}, one.judged ? figure(one.reward) : 'unscored'),
        parts.length > (episode ? 0 : 1) ? ` (${each})` : '',
        one.advantage != null && el('span', { class: 'advantage' }, ` · advantage ${one.advantage > 0 ? '+' : ''}${figure(one.advantage)}`),
      ];
  const answers = episode?.conversations.flat().length;
  const box = el(
    'article',
    { class: `sample ${kind}`, title: `sample ${one.index}, by ${one.worker}` },
    el(
      'p',
      {},
      ...total,
      el('span', { class: 'soft' }, ` · ${one.tokens} tokens${episode ? ` in ${answers} turn${answers === 1 ? '' : 's'}` : ''}${one.truncated ? ', truncated' : ''}`),
      one.unfinished_reasoning ? el('span', { class: 'soft' }, ', ends inside its reasoning') : '',
    ),
    el(
      'p',
      { class: episode ? null : one.correct ? 'right' : isMeasured(one, run) ? 'wrong' : 'soft' },
      [one.answer != null && `extracted answer ${one.answer}`, verdict].filter(Boolean).join(': '),
    ),
    ...Object.entries(episode ? {} : one.reasons).map(([name, reason]) => el('p', { class: 'soft reason' }, `${name}: ${reason}`)),
    metrics.length > 0 && el('p', { class: 'soft metrics' }, metrics.join(', ')),
    episode ? conversationsOf(episode) : el('pre', { class: 'said' }, one.text),
  );
  box.sample = one.index;
  return box;
}

/** Colours the tokens of groups as they come into sight. */
function paintSeen(list, tokensOf) {
  const seen = new IntersectionObserver((entries) => {
    for (const { isIntersecting, target } of entries) {
      if (!isIntersecting) continue;
      seen.unobserve(target);
      tokensOf(target.group).then((all) => paint(target, all), trouble);
    }
  });
  list.querySelectorAll('.group').forEach((group) => seen.observe(group));
}

function paint(group, all) {
  for (const box of group.querySelectorAll('.sample')) {
    const tokens = all.find((one) => one.index === box.sample);
    if (!tokens) continue;
    const versionOf = (at) => tokens.versions.findLast(([from]) => from <= at)?.[1];
    const spans = tokens.texts.map((text, at) => {
      const [chance, version, apart] = [Math.exp(tokens.logprobs[at]), versionOf(at), tokens.apart[at] ?? 0];
      const back = {
        logprob: `hsl(25 90% 50% / ${Math.min(0.75, -tokens.logprobs[at] / 5).toFixed(2)})`,
        version: `hsl(${(version * 67) % 360} 70% 50% / 0.3)`,
        apart: `hsl(${apart > 0 ? 140 : 0} 80% 45% / ${Math.min(0.75, 4 * Math.abs(apart)).toFixed(2)})`,
      }[look.colour];
      const learner = apart ? ` (learner: ${percent(Math.exp(tokens.logprobs[at] + apart))})` : '';
      const title = `probability ${percent(chance)}${learner}, policy version ${version}`;
      return el('span', { class: 'token', title, style: `background: ${back}` }, text);
    });
    for (const answer of box.querySelectorAll('.said')) answer.replaceChildren(...spans.splice(0, answer.tokens ?? spans.length));
  }
}
