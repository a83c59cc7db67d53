// The part of the URL after `#` says what the dashboard shows, so that a link or a reload shows the same.

/**
 * @typedef {object} Place
 * @property {string} view
 * @property {string[]} runs
 * @property {string | null} shown The run of the views that show only one, unless that is the first.
 * @property {string | null} round A purpose and a step, such as `train 7`. Without it, a view follows the newest step.
 * @property {string | null} search The search for metrics.
 * @property {string | null} adapter The adapter that the user has chosen in the chat.
 */

const MAX_OVERLAID_RUNS = 4;

function place() {
  const all = new URLSearchParams(location.hash.slice(1));
  const runs = [...new Set(all.getAll('run'))].slice(0, MAX_OVERLAID_RUNS);
  const shown = runs.slice(1).find((run) => run === all.get('shown')) ?? null;
  return { view: all.get('view') ?? 'curves', runs, shown, round: all.get('round'), search: all.get('search') ?? '', adapter: all.get('adapter') };
}

/**
 * Returns the name of the run for the views that show only one.
 * @param {Place} where
 */
const shownRunName = ({ runs, shown }) => runs.find((run) => run === shown) ?? runs[0];

/** @param {Partial<Place>} change */
function address(change) {
  const current = place();
  const name = shownRunName({ ...current, ...change });
  // A step or an adapter of one run says nothing about another.
  const forgotten = current.runs.length && name !== shownRunName(current) ? { round: null, adapter: null } : {};
  const { view, runs, ...others } = { ...current, ...forgotten, ...change };
  others.shown = name === runs[0] ? null : name;

  const all = new URLSearchParams({ view });
  runs.forEach((run) => all.append('run', run));
  for (const [name, value] of Object.entries(others)) if (value) all.set(name, value);
  return `#${all}`;
}

/** @param {Partial<Place>} change */
function go(change) {
  location.hash = address(change);
}

/**
 * Records what is already shown, without a new entry in the browser's history.
 * @param {Partial<Place>} change
 */
function remember(change) {
  history.replaceState(null, '', address(change));
  showNavigation();
}
