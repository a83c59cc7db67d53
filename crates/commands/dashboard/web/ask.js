// The view Chat: sends the same prompt to the base model and to a trained one. It needs the model API of `tina serve` or `tina show`.

/** An answer may have this many tokens, or as many as in training if that is more. */
const MIN_CHAT_TOKENS = 1024;
const MAX_PLACEHOLDER_LENGTH = 300;

/**
 * Yields the chunks of a streamed chat completion.
 * @param {Response} response
 */
async function* streamedChunks(response) {
  const reader = /** @type {ReadableStream} */ (response.body).pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = '', part; !(part = await reader.read().catch(throwUnreachable)).done; ) {
    const events = (rest + part.value).split('\n\n');
    rest = events.pop() ?? '';
    for (const event of events.filter((one) => one.startsWith('data: {'))) yield JSON.parse(event.slice('data: '.length));
  }
}

/**
 * Formats a tool call the way a user would type it in a correction.
 * @param {{ name: string, arguments: string }} call
 */
function shownCall(call) {
  const fields = Object.entries(JSON.parse(call.arguments));
  return `${call.name}(${fields.map(([name, value]) => `${name}=${JSON.stringify(value)}`).join(', ')})`;
}

/** @param {string} model */
const modelTitle = (model) => (/^\d+$/.test(model) ? `step ${model}` : model);

/** One model's answer to one prompt. */
class AnswerCard {
  /**
   * @param {Run} run
   * @param {string} model
   */
  constructor(run, model) {
    this.run = run;
    this.model = model;
    this.step = el('span', { class: 'soft' });
    this.reasoning = el('div', { class: 'soft reasoning' });
    this.text = el('pre');
    this.element = el('div', { class: 'sample not-judged', 'aria-busy': 'true' }, el('b', {}, modelTitle(model)), this.step, this.reasoning, this.text);
  }

  /**
   * Shows the answer, or why there is none. Returns whether the model has answered.
   * @param {string} prompt
   */
  async fill(prompt) {
    try {
      const { reason, rated } = await this.stream(prompt);
      if (reason === 'length') this.element.append(el('p', { class: 'cut-off' }, 'Cut off at the token limit.'));
      // The server forgets a response's id when it restarts or loads another run, so feedback has all that it is about.
      if (this.model !== 'base') this.element.append(feedback(this.run, { question: prompt, rated }) ?? '');
      return true;
    } catch (error) {
      this.element.classList.add('failed');
      this.element.append(el('p', { class: 'error', role: 'alert' }, el('b', {}, 'Error: '), /** @type {Error} */ (error).message));
      return false;
    } finally {
      this.element.removeAttribute('aria-busy');
    }
  }

  /** @param {string} content */
  async stream(content) {
    const trainedTokens = Number(this.run.about.config.find((/** @type {any} */ key) => key.key === 'sampling.max_tokens')?.value);
    const sampling = { temperature: 0, max_tokens: Math.max(MIN_CHAT_TOKENS, trainedTokens || 0) };
    // Sending `tool_choice` without `tools` makes the server offer the run's own tools, if it has any.
    const request = { model: this.model, messages: [{ role: 'user', content }], tool_choice: 'auto', stream: true, ...sampling };
    const [response, { links }] = await Promise.all([callApi(this.run, 'chat/completions', request), ask('run', this.run.name, this.run.done)]);
    // A name such as `best` stands for another step later on.
    if (links[this.model]) this.step.textContent = ` ${links[this.model]}`;

    let reason = null;
    let text = '';
    const calls = [];
    for await (const { choices, error } of streamedChunks(response)) {
      if (error) throw new Error(error.message);
      const { delta = {}, finish_reason: end } = choices[0] ?? {};
      if (delta.reasoning_content) this.reasoning.append(delta.reasoning_content);
      if (delta.content) this.text.append(delta.content);
      text += delta.content ?? '';
      for (const { function: call } of delta.tool_calls ?? []) {
        this.text.append(`${shownCall(call)}\n`);
        calls.push({ name: call.name, arguments: JSON.parse(call.arguments) });
      }
      reason ??= end;
    }
    if (!reason) throw new Error('The connection ended before the answer did.');
    return { reason, rated: calls.length ? calls : text };
  }
}

