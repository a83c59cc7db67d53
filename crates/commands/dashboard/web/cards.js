// Draws a group's completions as cards, for the views Completions, Training prompts and Examples.

/**
 * Returns a card for each different completion, with the number of those that are equal to it.
 * @param {Run} run
 * @param {any} group
 * @param {any[]} samples
 */
function cards(run, group, samples) {
  /** @type {Map<any, any[]>} */
  const equal = new Map();
  for (const one of samples) {
    const key = one.episode ? one : JSON.stringify([one.text, one.reward, one.advantage, one.judged, one.reasons, one.metrics]);
    equal.set(key, [...(equal.get(key) ?? []), one]);
  }
  return [...equal.values()].map(([one, ...others]) => {
    const box = card(one, run);
    if (others.length) box.firstChild.prepend(el('b', { class: 'count' }, `${others.length + 1} ×`));
    if (one.episode) return box;

    const identity = JSON.stringify([place().view, run.name, group.purpose, group.step, group.number, one.reward, one.reasons, one.metrics]);
    box.append(foldedFeedback(run, { prompt: group.prompt, rated: one.text }, identity) ?? '');
    return box;
  });
}

/**
 * Pure distillation also trains on completions that no reward could score.
 * @param {any} one
 * @param {Run} run
 */
const isMeasured = (one, run) => one.judged && (!run.is_pure_distillation || Object.values(one.rewards).some((value) => value != null));

/**
 * Says whether a completion is correct. A graded reward below the highest one isn't called incorrect.
 * @param {any} one
 * @param {Run} run
 */
function verdictOf(one, run) {
  if (one.correct) return run.has_accuracy ? 'correct' : null;
  if (run.is_pure_distillation && !isMeasured(one, run)) return null;
  return one.why ?? (one.judged && run.measure !== 'reward' ? 'incorrect' : null);
}

/**
 * @param {any} one
 * @param {Run} run
 */
function card(one, run) {
  const kind = isMeasured(one, run) ? (one.correct && run.has_accuracy ? 'is-right' : '') : 'not-judged';
  const { episode } = one;
  // An episode's first value is its reward, and the others are metrics.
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

/**
 * Shows what SFT has trained the model to write.
 * @param {{ text: string, tokens: number, is_trained: boolean, episode: Episode | null }} target
 */
function targetCard({ text, tokens, is_trained: isTrained, episode }) {
  const detail = ` · ${counted(tokens, 'token')}${isTrained ? '' : ', not trained on, because no completion was correct'}`;
  const title = el('p', {}, el('b', {}, 'SFT target'), el('span', { class: 'soft' }, detail));
  return el('article', { class: 'sample target not-judged' }, title, episode ? conversationsOf(episode) : el('pre', {}, text));
}

/**
 * Returns the cards of a group that is being loaded, or the reason why they can't be shown.
 * @param {Run} run
 * @param {Promise<any>} loading
 */
async function groupCards(run, loading) {
  try {
    const group = await loading;
    return cards(run, group, group?.samples ?? []);
  } catch (error) {
    if (!(error instanceof RequestError)) throw error;
    return el('p', { class: 'soft' }, error.message);
  }
}
