// What is above every view: the banner, the list of runs, each chosen run's state, and its notes.

/** The index is the number of a `Phase` in `status.proto`. */
const PHASES = ['running', 'starting', 'sampling', 'learning', 'syncing', 'evaluating', 'paused', 'stopping', 'ending', 'ending', 'ending'];

/** @param {{ done: number, planned?: number | null }} run */
const progress = (run) => (run.planned ? `${run.done} of ${run.planned}` : run.done);

/** @param {Run[]} runs */
function showHeader(runs) {
  const titles = runs.map((run) => (saved || stateOf(run) === 'running' ? run.name : `${run.name} (${stateOf(run)})`));
  document.title = [titles.join(', '), 'Tina'].filter(Boolean).join(' – ');
  updateChildren(byId('trouble'), notices(runs));
  showSignIn();
  showRunList(runs);

  const isLoading = !runs.length && !byId('trouble').hasChildNodes();
  updateChildren(byId('state'), isLoading ? 'Loading the run …' : runs.map(stateLine));
  showNotes(runs);
  if (place().view === 'compare') byId('remarks').hidden = true;
  byId('state').hidden = place().view === 'compare';
}

/** Whether the notes are unfolded. They are at first only above the curves, and other views keep the user's choice. */
const areNotesOpen = { curves: !isNarrow(), others: false };
const notesPlace = () => (place().view === 'curves' ? 'curves' : 'others');

/** @param {Run[]} runs */
function showNotes(runs) {
  const prefix = (/** @type {Run} */ run) => (runs.length > 1 ? `${run.name}: ` : '');
  const notes = runs.flatMap((run) => [...run.notes, run.about.turn].filter(Boolean).map((note) => el('li', {}, prefix(run) + note)));
  const changes = [...forkLines(runs), ...changeLines(runs), ...workerLines(runs), ...supersededLines(runs)];
  const counts = [notes.length && counted(notes.length, 'note'), changes.length && counted(changes.length, 'change')].filter(Boolean);

  byId('remarks').hidden = !counts.length;
  byId('remarks').open = areNotesOpen[notesPlace()];
  const summary = byId('remarks').querySelector('summary');
  summary.onclick = () => (areNotesOpen[notesPlace()] = !byId('remarks').open);
  updateChildren(summary, counts.join(', '));
  updateChildren(byId('forks'), changes);
  updateChildren(byId('notes'), notes);
}

/** @param {Run[]} runs */
function showRunList(runs) {
  const list = byId('runs');
  const isChoiceNeeded = missingRuns().length > 0;
  list.hidden = listedRuns.length < 2 && !isChoiceNeeded;
  if (isChoiceNeeded) list.open = true;

  const result = listedRuns.some((run) => run.reward != null) ? 'Held-out' : 'Accuracy';
  const rows = listedRuns.map((entry) => runListRow(entry, runs));
  updateChildren(list.querySelector('summary'), `${counted(listedRuns.length, 'run')}: choose up to ${MAX_OVERLAID_RUNS}`);
  updateChildren(list.querySelector('div'), table(['Run', 'Progress', 'State', result, 'Updated', 'Settings'], rows));
}

/** @param {ListedRun} entry */
function listedResult({ accuracy, reward, evaluated_step: step }) {
  if (step == null) return '–';
  return [reward == null ? percent(accuracy) : `reward ${figure(reward)}`, el('span', { class: 'soft' }, ` after step ${step}`)];
}

/**
 * @param {ListedRun} entry
 * @param {Run[]} runs
 */
function runListRow(entry, runs) {
  const chosen = missingRuns().length ? [] : place().runs;
  const others = chosen.filter((name) => name !== entry.name);
  const isChosen = chosen.includes(entry.name);
  const toggle = () => go({ runs: isChosen ? others : [...others, entry.name].slice(-MAX_OVERLAID_RUNS) });
  const box = el('input', { type: 'checkbox', checked: isChosen, disabled: isChosen && !others.length, onchange: toggle });

  const at = runs.findIndex((run) => run.name === entry.name);
  const name = el('span', { class: 'dot', style: at >= 0 ? `--run: var(--run-${at})` : null }, entry.name);
  // A chosen run is read more often than the list.
  const newest = runs[at] ?? entry;
  return [
    el('label', {}, box, ' ', name),
    entry.error ? el('span', { class: 'wrong' }, entry.error) : `${progress(newest)} steps`,
    stateOf(newest),
    listedResult(entry),
    `${duration(entry.age)} ago`,
    el('span', { class: 'soft' }, settingsText(entry.settings)),
  ];
}

/**
 * Formats the phase as `tina status` does.
 * @param {any} now
 */
function phaseProgress(now) {
  if (!now.phase_total) return PHASES[now.phase];
  const counts = `${PHASES[now.phase]} ${now.phase_done}/${now.phase_total}`;
  if (!now.phase_tokens) return counts;
  const left = now.phase_remaining_seconds > 0 ? `, about ${duration(now.phase_remaining_seconds)} left` : '';
  return `${counts} (${now.phase_tokens} tokens${left})`;
}

/** @param {any} suite */
function suiteResult({ name, graded, reward, pass_at_k: [first] }) {
  if (graded && reward) return `${name} reward ${figure(reward.mean)}`;
  return `${name} ${first ? percent(first.value) : 'unscored'}`;
}

/** @param {number} value */
const threeDecimals = (value) => (Math.abs(value) < 0.01 ? figure(value) : value.toFixed(3));

/** @param {any} record */
function heldOutResult({ step, reward, accuracy, accuracy_low: low, accuracy_high: high }) {
  if (accuracy === null) return `the evaluation after step ${step} is unscored`;
  if (reward) return `held-out reward ${threeDecimals(reward.mean)} (${threeDecimals(reward.low)} to ${threeDecimals(reward.high)}) after step ${step}`;
  return `accuracy ${percent(accuracy)} (${percent(low)} to ${percent(high)}) after step ${step}`;
}

/**
 * Describes the newest evaluation in one piece, so that its step applies to all of its numbers.
 * @param {Run} run
 */
function evaluationText(run) {
  const last = run.evals.at(-1);
  if (!last) return null;
  const details = [run.sources && `per dataset: ${run.sources}`, ...last.suites.map(suiteResult), run.metrics, run.labels && `correct per label: ${run.labels}`];
  return [heldOutResult(last), ...details].filter(Boolean).join('; ');
}

/**
 * @param {Run} run
 * @param {number} at The number of its colour.
 */
function stateLine(run, at) {
  const now = liveStatus(run);
  const stage = stageOf(run, run.done);
  const teacherKl = run.is_pure_distillation && run.steps.length ? TEACHER_KL_METRIC.read(run.steps.at(-1)) : null;
  const parts = [
    `step ${progress(run)}${stage ? ` (${stage.name})` : ''}`,
    teacherKl !== null && `teacher KL ${threeDecimals(teacherKl)} in step ${run.done}`,
    evaluationText(run),
    run.best && `best after step ${run.best}`,
    duration(run.seconds),
    run.cost_usd > 0 && `$${run.cost_usd.toFixed(run.cost_usd < 1 ? 4 : 2)}`,
    now?.remaining_seconds > 0 && `${duration(now.remaining_seconds)} left`,
    now?.message,
  ];
  const name = el('b', { class: 'dot', style: `--run: var(--run-${at})` }, run.name);
  const badge = el('span', { class: 'badge', 'data-state': stateOf(run) }, now ? phaseProgress(now) : stateOf(run));
  return el('div', {}, name, badge, parts.filter(Boolean).map((part) => el('span', {}, part)));
}
