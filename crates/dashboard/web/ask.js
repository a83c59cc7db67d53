// The chat view: sends the same prompt to the base model and to a trained model. Needs the model API of `tina
// serve` or `tina show`.

/**
 * Streams a model's response into an element, and returns the response's id.
 * @param {ServedRun} run
 * @param {string} model
 * @param {string} content
 * @param {HTMLElement} into
 */
async function answer(run, model, content, into) {
  const messages = [{ role: 'user', content }];
  // Sending `tool_choice` without `tools` makes the server offer the run's own tools, if it has any.
  const request = { model, messages, tool_choice: 'auto', stream: true, temperature: 0, max_tokens: 1024 };
  const { body } = await callApi(run, 'chat/completions', request);
  const reader = /** @type {ReadableStream} */ (body).pipeThrough(new TextDecoderStream()).getReader();
  let answerId = '';
  for (let rest = '', part; !(part = await reader.read()).done; ) {
    const events = (rest + part.value).split('\n\n');
    rest = events.pop() ?? '';
    for (const event of events.filter((one) => one.startsWith('data: {'))) {
      const { id, choices, error } = JSON.parse(event.slice(6));
      if (error) throw new Error(error.message);
      answerId = id;
      into.textContent += choices[0]?.delta.content ?? '';
      for (const call of choices[0]?.delta.tool_calls ?? []) into.textContent += `${shownCall(call.function)}\n`;
    }
  }
  return answerId;
}

/**
 * Formats a tool call the way a user would type it in a correction.
 * @param {{ name: string, arguments: string }} call
 */
function shownCall(call) {
  const fields = Object.entries(JSON.parse(call.arguments));
  return `${call.name}(${fields.map(([name, value]) => `${name}=${JSON.stringify(value)}`).join(', ')})`;
}

/**
 * Returns placeholder text for the input box: an example that the run was evaluated on.
 * @param {ServedRun} run
 */
async function exampleOf(run) {
  const { problems } = await ask('problems', run.name);
  const question = problems[0]?.question.slice(0, 300);
  return question ? `Prompt both models, for example:\n${question}` : 'Prompt both models';
}

/**
 * Adds the run's currently available adapters to a dropdown.
 * @param {ServedRun} run
 * @param {HTMLSelectElement} select
 */
async function offerAdapters(run, select) {
  // The API lists the adapter `15` as `step-15`.
  const offered = ['base', `step-${run.adapter}`, ...[...select.options].map((option) => option.value)];
  for (const { id } of (await (await callApi(run, 'models')).json()).data) {
    if (!offered.includes(id)) select.append(el('option', {}, id));
  }
}

/**
 * Adds to a response's title which adapter a name such as `best` stands for at the moment.
 * @param {ServedRun & { done: number }} run
 * @param {string} name
 * @param {HTMLElement} title
 */
async function nameStep(run, name, title) {
  const { links } = await ask('run', run.name, run.done);
  if (links[name]) title.after(el('span', { class: 'soft' }, ` ${links[name]}`));
}

/**
 * Shows an input box for independent single-turn prompts. Earlier prompts appear above it, with the models'
 * responses side by side.
 * @param {HTMLElement} root
 * @param {ServedRun & { done: number }} run
 */
async function asking(root, run) {
  if (!run.api) {
    const command = el('code', {}, `tina serve runs/${run.name}`);
    return root.replaceChildren(el('p', { class: 'soft' }, 'To chat with the model here, run ', command, '.'));
  }
  const trained = el('select', { 'aria-label': 'adapter' }, run.done > 0 && run.adapter !== 'base' && el('option', {}, run.adapter ?? 'best'));
  // Listing the adapters makes `tina show` load the model, so the list is fetched only when the dropdown gets
  // focus.
  trained.onfocus = () => offerAdapters(run, trained).catch(trouble);
  const placeholder = await exampleOf(run);
  const rows = Math.min(placeholder.split('\n').length + 1, 12);
  const question = el('textarea', { name: 'question', required: true, rows, 'aria-label': 'question', placeholder });
  const asked = el('div', {});
  const form = el('form', { class: 'controls' }, question, trained, el('button', {}, 'Send'));
  submitOnEnter(question, form);
  form.onsubmit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const content = question.value;
    const answers = ['base', trained.value].filter(Boolean).map((name) => {
      const text = el('pre');
      const title = el('b', {}, name);
      const card = el('div', { class: 'sample not-judged', 'aria-busy': 'true' }, title, text);
      nameStep(run, name, title).catch(trouble);
      answer(run, name, content, text)
        .then((id) => name !== 'base' && card.append(feedback(run, { id })))
        .catch((error) => (text.textContent += `\n${error.message}`))
        .finally(() => card.removeAttribute('aria-busy'));
      return card;
    });
    asked.append(el('div', { class: 'asked' }, folded(content)), el('div', { class: 'pair' }, answers));
    question.value = '';
    form.scrollIntoView({ block: 'nearest' });
  };
  root.replaceChildren(asked, form);
}
