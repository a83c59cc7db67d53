// Shows a run's rollout workers, and where one joined or left.

/** @typedef {{ step: number, worker: string, verb: string }} WorkerChange */

/** A run on spot machines has many changes. All of them are marked, but only the newest are spelled out. */
const MAX_LISTED_WORKER_CHANGES = 5;

/** @type {WeakMap<object[], WorkerChange[]>} */
const workerChangesBySteps = new WeakMap();

/**
 * Compares the workers of consecutive steps. A step's activity includes those that left during it.
 * @param {any[]} steps
 */
function recordedWorkerChanges(steps) {
  const timed = steps.filter((record) => record.activity.length);
  /** @type {string[][]} */
  const names = timed.map((record) => record.activity.map((/** @type {WorkerActivity} */ worker) => worker.worker_id));
  return timed.flatMap((record, at) => {
    const absentIn = (/** @type {number} */ other) => names[at].filter((worker) => names[other] && !names[other].includes(worker));
    const change = (/** @type {string} */ verb) => (/** @type {string} */ worker) => ({ step: record.step - 1, worker, verb });
    return [...absentIn(at - 1).map(change('joined')), ...absentIn(at + 1).map(change('left'))];
  });
}

/**
 * Returns the changes that the coordinator has announced (`crates/scheduler/src/workers/membership.rs`), without the run's first workers.
 * @param {Run} run
 * @returns {WorkerChange[]}
 */
function announcedWorkerChanges(run) {
  return (run.now?.events ?? []).flatMap((/** @type {{ step: number, text: string }} */ { step, text }) => {
    const [, worker, verb] = /^worker (.+?) (joined|left|was drained|was lost)(?: \(|[:;])/.exec(text) ?? [];
    return worker && !(verb === 'joined' && step === 0) ? [{ step, worker, verb }] : [];
  });
}

/**
 * Returns the changes of a run's workers, oldest first. Only the steps are stored, but they show a change late, and a quick restart
 * not at all.
 * @param {Run} run
 */
function workerChanges(run) {
  const announced = announcedWorkerChanges(run);
  /** @param {WorkerChange} change */
  const isAnnounced = ({ step, worker, verb }) => {
    const own = announced.filter((other) => other.worker === worker && (other.verb === 'joined') === (verb === 'joined'));
    // A worker that has joined may take several steps to load the model.
    return own.some((other) => (verb === 'joined' ? other.step <= step : other.step === step));
  };
  const recorded = getOrCreate(workerChangesBySteps, run.steps, () => recordedWorkerChanges(run.steps));
  return [...recorded.filter((change) => !isAnnounced(change)), ...announced].sort((one, other) => one.step - other.step);
}

/** @param {Run} run */
const workerMarkers = (run) => workerChanges(run).map(({ step, verb }) => ({ step, label: verb === 'joined' ? '+worker' : '−worker' }));

/** @param {Run[]} runs */
function workerLines(runs) {
  return runs.flatMap((run, at) => {
    const texts = workerChanges(run).map(({ step, worker, verb }) => `${worker} ${verb} after step ${step}`);
    if (!texts.length) return [];
    const earlier = texts.length > MAX_LISTED_WORKER_CHANGES ? '…; ' : '';
    const subject = el('b', {}, runs.length > 1 ? `${run.name}: workers changed` : 'Workers changed');
    return [el('li', { style: `--run: var(--run-${at})` }, subject, ` (${earlier}${texts.slice(-MAX_LISTED_WORKER_CHANGES).join('; ')})`)];
  });
}

/** @param {any} worker */
function liveWorkerRow({ worker_id: name, slots_used: used, slots, tokens_per_busy_second: speed, idle_seconds: idle, device, state }) {
  const bar = el('span', { class: 'bar' }, el('i', { style: `width: ${(100 * used) / (slots || 1)}%` }));
  return [name, [bar, ` ${used} of ${slots}`], figure(speed), duration(idle), device ? `${device.device} (${device.name})` : '', state];
}

/**
 * Lists the workers as they are now, or else what they did in the last step.
 * @param {Run[]} runs
 */
function workerTables(runs) {
  return runs.map((run, at) => {
    const owner = runs.length > 1 && el('span', { class: 'dot', style: `--run: var(--run-${at})` }, `${run.name}: `);
    const live = liveStatus(run)?.workers;
    if (live?.length) return table([[owner, 'Worker'], 'Slots in use', 'Tokens per busy second', 'Idle', 'Device', 'State'], live.map(liveWorkerRow));

    const step = run.steps.at(-1);
    const row = (/** @type {any} */ worker) => [worker.worker_id, figure(worker.slot_seconds / samplingSeconds(step)), figure(worker.tokens), worker.completions];
    return table([[owner, `Worker in step ${run.done}`], 'Slots in use', 'Tokens', 'Completions'], step?.workers.map(row) ?? []);
  });
}
