// An episode of an environment as a conversation: what the model read, and what it said.

/**
 * @typedef {{ role: string, text: string }} Message
 * @typedef {{ read: Message[], said: string, tokens: number }} Turn
 * @typedef {{ reason: string, conversations: Turn[][] }} Episode
 */

/** Whether a run's completions are episodes. @param {{ about: { config: { key: string, changed: boolean }[] } }} run */
const hasEnvironment = (run) => run.about.config.some(({ key, changed }) => key === 'environment.command' && changed);

/** A longer message is folded: a tool may answer with a whole file. */
const LONG_MESSAGE = 600;

/** What has a text of its own in an episode, for the search. @param {Episode} episode */
function episodeTexts({ reason, conversations }) {
  const texts = conversations.flat().flatMap((turn) => [...turn.read.map((one) => one.text), turn.said]);
  return [reason, ...texts];
}

/** The functions that an answer calls, in the forms of Qwen, Hermes and Llama. @param {string} answer */
function calledTools(answer) {
  const calls = answer.matchAll(/(?:^|<tool_call>)\s*\[?\s*(?:\{"name":\s*"|<function=)([^">]+)/g);
  return [...calls].map((call) => call[1]);
}

/** @param {Message} message */
function readMessage({ role, text }) {
  const head = el('small', {}, role || 'input');
  if (text.length <= LONG_MESSAGE) return el('div', { class: 'read' }, head, el('pre', {}, text));
  const summary = el('summary', {}, `${text.slice(0, 120).trim()} … (${figure(text.length)} characters)`);
  return el('div', { class: 'read' }, head, el('details', {}, summary, el('pre', {}, text)));
}

/** An answer of the model. The element knows its number of tokens, so that they can be coloured. @param {Turn} turn */
function answerOf(turn) {
  const tools = calledTools(turn.said);
  const text = Object.assign(el('pre', { class: 'said' }, turn.said), { tokens: turn.tokens });
  return el('div', { class: 'answer' }, el('small', {}, 'model', tools.length > 0 && `, calls ${tools.join(', ')}`), text);
}

/** All conversations of an episode, one below the other. @param {Episode} episode */
function conversationsOf({ conversations }) {
  const show = (/** @type {Turn[]} */ turns, /** @type {number} */ number) => {
    const parts = turns.flatMap((turn, at) => {
      const messages = turn.read.map(readMessage);
      // Instructions and examples are the same in all episodes; the newest message is what this answer is about.
      const earlier = at === 0 ? messages.splice(0, messages.length - 1) : [];
      const summary = el('summary', {}, `${earlier.length} earlier message${earlier.length > 1 ? 's' : ''}`);
      return [earlier.length > 0 && el('details', {}, summary, earlier), ...messages, answerOf(turn)];
    });
    const title = conversations.length > 1 && el('h4', {}, `Conversation ${number + 1} of ${conversations.length}`);
    return el('section', {}, title, parts);
  };
  return el('div', { class: 'episode' }, conversations.map(show));
}
