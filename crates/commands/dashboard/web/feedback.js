// User feedback on the model's responses.

/**
 * Calls the API of a run's model, with POST if there is a body. If the server rejects the request, throws its
 * error message.
 * @param {Run} run
 * @param {string} route
 * @param {object} [body]
 */
async function callApi(run, route, body) {
  const headers = { 'content-type': 'application/json', ...authorization() };
  const url = `${run.api?.replace('{run}', encodeURIComponent(run.name))}/${route}`;
  const reply = await fetch(url, body ? { method: 'POST', headers, body: JSON.stringify(body) } : { headers }).catch(throwUnreachable);
  if (reply.ok) return reply;
  const isJson = reply.headers.get('content-type')?.includes('json');
  const error = new RequestError(isJson ? (await reply.json()).error.message : await reply.text(), reply.status);
  if (isRefusal(error)) askForToken(error.message);
  throw error;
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
 * correct answer. There are no controls if the server has no model API, or if the run can never be improved.
 * @param {Run} run
 * @param {object} answer The fields that identify the response in a request to `/v1/feedback`.
 */
function feedback(run, answer) {
  if (!run.api || run.has_environment) return null;
  const status = el('span', { class: 'soft', role: 'status' });
  const right = el('textarea', { required: true, rows: 1, placeholder: 'the correct answer', 'aria-label': 'the correct answer' });
  /**
   * Whichever button is pressed, an answer that the user has typed is what they mean.
   * @param {number} [reward]
   */
  const send = async (reward) => {
    const isTyped = reward === undefined || right.value.trim() !== '';
    status.textContent = 'saving …';
    try {
      await callApi(run, 'feedback', { ...answer, ...(isTyped ? { answer: right.value } : { reward }) });
      status.textContent = isTyped ? 'saved your answer' : `saved the model's answer as ${reward ? 'correct' : 'incorrect'}`;
      poll();
    } catch (error) {
      status.textContent = `not saved: ${/** @type {Error} */ (error).message}`;
    }
  };
  const rate = (/** @type {string} */ name, /** @type {number} */ reward) => el('button', { type: 'button', onclick: () => send(reward) }, name);
  const form = el('form', { class: 'feedback' }, rate('Correct', 1), rate('Incorrect', 0), right, el('button', {}, 'Save'), status);
  submitOnEnter(right, form);
  form.onsubmit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    send();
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
 * @param {Run} run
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
