// Shows the view that the address names, and keeps it up to date.
//
// A view is created once, and then updated in place. While another one is shown, it stays in memory with all that the user has typed
// or opened in it.

/**
 * @typedef {{ element: HTMLElement, update: (runs: Run[]) => void | Promise<void> }} View
 * @typedef {object} ViewKind
 * @property {string} title
 * @property {new () => View} Class
 * @property {(run: Run) => string} [owner] Such a view shows only one of the chosen runs, and each value of this has its own instance.
 * @property {() => boolean} [isOffered]
 */

/** `Runs::wait_for_viewers` in `src/api.rs` depends on this. */
const POLL_INTERVAL_MS = 2000;
/** The list opens every run of the folder, so it is read less often. */
const POLLS_PER_LIST = 5;
/** After this time without a response, the banner says so. The request goes on. */
const PATIENCE_MS = 8000;

/** @param {Run} run */
const runIdentity = (run) => `${run.name} ${run.run_id}`;

/** @type {Record<string, ViewKind>} */
const VIEWS = {
  curves: { title: 'Curves', Class: CurvesView },
  compare: { title: 'Compare', Class: CompareView, isOffered: () => listedRuns.length > 1 || listedRuns.some((run) => run.is_in_sweep) },
  timeline: { title: 'Timeline', Class: TimelineView, owner: runIdentity },
  completions: { title: 'Completions', Class: CompletionsView, owner: runIdentity },
  prompts: { title: 'Training prompts', Class: TrainingPromptsView, owner: runIdentity },
  problems: { title: 'Examples', Class: ExamplesView, owner: runIdentity },
  config: { title: 'Config', Class: ConfigView },
  logs: { title: 'Logs', Class: LogsView, owner: runIdentity, isOffered: () => !saved },
  // The conversation outlasts a run that is overwritten.
  ask: { title: 'Chat', Class: ChatView, owner: (run) => run.name, isOffered: () => !saved },
};

/**
 * Returns a function that runs `task`, but never twice at a time. Calls in the meantime lead to one more run afterwards.
 * @param {() => Promise<void>} task
 */
function oneAtATime(task) {
  let isRunning = false;
  let isDue = false;
  return async () => {
    isDue = true;
    if (isRunning) return;
    isRunning = true;
    while (isDue) {
      isDue = false;
      await task().catch(reportError);
    }
    isRunning = false;
  };
}

/** A view with the reason why its last update failed. */
class ViewHolder {
  /** @param {View} view */
  constructor(view) {
    this.view = view;
    /** @type {Run[]} */
    this.runs = [];
    this.error = el('p', { class: 'error', role: 'alert' });
    this.element = el('div', {}, view.element, this.error);
    this.update = oneAtATime(() => this.updateNow());
  }

  async updateNow() {
    // A hidden view must not read or correct the address, which describes another one.
    if (!this.element.isConnected) return;
    try {
      await this.view.update(this.runs);
      updateChildren(this.error);
    } catch (error) {
      if (!(error instanceof RequestError)) throw error;
      updateChildren(this.error, error.message);
    }
  }
}

/** @type {Map<string, ViewHolder>} */
const viewHolders = new Map();

const offeredViews = () => Object.keys(VIEWS).filter((name) => VIEWS[name].isOffered?.() ?? true);

function showNavigation() {
  const link = (/** @type {string} */ view) => el('a', { href: address({ view }), 'aria-current': view === place().view ? 'page' : null }, VIEWS[view].title);
  updateChildren(byId('views'), offeredViews().map(link));
}

/** Shows what the address says, as far as it is known. It needs no server. */
function show() {
  const runs = place().runs.flatMap((name) => known.get(name) ?? []);
  if (runs.length && !offeredViews().includes(place().view)) remember({ view: 'curves' });
  showHeader(runs);
  showNavigation();
  // No other run must stand in for one that is missing, or is still being loaded.
  const run = known.get(shownRunName(place()));
  showImprove(run);

  const { view } = place();
  byId('whose').hidden = !run || runs.length < 2 || !VIEWS[view].owner;
  if (!run) return byId('view').replaceChildren();
  const others = runs.filter((other) => other !== run).map(({ name }) => el('a', { href: address({ shown: name }) }, `show ${name}`));
  updateChildren(byId('whose'), el('span', {}, `Showing ${run.name}`), others);

  const { Class, owner } = VIEWS[view];
  const holder = getOrCreate(viewHolders, `${view} ${owner?.(run)}`, () => new ViewHolder(new Class()));
  if (!holder.element.isConnected) {
    byId('view').replaceChildren(holder.element);
    scrollTo(0, 0);
  }
  holder.runs = owner ? [run] : runs;
  holder.update();
}

let polls = 0;

async function readRuns() {
  const isUnsure = connection.state !== 'connected' || place().runs.some((name) => !known.has(name)) || [...known.values()].some(silentSeconds);
  if (polls++ % POLLS_PER_LIST === 0 || isUnsure || !place().runs.length || place().view === 'compare') {
    /** @type {ListedRun[]} */
    const entries = await ask('runs');
    listedRuns = entries.toSorted((one, other) => one.age - other.age);
  }

  // The choice goes into the address, so that no later run takes its place.
  const newest = listedRuns.find((run) => !run.error) ?? listedRuns[0];
  const opensOnResult = newest?.is_in_sweep && !new URLSearchParams(location.hash.slice(1)).has('view');
  if (newest && !place().runs.length) remember({ runs: [newest.name], ...(opensOnResult && { view: 'compare' }) });
  await Promise.all(place().runs.map(refresh));
}

let nextPoll = 0;

const poll = oneAtATime(async () => {
  clearTimeout(nextPoll);
  const impatience = setTimeout(() => {
    if (connection.state === 'connected') connection.state = 'not responding';
    show();
  }, PATIENCE_MS);

  try {
    await readRuns();
    Object.assign(connection, { state: 'connected', error: null, answeredAt: new Date() });
  } catch (error) {
    if (!(error instanceof RequestError)) throw error;
    Object.assign(connection, error.status === null ? { state: 'disconnected' } : { state: 'connected', error });
  } finally {
    clearTimeout(impatience);
    if (!saved) nextPoll = window.setTimeout(poll, POLL_INTERVAL_MS);
  }
  show();
});

listenToSignIn();
addEventListener('hashchange', () => {
  show();
  poll();
});
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => {
  colours.clear();
  shownChartGrid()?.erase();
  show();
});
// The controls of the charts stick below the banner.
new ResizeObserver(() => document.body.style.setProperty('--banner', `${byId('trouble').offsetHeight}px`)).observe(byId('trouble'));

poll();
