// Shows a run's rollout workers, and where one joined or left.

/** @typedef {{ step: number, worker: string, verb: string }} WorkerChange */

/** A run on spot machines has many changes. All of them are marked, but only the newest are spelled out. */
const MAX_LISTED_WORKER_CHANGES = 5;

/** @param {Run[]} runs */
function workerLines(runs) {
  return runs.flatMap((run, at) => {
    const texts = run.worker_changes.map((/** @type {WorkerChange} */ { step, worker, verb }) => `${worker} ${verb} after step ${step}`);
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
