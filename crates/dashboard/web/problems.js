// How each held-out problem went over the run, and its completions then and now.

const beforeAndAfter = { order: '', text: '' };

/** Shows the problems of `run`'s evaluations. */
async function problems(root, run) {
  // The request reads the completions of all evaluations, so a new step alone doesn't repeat it.
  if (root.hasChildNodes() && root.evals === run.evals) return;
  const { steps, problems, change, reward_change: rewardChange, range } = await ask('problems', run.name);
  root.evals = run.evals;
  if (!steps.length) {
    root.replaceChildren(el('p', { class: 'soft' }, 'No evaluation has finished yet.'));
    return;
  }
  const ends = ({ scores }) => [scores.find((score) => score != null), scores.findLast((score) => score != null)];
  const gain = (problem) => ends(problem)[1] - ends(problem)[0] || 0;
  const isGraded = run.measure === 'reward';
  const scale = { range, format: isGraded ? figure : percent };
  const orders = {
    '': ['in evaluation order', () => 0],
    gained: ['most improved first', (problem) => -gain(problem)],
    lost: ['most regressed first', gain],
    hard: ['hardest first', (problem) => meanOf(problem.scores.map((score) => score ?? range[0]))],
  };
  // The tasks of an environment have none.
  const haveAnswers = problems.some((problem) => problem.reference);
  const body = el('tbody');
  const draw = () => {
    const order = orders[beforeAndAfter.order][1];
    const text = beforeAndAfter.text.toLowerCase();
    const shown = problems.filter((problem) => problem.question.toLowerCase().includes(text));
    shown.sort((a, b) => order(a) - order(b));
    body.replaceChildren(...shown.map((problem) => row(run, steps, problem, ends(problem), { haveAnswers, scale })));
  };
  draw();
  const signed = (value) => `${value > 0 ? '+' : ''}${isGraded ? figure(value) : (100 * value).toFixed(1)}`;
  const paired = rewardChange ?? change;
  const told = paired
    ? `From step ${steps[0]} to step ${steps.at(-1)}: ${signed(paired.value)} ${isGraded ? 'in mean reward' : 'points'} ` +
      `(95 % interval ${signed(paired.low)} to ${signed(paired.high)}); ${problems.filter((one) => gain(one) > 0).length} examples improved, ` +
      `${problems.filter((one) => gain(one) < 0).length} regressed.`
    : '';
  const after = steps.length > 6 ? `${steps[0]} to ${steps.at(-1)}` : steps.join(', ');
  const head = ['Example', haveAnswers && 'Reference answer', `${isGraded ? 'Reward' : 'Correct'} after step ${after}`, 'First', 'Last'];
  root.replaceChildren(
    el('p', {}, told),
    el(
      'div',
      { class: 'controls' },
      choice('Show', orders, beforeAndAfter.order, (value) => draw((beforeAndAfter.order = value))),
      el('input', {
        type: 'search', placeholder: 'search examples', 'aria-label': 'search examples',
        value: beforeAndAfter.text, oninput: (event) => draw((beforeAndAfter.text = event.target.value)),
      }),
    ),
    el('div', { class: 'scroll' }, el('table', {}, el('thead', {}, el('tr', {}, head.filter(Boolean).map((name) => el('th', {}, name)))), body)),
  );
}

function row(run, steps, problem, ends, { haveAnswers, scale }) {
  const line = el(
    'tr',
    {},
    el('td', {}, el('button', { class: 'link question problem', 'aria-expanded': 'false', onclick: toggle }, problem.question)),
    haveAnswers && el('td', {}, problem.reference),
    el('td', {}, strip(steps, problem.scores, scale)),
    ends.map((score) => el('td', { class: 'number' }, score == null ? 'unscored' : scale.format(score))),
  );
  let detail;
  async function toggle(event) {
    event.target.setAttribute('aria-expanded', String(!detail));
    if (detail) {
      detail.remove();
      detail = null;
      return;
    }
    const pair = el('div', { class: 'pair' });
    detail = el('tr', {}, el('td', { colspan: 5 }, pair));
    line.after(detail);
    const asked = steps.filter((_, at) => problem.right[at] != null);
    for (const step of new Set([asked[0], asked.at(-1)])) {
      try {
        const groups = await ask('batch', run.name, 'eval', step);
        const group = groups.find((group) => group.problem === problem.name);
        pair.append(el('div', {}, el('h3', {}, `After step ${step}`), cards(run, group, group?.samples ?? [])));
      } catch (error) {
        trouble(error);
      }
    }
  }
  return line;
}

/** The number of cells that fit into a strip. */
const MAX_STRIP_CELLS = 40;

/** Draws a cell for each evaluation, or for several consecutive ones. The higher their score, the greener it is. */
function strip(steps, scores, { range: [worst, best], format, preposition = 'after' }) {
  const count = Math.min(scores.length, MAX_STRIP_CELLS);
  const cell = (_, at) => {
    const [from, to] = [at, at + 1].map((edge) => Math.floor((edge * scores.length) / count));
    const scored = scores.slice(from, to).filter((score) => score != null);
    const score = scored.length ? meanOf(scored) : null;
    const share = (score - worst) / (best - worst) || 0;
    const back = score == null ? 'none' : `color-mix(in srgb, var(--right) ${100 * share}%, var(--line))`;
    const when = to - from > 1 ? `steps ${steps[from]} to ${steps[to - 1]}` : `step ${steps[from]}`;
    return el('i', { style: `background: ${back}`, title: `${preposition} ${when}: ${format(score)}` });
  };
  return el('span', { class: count > MAX_STRIP_CELLS / 2 ? 'strip dense' : 'strip' }, Array.from({ length: count }, cell));
}
