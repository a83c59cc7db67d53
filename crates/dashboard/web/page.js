// The page: which runs, which view, and that it stays up to date.

const VIEWS = { curves: 'Curves', compare: 'Compare', timeline: 'Timeline', completions: 'Completions', prompts: 'Training prompts', problems: 'Examples', config: 'Config', logs: 'Logs', ask: 'Chat' };
const MOST = 4; // runs over each other
const EVERY = 2000; // ms between looks at a run
const byId = (id) => document.getElementById(id);

/** What the address says after `#`: the view, the runs, the round whose completions are shown, and the search for metrics. */
const place = () => {
  const all = new URLSearchParams(location.hash.slice(1));
  return { view: all.get('view') ?? 'curves', runs: all.getAll('run'), round: all.get('round'), search: all.get('search') ?? '' };
};

function address(change) {
  const { view, runs, round, search } = { ...place(), ...change };
  const all = new URLSearchParams({ view });
  runs.forEach((run) => all.append('run', run));
  if (round) all.set('round', round);
  if (search) all.set('search', search);
  return `#${all}`;
}

function go(change) {
  location.hash = address(change);
}

/** Puts the search into the address, without a new entry in the browser's history. */
function rememberSearch(search) {
  history.replaceState(null, '', address({ search }));
  shown = location.hash;
  for (const link of document.querySelectorAll('nav a')) link.href = address({ search, view: link.dataset.view });
}

/** Replaces an element's children only if they differ, which keeps the user's focus, selection and scrolling. */
function updateChildren(parent, ...children) {
  const fresh = el('div', {}, children);
  if (fresh.innerHTML !== parent.innerHTML) parent.replaceChildren(...fresh.childNodes);
}

function trouble(error) {
  byId('trouble').hidden = !error;
  byId('trouble').textContent = error?.message ?? '';
}

/** The list of runs; the newest is chosen where none is. */
async function pick() {
  const all = await ask('runs');
  all.sort((a, b) => a.age - b.age);
  listedNames = all.map((run) => run.name);
  const chosen = place().runs.filter((name) => all.some((run) => run.name === name));
  if (!chosen.length) chosen.push((all.find((run) => !run.error) ?? all[0]).name);
  const choose = (name, on) => {
    const rest = chosen.filter((one) => one !== name);
    go({ runs: on ? [...rest, name].slice(-MOST) : rest, round: null });
  };
  const row = (run) => {
    const at = chosen.indexOf(run.name);
    const box = el('input', { type: 'checkbox', checked: at >= 0, onchange: () => choose(run.name, box.checked) });
    const name = el('span', { class: 'dot', style: at >= 0 ? `--run: var(--run-${at})` : null }, run.name);
    const steps = run.error ?? `${progress(run)} steps`;
    const cells = [steps, run.state ?? '', run.reward == null ? percent(run.accuracy) : `reward ${figure(run.reward)}`, `${duration(run.age)} ago`, el('span', { class: 'soft' }, settingsText(run.settings ?? {}))];
    return el('tr', {}, el('td', {}, el('label', {}, box, ' ', name)), cells.map((cell) => el('td', {}, cell)));
  };
  const head = ['Run', 'Progress', 'State', all.some((run) => run.reward != null) ? 'Held-out' : 'Accuracy', 'Updated', 'Settings'].map((name) => el('th', {}, name));
  byId('runs').hidden = all.length < 2;
  byId('runs').querySelector('summary').textContent = `${all.length} runs: choose up to ${MOST}`;
  byId('runs').querySelector('table').replaceChildren(el('tr', {}, head), ...all.map(row));
  return chosen;
}

const progress = (run) => (run.planned ? `${run.done} of ${run.planned}` : run.done);

const PHASES = ['', 'starting', 'sampling', 'learning', 'syncing', 'evaluating', 'paused', 'stopping', 'done', 'failed', 'stopped'];

/** Formats the phase as `tina status` does. */
function phaseProgress(now) {
  if (!now.phase_total) return PHASES[now.phase];
  const counts = `${PHASES[now.phase]} ${now.phase_done}/${now.phase_total}`;
  if (!now.phase_tokens) return counts;
  const left = now.phase_remaining_seconds > 0 ? `, about ${duration(now.phase_remaining_seconds)} left` : '';
  return `${counts} (${now.phase_tokens} tokens${left})`;
}

function suiteResult({ name, graded, reward, pass_at_k: [first] }) {
  if (graded && reward) return `${name} reward ${figure(reward.mean)}`;
  return `${name} ${first ? percent(first.value) : 'unscored'}`;
}

