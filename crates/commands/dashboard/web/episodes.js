// Shows an episode in an environment as a conversation: the messages that the model received, and its
// responses.

/**
 * @typedef {{ role: string, text: string }} Message
 * @typedef {{ read: Message[], said: string, calls: string[], tokens: number }} Turn
 * @typedef {{ reason: string, conversations: Turn[][] }} Episode
 */

/** The length in characters above which a message is collapsed. A tool result can be a whole file. */
const LONG_MESSAGE = 600;

/** Returns all texts of an episode that the search looks through. @param {Episode} episode */
function episodeTexts({ reason, conversations }) {
  const texts = conversations.flat().flatMap((turn) => [...turn.read.map((one) => one.text), turn.said]);
  return [reason, ...texts];
}

/** @param {Message} message */
function readMessage({ role, text }) {
  const head = el('small', {}, role || 'input');
  if (text.length <= LONG_MESSAGE) return el('div', { class: 'read' }, head, el('pre', {}, text));
  const summary = el('summary', {}, `${text.slice(0, 120).trim()} … (${figure(text.length)} characters)`);
  return el('div', { class: 'read' }, head, el('details', {}, summary, el('pre', {}, text)));
}

/**
 * Renders a model response. The element stores its token count, so that its tokens can be coloured.
 * @param {Turn} turn
 */
function answerOf(turn) {
  const text = Object.assign(el('pre', { class: 'said' }, turn.said), { tokens: turn.tokens });
  return el('div', { class: 'answer' }, el('small', {}, 'model', turn.calls.length > 0 && `, calls ${turn.calls.join(', ')}`), text);
}

/** Renders all conversations of an episode, one below the other. @param {Episode} episode */
function conversationsOf({ conversations }) {
  const show = (/** @type {Turn[]} */ turns, /** @type {number} */ number) => {
    const parts = turns.flatMap((turn, at) => {
      const messages = turn.read.map(readMessage);
      // In the first turn, collapse all messages except the last: the earlier ones are instructions and
      // examples that every episode repeats.
      const earlier = at === 0 ? messages.splice(0, messages.length - 1) : [];
      const summary = el('summary', {}, `${earlier.length} earlier message${earlier.length > 1 ? 's' : ''}`);
      return [earlier.length > 0 && el('details', {}, summary, earlier), ...messages, answerOf(turn)];
    });
    const title = conversations.length > 1 && el('h4', {}, `Conversation ${number + 1} of ${conversations.length}`);
    return el('section', {}, title, parts);
  };
  return el('div', { class: 'episode' }, conversations.map(show));
}
