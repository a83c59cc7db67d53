// User feedback on the model's responses, and the button that fine-tunes the model on that feedback.

/** @typedef {{ name: string, api?: string, adapter?: string, corrections?: number, improving?: ?string, improvement?: ?string }} ServedRun */
/** @typedef {{ id: string, line: number, question: string, answer: string, reward: number, error?: string }} Listed */
/** @typedef {{ text: string, meets: boolean }} CheckedAnswer */
/** @typedef {{ question: string, answer: string, reward: number, before: CheckedAnswer, after: CheckedAnswer }} Compared */

/**
 * Calls the API of a run's model, with POST if there is a body. If the server rejects the request, throws its
 * error message.
 * @param {ServedRun} run
 * @param {string} route
 * @param {object} [body]
 */
async function callApi(run, route, body) {
  const headers = { 'content-type': 'application/json', ...authorization() };
  const url = `${run.api?.replace('{run}', encodeURIComponent(run.name))}/${route}`;
  const reply = await fetch(url, body ? { method: 'POST', headers, body: JSON.stringify(body) } : { headers }).catch(throwUnreachable);
  if (reply.ok) return reply;
  const isJson = reply.headers.get('content-type')?.includes('json');
  throw new RequestError(isJson ? (await reply.json()).error.message : await reply.text(), reply.status);
}

/**
 * Renders a text with its line breaks. For a long text, only the first lines are shown, with a button that
 * reveals the rest.
 * @param {string} text
 */
function folded(text) {
  if (text.length <= 300 && text.split('\n').length <= 4) return el('div', { class: 'question' }, text);
  const shown = el('div', { class: 'question long folded' }, text);
  const toggle = () => {
    const isFolded = shown.classList.toggle('folded');
    button.textContent = isFolded ? 'show all' : 'show less';
    button.setAttribute('aria-expanded', String(!isFolded));
  };
  const button = el('button', { class: 'link', 'aria-expanded': 'false', onclick: toggle }, 'show all');
  return el('div', { class: 'fold' }, shown, button);
}

/**
 * Builds the controls below a response, with which the user marks it as correct or wrong, or types the
 * correct answer. There are no controls if the server has no model API.
 * @param {ServedRun} run
 * @param {object} answer The fields that identify the response in a request to `/v1/feedback`.
 */
function feedback(run, answer) {
  if (!run.api) return null;
  const status = el('span', { class: 'soft', role: 'status' });
  const send = async (/** @type {object} */ verdict) => {
    status.textContent = 'saving …';
    try {
      const { corrections } = await (await callApi(run, 'feedback', { ...answer, ...verdict })).json();
      status.textContent = 'saved';
      showImprove({ ...run, corrections });
    } catch (error) {
      status.textContent = /** @type {Error} */ (error).message;
    }
  };
  const rate = (/** @type {string} */ name, /** @type {number} */ reward) =>
    el('button', { type: 'button', onclick: () => send({ reward }) }, name);
  const right = el('textarea', { required: true, rows: 1, placeholder: 'the correct answer', 'aria-label': 'the correct answer' });
  const form = el('form', { class: 'feedback' }, rate('Correct', 1), rate('Incorrect', 0), right, el('button', {}, 'Save'), status);
  submitOnEnter(right, form);
  form.onsubmit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    send({ answer: right.value });
  };
  return form;
}

/**
 * The forms that the user has opened. A card that is drawn again gets its form back, with what was typed into it.
 * @type {Map<string, HTMLElement>}
 */
const openedFeedback = new Map();

/**
 * Like `feedback`, but the controls appear only when the user asks for them.
 * @param {ServedRun} run
 * @param {object} answer
 * @param {string} identity It tells this card from all others.
 */
function foldedFeedback(run, answer, identity) {
  const key = JSON.stringify([identity, answer]);
  if (openedFeedback.has(key)) return openedFeedback.get(key);
  const form = feedback(run, answer);
  const keep = (/** @type {any} */ event) => openedFeedback.set(key, event.target);
  return form && el('details', { class: 'give-feedback', ontoggle: keep }, el('summary', {}, 'Give feedback'), form);
}

/**
 * Makes Enter submit the form, and Shift+Enter insert a line break.
 * @param {HTMLTextAreaElement} field
 * @param {HTMLFormElement} form
 */