/** A run in a line, and what goes on now. */
function line(run, at) {
  const now = run.state === 'running' && run.now;
  const last = run.evals.at(-1);
  const reward = last?.reward;
  const teacherKl = run.is_pure_distillation && run.steps.length ? TEACHER_KL_METRIC.read(run.steps.at(-1)) : null;
  const isUnscored = last?.accuracy === null;
  const digits = (value) => (Math.abs(value) < 0.01 ? figure(value) : value.toFixed(3));
  const interval = ({ mean, low, high }) => `${digits(mean)} (${digits(low)} to ${digits(high)})`;
  const phase = now ? phaseProgress(now) : run.state;
  const parts = [
    `step ${progress(run)}`,
    phase,
    teacherKl !== null && `teacher KL ${digits(teacherKl)}`,
    reward && `held-out reward ${interval(reward)}`,
    isUnscored && 'the latest evaluation is unscored',
    last && !reward && !isUnscored && `accuracy ${percent(last.accuracy)} (${percent(last.accuracy_low)} to ${percent(last.accuracy_high)})`,
    run.sources && `per dataset: ${run.sources}`,
    ...(last?.suites ?? []).map(suiteResult),
    run.metrics,
    run.labels && `correct per label: ${run.labels}`,
    run.best && `best after step ${run.best}`,
    duration(run.seconds),
    run.cost_usd > 0 && `$${run.cost_usd.toFixed(run.cost_usd < 1 ? 4 : 2)}`,
    now?.remaining_seconds > 0 && `${duration(now.remaining_seconds)} left`,
    now?.message,
  ];
  const name = el('b', { class: 'dot', style: `--run: var(--run-${at})` }, run.name);
  return el('div', {}, name, parts.filter(Boolean).map((part) => el('span', {}, part)));
}

/** The workers: as they are now, or what they did of the last step. */
function workers(run) {
  const now = run.state === 'running' && run.now?.workers;
  const bar = (used, all) => [el('span', { class: 'bar' }, el('i', { style: `width: ${(100 * used) / (all || 1)}%` })), ` ${used} of ${all}`];
  const device = (info) => (info ? `${info.device} (${info.name})` : '');
  const step = run.steps.at(-1);
  if (now?.length) {
    return table(
      ['Worker', 'Slots in use', 'Tokens per busy second', 'Idle', 'Device', 'State'],
      now.map((one) => [one.worker_id, bar(one.slots_used, one.slots), figure(one.tokens_per_busy_second), duration(one.idle_seconds), device(one.device), one.state]),
    );
  }
  return table(
    ['Worker', 'Slots in use', 'Tokens', 'Completions'],
    (step?.workers ?? []).map((one) => [one.worker_id, figure(one.slot_seconds / samplingSeconds(step)), figure(one.tokens), one.completions]),
  );
}

function table(head, rows) {
  if (!rows.length) return '';
  const cells = (tag, row) => el('tr', {}, row.map((cell) => el(tag, {}, cell)));
  return el('div', { class: 'scroll' }, el('table', {}, cells('th', head), rows.map((row) => cells('td', row))));
}

/** Curves with their controls, drawn once and then brought up to date. */
function showCurves(root, runs) {
  if (!shownChartGrid()) {
    const help = 'drag to zoom, double-click to reset, click a step to see its completions';
    const open = (purpose, step) => go({ view: 'completions', round: `${purpose} ${step}` });
    root.replaceChildren(el('div', { id: 'workers' }), new ChartGrid({ isOverSeeds: false, open, help }).element);
  }
  byId('workers').replaceChildren(...runs.map(workers));
  shownChartGrid().show(runs.map((run) => ({ name: run.name, runs: [run] })));
}

