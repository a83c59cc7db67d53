// The part of the URL after `#` says what the dashboard shows, so that a link or a reload shows the same.

/**
 * @typedef {object} Place
 * @property {string} view
 * @property {string[]} runs
 * @property {string | null} round A purpose and a step, such as `train 7`. Without it, a view follows the newest step.
 * @property {string | null} search The search for metrics.
 * @property {string | null} adapter The adapter that the user has chosen in the chat.
 */

const MAX_OVERLAID_RUNS = 4;

function place() {
  const all = new URLSearchParams(location.hash.slice(1));
  const runs = [...new Set(all.getAll('run'))].slice(0, MAX_OVERLAID_RUNS);
  return { view: all.get('view') ?? 'curves', runs, round: all.get('round'), search: all.get('search') ?? '', adapter: all.get('adapter') };
}

/** @param {Partial<Place>} change */
function address(change) {
  const current = place();
  // A step or an adapter of one run says nothing about another.
  const forgotten = change.runs && current.runs.length && change.runs[0] !== current.runs[0] ? { round: null, adapter: null } : {};
  const { view, runs, ...others } = { ...current, ...forgotten, ...change };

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
