// What the page knows: answers of the server, or those that a saved page brings along.

const saved = JSON.parse(document.getElementById('saved')?.textContent ?? 'null');
/** Runs by name, each as the server tells it with all steps so far. */
const known = new Map();
let token = saved ? null : sessionStorage.getItem('token');

/** The answer to a path of these parts. */
async function ask(...parts) {
  if (saved) {
    const answer = saved[parts.join('/')];
    if (!answer) throw new Error('This saved report does not include these completions.');
    return answer;
  }
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const answer = await fetch(`data/${parts.map(encodeURIComponent).join('/')}`, { headers });
  if (answer.ok) return answer.json();
  document.getElementById('token').hidden = answer.status !== 401;
  throw new Error(await answer.text());
}

/** Takes in what is new of a run; true: a step or an evaluation is. */
async function refresh(name) {
  const old = known.get(name);
  if (old && saved) return false;
  const answer = await ask('run', name, old?.done ?? 0);
  if (old && known.get(name) !== old) return false; // A concurrent call has added these steps.
  if (old && (answer.run_id !== old.run_id || answer.done < old.done)) {
    known.delete(name); // begun anew, or rolled back
    return refresh(name);
  }
  // Lists that haven't changed stay the same objects, because their fields are cached.
  const steps = old && !answer.steps.length ? old.steps : (old?.steps ?? []).concat(answer.steps);
  const ending = ({ evals }) => JSON.stringify([evals.length, evals.at(-1)]);
  const evals = old && ending(old) === ending(answer) ? old.evals : answer.evals;
  known.set(name, { ...answer, steps, evals, about: answer.about ?? old.about });
  return !old || answer.steps.length > 0 || evals !== old.evals || JSON.stringify(answer.changes) !== JSON.stringify(old.changes);
}

/** Rounds of a run whose completions can be had: `[purpose, step]`, in order. */
function rounds(run) {
  if (saved) {
    const kept = Object.keys(saved).map((path) => path.split('/')).filter(([what]) => what === 'batch');
    return kept.map((parts) => [parts.slice(2, -1).join('/'), +parts.at(-1)]).sort((a, b) => a[1] - b[1]);
  }
  const steps = Array.from({ length: run.done + (run.state === 'running') }, (_, at) => ['train', at + 1]);
  const train = steps.filter(([, step]) => run.steps[step - 1]?.rewards.length !== 0); // the others only learnt from right answers
  const suites = run.evals.flatMap((record) => record.suites.map(({ name }) => [suitePurpose(name), record.step]));
  return suites.concat(run.evals.map((record) => ['eval', record.step]), train);
}

/** In paths and addresses, this selects one suite of an evaluation, as `eval` selects the held-out examples. */
const suitePurpose = (name) => `suite:${name}`;

/** An element; properties that are no functions or booleans are attributes. */
function el(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (typeof value === 'function' || typeof value === 'boolean' || name === 'value') element[name] = value;
    else if (value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child != null && child !== false));
  return element;
}

/** A number with three digits that count; a dash for none. */
function figure(value) {
  if (value == null || !Number.isFinite(value)) return '–';
  const size = Math.abs(value);
  if (size !== 0 && size < 0.001) return value.toExponential(1);
  if (size >= 100) return Math.round(value).toLocaleString('en');
  return String(+value.toPrecision(3));
}

const percent = (share) => (share == null ? '–' : `${+(100 * share).toFixed(1)} %`);

function duration(seconds) {
  if (seconds < 100) return `${Math.round(seconds)} s`;
  if (seconds < 6000) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${+(seconds / 3600).toFixed(1)} h` : `${Math.round(seconds / 86400)} days`;
}