/** The prompts are independent of each other. Earlier ones stay above the input box, with their answers side by side. */
class ChatView {
  constructor() {
    /** @type {any} */
    this.run = null;
    /** @type {string[]} */
    this.listedAdapters = [];
    this.hasExample = false;

    this.hint = el('p', { class: 'soft' });
    this.conversation = el('div');
    this.question = el('textarea', { name: 'question', required: true, rows: 2, 'aria-label': 'question', placeholder: 'Prompt both models' });
    // Listing the adapters makes `tina show` load the model, so that waits until the dropdown gets the focus.
    this.adapters = el('select', { 'aria-label': 'adapter', onfocus: () => this.listAdapters(), onchange: () => remember({ adapter: this.adapters.value }) });
    this.form = el('form', { class: 'controls prompt-form' }, this.question, this.adapters, el('button', {}, 'Send'));
    this.form.onsubmit = (/** @type {SubmitEvent} */ event) => {
      event.preventDefault();
      this.send();
    };
    submitOnEnter(this.question, this.form);
    this.error = el('p', { class: 'error', role: 'alert' });
    this.element = el('div', {}, this.conversation, this.hint, this.form, this.error);
  }

  /** @param {Run[]} runs */
  async update([run]) {
    this.run = run;
    this.form.hidden = !run.api;
    this.hint.hidden = Boolean(run.api);
    updateChildren(this.hint, 'To chat with the model, run ', el('code', {}, `tina serve ${folderArgument(run) ?? shellArgument(`runs/${run.name}`)}`), '.');
    if (!run.api) return;

    this.showAdapters();
    if (!this.hasExample && run.evals.length) await this.showExample();
  }

  showAdapters() {
    const { adapter, done } = this.run;
    const served = done > 0 && adapter !== 'base' ? adapter : '';
    const selected = place().adapter ?? served;
    // The API lists the adapter `15` as `step-15`.
    const others = this.listedAdapters.filter((name) => name !== 'base' && name !== `step-${served}`);
    const names = [...new Set([served, ...others, selected])];
    setOptions(this.adapters, names.map((name) => [name, modelTitle(name) || 'only the base model']), selected);
  }

  async listAdapters() {
    try {
      const { data } = await (await callApi(this.run, 'models')).json();
      this.listedAdapters = data.map((/** @type {{ id: string }} */ model) => model.id);
      this.error.replaceChildren();
      this.showAdapters();
    } catch (error) {
      this.error.textContent = `The adapters can't be listed: ${/** @type {Error} */ (error).message}`;
    }
  }

  /** Shows an example that the run was evaluated on as the placeholder. */
  async showExample() {
    const { problems } = await ask('problems', this.run.name);
    this.hasExample = true;
    if (!problems.length) return;
    this.question.placeholder = `Prompt both models, for example:\n${problems[0].question.slice(0, MAX_PLACEHOLDER_LENGTH)}`;
    this.question.rows = Math.min(this.question.placeholder.split('\n').length + 1, 12);
  }

  async send() {
    const prompt = this.question.value;
    const answers = [...new Set(['base', this.adapters.value || 'base'])].map((model) => new AnswerCard(this.run, model));
    this.conversation.append(el('div', { class: 'asked' }, folded(prompt)), el('div', { class: 'pair' }, answers.map((answer) => answer.element)));
    this.question.value = '';
    this.conversation.lastChild.previousSibling.scrollIntoView();

    const outcomes = await Promise.all(answers.map((answer) => answer.fill(prompt)));
    // If the user has begun the next prompt, the failed one can still be copied from above.
    if (outcomes.includes(false) && !this.question.value) this.question.value = prompt;
  }
}