function submitOnEnter(field, form) {
  field.onkeydown = (event) => {
    if (event.key !== 'Enter' || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    form.requestSubmit();
  };
}

/** @param {{ answer: string, reward: number }} correction */
function correctionText({ answer, reward }) {
  return reward < 1 ? `${answer} (rated ${reward})` : answer;
}

/** @param {Compared[]} corrections */
function beforeAndAfterTable(corrections) {
  const cell = (/** @type {CheckedAnswer} */ { text, meets }) =>
    el('div', { class: meets ? 'right' : 'wrong' }, folded(`${meets ? '✓' : '✗'} ${text}`));
  const rows = corrections.map((one) => [folded(one.question), folded(correctionText(one)), cell(one.before), cell(one.after)]);
  return table(['Question', 'Correction', 'Before', 'After'], rows);
}

/**
 * Fills `root` with a run's corrections, each with a button that deletes it.
 * @param {HTMLElement} root
 * @param {ServedRun} run
 * @param {string} [deleted] The ID of a correction to delete first.
 */
async function listCorrections(root, run, deleted) {
  const row = (/** @type {Listed} */ one) => [
    folded(one.question),
    one.error ? el('div', { class: 'wrong' }, `line ${one.line}: ${one.error}`) : folded(correctionText(one)),
    el('button', { onclick: () => listCorrections(root, run, one.id) }, 'Delete'),
  ];
  try {
    if (deleted) await callApi(run, 'feedback/delete', { id: deleted });
    const { data } = await (await callApi(run, 'feedback/list', {})).json();
    root.replaceChildren(table(['Question', 'Correction', 'Action'], data.map(row)));
  } catch (error) {
    root.replaceChildren(el('div', { class: 'wrong' }, /** @type {Error} */ (error).message));
  }
}

/**
 * Builds the buttons that fine-tune on a run's corrections and undo that, and the list of the corrections.
 * @param {ServedRun} run
 */
function improvePanel(run) {
  const outcome = el('div', { role: 'status' });
  const start = async (/** @type {boolean} */ undo) => {
    buttons.forEach((button) => (button.disabled = true));
    outcome.replaceChildren(undo ? '' : 'Fine-tuning on the corrections takes a few minutes. The current adapter is served meanwhile.');
    try {
      const { message, corrections } = await (await callApi(run, 'improve', { undo })).json();
      outcome.replaceChildren(el('p', {}, message), beforeAndAfterTable(corrections));
    } catch (error) {
      outcome.replaceChildren(el('p', { class: 'wrong' }, /** @type {Error} */ (error).message));
    }
    buttons.forEach((button) => (button.disabled = false));
  };
  const buttons = [el('button', { onclick: () => start(false) }, 'Improve'), el('button', { onclick: () => start(true) }, 'Undo')];
  const list = el('div');
  const details = el('details', {}, el('summary', {}, 'List the corrections'), list);
  details.ontoggle = () => details.open && listCorrections(list, run);
  const state = el('span', { class: 'soft state', role: 'status' });
  return [el('div', { class: 'controls' }, el('b'), buttons, state), details, outcome];
}

/**
 * Shows how many corrections a run has, and what `tina improve` is doing or has done with them.
 * @param {ServedRun | undefined} run
 */
function showImprove(run) {
  const root = /** @type {HTMLElement} */ (document.getElementById('improve'));
  root.hidden = !run?.api || !(run.corrections || run.improvement);
  if (!run?.api) return;
  if (root.dataset.run !== run.name) {
    root.dataset.run = run.name;
    root.replaceChildren(...improvePanel(run));
  }
  const part = (/** @type {string} */ selector) => /** @type {HTMLElement} */ (root.querySelector(selector));
  const count = counted(run.corrections ?? 0, 'correction');
  if (part('b').textContent !== count && root.querySelector('details[open]')) listCorrections(part('details > div'), run);
  part('b').textContent = count;
  const state = run.improving ?? (run.improvement ? `${run.improvement} is in use` : '');
  // Screen readers announce every change of a status, so an equal text isn't written again.
  if (part('.state').textContent !== state) part('.state').textContent = state;
}