/** The completions of the round that is asked for, or of the newest step. */
async function showCompletions(root, run) {
  const all = rounds(run);
  const newest = all.findLast(([purpose, step]) => purpose === 'train' && step <= run.done) ?? all.at(-1);
  if (!newest) return root.replaceChildren(el('p', { class: 'soft' }, 'This run has no completions to show.'));
  const [purpose, step] = place().round?.split(/ (?=\S*$)/) ?? newest;
  const same = all.filter(([one]) => one === purpose).map(([, one]) => one);
  const open = (purpose, step) => go({ round: `${purpose} ${step}` });
  const beside = (by, name) => {
    const at = same.findIndex((one) => one >= +step) + by;
    return el('button', { disabled: !(at in same), onclick: () => open(purpose, same[at]), 'aria-label': name }, by < 0 ? '◀' : '▶');
  };
  const number = el('input', {
    type: 'number', min: same[0], max: same.at(-1), value: step, 'aria-label': 'step', onchange: () => open(purpose, number.value),
  });
  const kinds = { train: ['Batch of step'], eval: ['Evaluation after step'] };
  for (const { name } of run.evals.flatMap((record) => record.suites)) kinds[suitePurpose(name)] = [`${name} after step`];
  const first = (purpose) => all.findLast(([one]) => one === purpose);
  const there = Object.fromEntries(Object.entries(kinds).filter(([kind]) => first(kind)));
  const list = el('div');
  const newer = el('button', { disabled: !place().round, onclick: () => go({ round: null }) }, 'newest');
  const steps = el('span', {}, beside(-1, 'earlier'), ' ', number, ' ', beside(1, 'later'), ' ', newer);
  await completions(list, run, purpose, step);
  root.replaceChildren(
    el('div', { class: 'controls' }, choice('', there, purpose, (kind) => open(...first(kind))), steps),
    list,
  );
}

const chosenRuns = () => chosen.map((name) => known.get(name)).filter(Boolean);
/** @type {string[]} */
let chosen = [];
let listedNames = [];
let shown; // the address that the view was made for

/** Shows what the address says; `fresh`: something new is known. */
async function show(fresh) {
  const runs = chosenRuns();
  const { view } = place();
  const [root, moved] = [byId('view'), shown !== location.hash];
  if (!runs.length) return;
  document.title = `${runs.map((run) => run.name).join(', ')} – Tina`;
  byId('state').replaceChildren(...runs.map(line));
  const told = (run) => run.notes.concat(run.about.turn ?? []).map((note) => (runs.length > 1 ? `${run.name}: ${note}` : note));
  byId('notes').replaceChildren(...runs.flatMap(told).map((note) => el('li', {}, note)));
  updateChildren(byId('forks'), ...forkLines(runs, listedNames), ...changeLines(runs), ...supersededLines(runs));
  showImprove(runs[0]);
  const offered = (name) => (name === 'compare' ? !byId('runs').hidden : !saved || !['logs', 'ask'].includes(name));
  const links = Object.entries(VIEWS).filter(([name]) => offered(name));
  const link = ([name, title]) => el('a', { href: address({ view: name }), 'data-view': name, 'aria-current': name === view ? 'page' : null }, title);
  if (moved) document.querySelector('nav').replaceChildren(...links.map(link));
  if (moved && (view !== 'curves' || !byId('workers'))) {
    shownChartGrid()?.erase();
    root.replaceChildren();
  }
  byId('state').hidden = byId('forks').hidden = byId('notes').hidden = view === 'compare';
  byId('whose').hidden = runs.length < 2 || ['curves', 'compare', 'config'].includes(view);
  byId('whose').textContent = `Showing ${runs[0].name}`;
  const reading = !moved && (!fresh || place().round);
  shown = location.hash;
  if (view === 'curves') showCurves(root, runs);
  else if (view === 'compare') await showComparison(root);
  else if (view === 'logs') await logs(root, runs[0]);
  else if (reading || (view === 'ask' && !moved)) return;
  else if (view === 'ask') await asking(root, runs[0]);
  else if (view === 'completions') await showCompletions(root, runs[0]);
  else if (view === 'timeline') await showTimeline(root, runs[0]);
  else if (view === 'prompts') await showTrainingPrompts(root, runs[0]);
  else if (view === 'problems') await problems(root, runs[0]);
  else config(root, runs);
}

let looking;

/** Looks for what is new, shows it, and comes back. */
async function update(whole) {
  clearTimeout(looking);
  try {
    if (whole) chosen = await pick();
    const news = await Promise.all(chosen.map(refresh));
    await show(news.includes(true));
    trouble(null);
  } catch (error) {
    const gone = error instanceof TypeError && !saved;
    trouble(gone ? new Error('The dashboard server has stopped. Start `tina show RUNS` to see the run again.') : error);
  }
  if (!saved) looking = setTimeout(() => update(document.hidden ? false : ++looks % 15 === 0), EVERY);
}
let looks = 0;

byId('token').onsubmit = (event) => {
  event.preventDefault();
  token = event.target.querySelector('input').value.trim();
  sessionStorage.setItem('token', token);
  event.target.hidden = true;
  update(true);
};
addEventListener('hashchange', () => update(true));
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => {
  colours.clear();
  shownChartGrid()?.erase();
  update(true);
});
update(true);
