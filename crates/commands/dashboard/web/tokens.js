// Colours a completion's tokens, and shows a token's numbers when it is tapped, clicked or reached with the arrow keys.

/** @typedef {{ index: number, texts: string[], logprobs: number[], apart: number[], versions: number[][] }} SampledTokens */

const MAX_TOKEN_OPACITY = 0.75;

/** @param {number} logprob */
const logprobColour = (logprob) => `hsl(25 90% 50% / ${Math.min(MAX_TOKEN_OPACITY, -logprob / 5).toFixed(2)})`;
/** @param {number} version */
const versionColour = (version) => `hsl(${(version * 67) % 360} 70% 50% / 0.3)`;
/** @param {number} nats */
const mismatchColour = (nats) => `hsl(${nats > 0 ? 140 : 0} 80% 45% / ${Math.min(MAX_TOKEN_OPACITY, 4 * Math.abs(nats)).toFixed(2)})`;

/** @type {Record<string, string[]>} */
const COLOURINGS = { '': ['none'], logprob: ['log-prob'], version: ['policy version'], apart: ['learner/sampler mismatch'] };

/** @param {string} colouring */
function tokenLegend(colouring) {
  if (!colouring) return [];
  const swatch = (/** @type {string} */ background, /** @type {string} */ text) => el('span', { class: 'key', style: `background: ${background}` }, text);
  const scale = {
    logprob: ['Probability:', ...[1, 0.5, 0.1, 0.02].map((chance) => swatch(logprobColour(Math.log(chance)), percent(chance)))],
    version: ['Each policy version has its own colour.'],
    apart: ["The learner's log-prob minus the sampler's:", ...[-0.2, -0.05, 0, 0.05, 0.2].map((nats) => swatch(mismatchColour(nats), String(nats)))],
  }[colouring];
  return [...(scale ?? []), el('span', { class: 'soft' }, 'Select a token to see its numbers.')];
}

/**
 * @param {SampledTokens} tokens
 * @param {string} colouring
 */
function tokenSpans({ texts, logprobs, apart, versions }, colouring) {
  return texts.map((text, at) => {
    const logprob = logprobs[at];
    const mismatch = apart[at] ?? 0;
    const version = versions.findLast(([from]) => from <= at)?.[1] ?? 0;
    const background = { logprob: logprobColour(logprob), version: versionColour(version), apart: mismatchColour(mismatch) }[colouring];
    const learner = mismatch ? ` (learner: ${percent(Math.exp(logprob + mismatch))})` : '';
    const title = `probability ${percent(Math.exp(logprob))}${learner}, log-prob ${figure(logprob)}, policy version ${version}`;
    return el('span', { class: 'token', title, style: `background: ${background}` }, text);
  });
}

/**
 * @param {any} group The element of a group.
 * @param {SampledTokens[]} all
 * @param {string} colouring
 */
function colourTokens(group, all, colouring) {
  for (const card of group.querySelectorAll('.sample')) {
    const tokens = all.find(({ index }) => index === card.sample);
    if (!tokens) continue;
    const spans = tokenSpans(tokens, colouring);
    for (const text of card.querySelectorAll('.said')) {
      text.replaceChildren(...spans.splice(0, text.tokens ?? spans.length));
      makeTokensSelectable(text);
    }
  }
}

/** @param {HTMLElement} text */
function makeTokensSelectable(text) {
  if (text.onclick) return;
  const readout = el('p', { class: 'soft readout', role: 'status' });
  text.after(readout);
  text.tabIndex = 0;

  const select = (/** @type {any} */ span) => {
    if (!span?.matches('.token')) return;
    text.querySelector('.selected')?.classList.remove('selected');
    span.classList.add('selected');
    readout.textContent = `${JSON.stringify(span.textContent)}: ${span.title}`;
  };
  text.onclick = (event) => select(event.target);
  text.onkeydown = (event) => {
    const selected = text.querySelector('.selected');
    if (event.key === 'ArrowRight') select(selected ? selected.nextSibling : text.firstChild);
    if (event.key === 'ArrowLeft') select(selected ? selected.previousSibling : text.lastChild);
  };
}
