// How each held-out problem went over the run, and its completions then and now.

const beforeAndAfter = { order: '', text: '' };

/** Shows the problems of `run`'s evaluations. */
async function problems(root, run) {
  // The request reads the completions of all evaluations, so a new step alone doesn't repeat it.
  if (root.hasChildNodes() && root.evals === run.evals) return;
  const { steps, problems, change } = await ask('problems', run.name);
  root.evals = run.evals;
  if (!steps.length) {
    root.replaceChildren(el('p', { class: 'soft' }, 'No evaluation has finished yet.'));
    return;
  }
  const ends = ({ right }) => [right.find((share) => share != null), right.findLast((share) => share != null)];
  const gain = (problem) => ends(problem)[1] - ends(problem)[0];
  const orders = {
    '': ['in evaluation order', () => 0],
    gained: ['most improved first', (problem) => -gain(problem)],
    lost: ['most regressed first', gain],
    hard: ['hardest first', (problem) => problem.right.reduce((sum, share) => sum + share, 0)],
  };
  // The tasks of an environment have none.
  const haveAnswers = problems.some((problem) => problem.gold);
  const body = el('tbody');
  const draw = () => {
    const order = orders[beforeAndAfter.order][1];
    const text = beforeAndAfter.text.toLowerCase();
    const shown = problems.filter((problem) => problem.question.toLowerCase().includes(text));
    shown.sort((a, b) => order(a) - order(b));
    body.replaceChildren(...shown.map((problem) => row(run, steps, problem, ends(problem), haveAnswers)));
  };
  draw();
  const points = (share) => `${share > 0 ? '+' : ''}${(100 * share).toFixed(1)}`;
  const told = change
    ? `From step ${steps[0]} to step ${steps.at(-1)}: ${points(change.value)} points (95 % interval ${points(change.low)} to ` +
      `${points(change.high)}); ${problems.filter((one) => gain(one) > 0).length} examples improved, ` +
      `${problems.filter((one) => gain(one) < 0).length} regressed.`
    : '';
  const after = steps.length > 6 ? `${steps[0]} to ${steps.at(-1)}` : steps.join(', ');
  const head = ['Example', haveAnswers && 'Reference answer', `Correct after step ${after}`, 'First', 'Last'];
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

function row(run, steps, problem, ends, haveAnswers) {
  const line = el(
    'tr',
    {},
    el('td', {}, el('button', { class: 'link question problem', 'aria-expanded': 'false', onclick: toggle }, problem.question)),
    haveAnswers && el('td', {}, problem.gold),
    el('td', {}, strip(steps, problem.right)),
    ends.map((share) => el('td', { class: 'number' }, percent(share))),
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

/** Draws a cell for each evaluation, or for several consecutive ones. The higher their accuracy, the greener it is. */
function strip(steps, right) {
  const count = Math.min(right.length, MAX_STRIP_CELLS);
  const cell = (_, at) => {
    const [from, to] = [at, at + 1].map((edge) => Math.floor((edge * right.length) / count));
    const shares = right.slice(from, to).filter((share) => share != null);
    const share = shares.length ? meanOf(shares) : null;
    const back = share == null ? 'none' : `color-mix(in srgb, var(--right) ${100 * share}%, var(--line))`;
    const when = to - from > 1 ? `steps ${steps[from]} to ${steps[to - 1]}` : `step ${steps[from]}`;
    return el('i', { style: `background: ${back}`, title: `after ${when}: ${percent(share)}` });
  };
  return el('span', { class: count > MAX_STRIP_CELLS / 2 ? 'strip dense' : 'strip' }, Array.from({ length: count }, cell));
}
