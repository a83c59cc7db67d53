// What the dashboard knows: the server's responses, or those that a saved report has embedded.

/**
 * A run as `Runs::run` in `src/api.rs` writes it, with all its steps so far.
 * @typedef {Record<string, any> & { name: string, run_id: string, state: string, done: number, steps: any[], evals: any[], about: any }} Run
 */

/** A large run may take long to read, so this only ends requests that the network has lost. */
const REQUEST_TIMEOUT_MS = 120_000;
/** With these statuses, a proxy says that the server behind it doesn't answer. */
const GATEWAY_ERRORS = [502, 503, 504];

/** @type {Record<string, any> | null} */
const saved = JSON.parse(byId('saved')?.textContent ?? 'null');
/** @type {Map<string, Run>} */
const known = new Map();
/** @type {ListedRun[]} */
let listedRuns = [];

class RequestError extends Error {
  /**
   * @param {string} message
   * @param {number | null} status The HTTP status, or null if no response arrived.
   */
  constructor(message, status) {
    super(message);
    this.status = status;
  }
}

/** @returns {never} */
function throwUnreachable() {
  throw new RequestError("The server can't be reached.", null);
}

/**
 * Returns the response for the path that has these parts.
 * @param {(string | number)[]} parts
 */
async function ask(...parts) {
  if (saved) {
    const response = saved[parts.join('/')];
    if (!response) throw new RequestError("This report doesn't include these completions. `tina show` has all of them.", 404);
    return response;
  }

  const options = { headers: authorization(), signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) };
  const response = await fetch(`data/${parts.map(encodeURIComponent).join('/')}`, options).catch(throwUnreachable);
  if (GATEWAY_ERRORS.includes(response.status)) throwUnreachable();
  const text = await response.text().catch(throwUnreachable);
  if (!response.ok) throw new RequestError(text, response.status);
  return JSON.parse(text);
}

/**
 * Brings a run in `known` up to date, or removes it if the folder has no such run.
 * @param {string} name
 * @returns {Promise<void>}
 */
async function refresh(name) {
  const old = known.get(name);
  if (old && saved) return;
  let fresh;
  try {
    fresh = await ask('run', name, old?.done ?? 0);
  } catch (error) {
    if (!(error instanceof RequestError) || error.status !== 404) throw error;
    known.delete(name);
    return;
  }
  if (known.get(name) !== old) return; // A concurrent call has added these steps.

  const isContinued = old && fresh.run_id === old.run_id && fresh.done >= old.done && !beginsAccuracy(old, fresh);
  if (old && !isContinued) fresh = await ask('run', name, 0);
  known.set(name, isContinued ? continuedRun(old, fresh) : fresh);
}

/**
 * Lists that haven't changed stay the same objects, because what is computed from them is cached.
 * @param {Run} old
 * @param {Run} fresh
 * @returns {Run}
 */
function continuedRun(old, fresh) {
  const steps = fresh.steps.length ? old.steps.concat(fresh.steps) : old.steps;
  const ending = (/** @type {Run} */ { evals }) => JSON.stringify([evals.length, evals.at(-1)]);
  const evals = ending(old) === ending(fresh) ? old.evals : fresh.evals;
  return { ...fresh, steps, evals, about: { ...old.about, ...fresh.about } };
}

/**
 * The first accuracy also gives the earlier steps one (`src/early_accuracy.rs`), so they have to be read again.
 * @param {Run} old
 * @param {Run} fresh
 */
const beginsAccuracy = (old, fresh) => old.done > 0 && old.steps.at(-1)?.accuracy == null && fresh.steps.some((step) => step.accuracy != null);

/**
 * Returns the stage that has trained a step, if the run has recorded it.
 * @param {Run} run
 * @param {number} step
 * @returns {{ name: string, is_offline: boolean } | undefined}
 */
const stageOf = (run, step) => run.stages.find((/** @type {any} */ stage) => stage.first_step <= step && step <= stage.last_step);

/**
 * Returns the steps whose completions can be shown, for each purpose that has any: `train`, `eval` and the suites.
 * @param {Run} run
 */
function stepsByPurpose(run) {
  // A step of SFT has no rewards, and its targets take the place of completions.
  const sampled = run.steps.filter((record) => record.rewards.length || stageOf(run, record.step)?.is_offline).map((record) => record.step);
  const hasOpenStep = run.state === 'running' && run.done !== run.planned;
  /** @type {Map<string, number[]>} */
  const all = new Map([['train', hasOpenStep ? [...sampled, run.done + 1] : sampled]]);
  for (const { step, suites } of run.evals) {
    const purposes = ['eval', ...suites.map((/** @type {any} */ suite) => suitePurpose(suite.name))];
    for (const purpose of purposes) getOrCreate(all, purpose, () => /** @type {number[]} */ ([])).push(step);
  }

  for (const [purpose, steps] of all) {
    const available = steps.filter((step) => !saved || saved[`batch/${run.name}/${purpose}/${step}`]);
    if (available.length) all.set(purpose, available);
    else all.delete(purpose);
  }
  return all;
}

/**
 * Returns the groups of a step or an evaluation.
 * @param {Run} run
 * @param {string} purpose
 * @param {number} step
 * @returns {Promise<any[]>}
 */
async function askGroups(run, purpose, step) {
  const groups = await ask('batch', run.name, purpose, step);
  return groups.map((/** @type {object} */ group) => ({ ...group, purpose, step }));
}

/**
 * Returns one group of a training step. A report has it either alone or with its whole step.
 * @param {Run} run
 * @param {number} step
 * @param {number} number
 */
async function askGroup(run, step, number) {
  const groups = saved?.[`batch/${run.name}/train/${step}`] ?? (await ask('group', run.name, step, number));
  const group = groups.find((/** @type {any} */ one) => one.number === number);
  return group && { ...group, purpose: 'train', step };
}

/**
 * In paths and addresses, this selects one suite of an evaluation, as `eval` selects the held-out examples.
 * @param {string} name
 */
const suitePurpose = (name) => `suite:${name}`;
