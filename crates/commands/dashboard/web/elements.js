// Builds and updates elements, and formats numbers.

/** @type {(id: string) => any} */
const byId = (id) => document.getElementById(id);

/**
 * Creates an element. Functions, booleans and `value` become its properties, and the rest its attributes.
 * @param {string} tag
 * @param {Record<string, any>} properties
 * @param {any[]} children
 * @returns {any}
 */
function el(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (typeof value === 'function' || typeof value === 'boolean' || name === 'value') Object.assign(element, { [name]: value });
    else if (value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child != null && child !== false));
  return element;
}

/**
 * Makes an element's content equal to `children`. It changes only what differs, which keeps the user's focus, selection and
 * scrolling. The children may be discarded, so their handlers must not refer to them.
 * @param {Element} parent
 * @param {any[]} children
 */
function updateChildren(parent, ...children) {
  patchChildren(parent, el('div', {}, ...children));
}

/**
 * @param {Node} parent
 * @param {Node} model
 */
function patchChildren(parent, model) {
  const wanted = [...model.childNodes];
  wanted.forEach((fresh, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.appendChild(fresh);
    else if (old.nodeName !== fresh.nodeName) old.replaceWith(fresh);
    else if (old instanceof HTMLElement) patchElement(old, /** @type {HTMLElement} */ (fresh));
    else if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
  });
  for (const surplus of [...parent.childNodes].slice(wanted.length)) surplus.remove();
}

/**
 * @param {HTMLElement} old
 * @param {HTMLElement} fresh
 */
function patchElement(old, fresh) {
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.onclick = fresh.onclick;
  old.onchange = fresh.onchange;
  if (old instanceof HTMLInputElement) old.checked = /** @type {HTMLInputElement} */ (fresh).checked;
  patchChildren(old, fresh);
}

/**
 * Runs a change that moves elements, which takes the focus from them, and gives the focus back.
 * @param {() => void} change
 */
function keepingFocus(change) {
  const focused = document.activeElement;
  change();
  if (focused instanceof HTMLElement && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

/**
 * Returns a map's value, after creating it if it is missing.
 * @template Key, Value
 * @param {{ get: (key: Key) => Value | undefined, set: (key: Key, value: Value) => unknown }} map
 * @param {Key} key
 * @param {() => Value} create
 */
function getOrCreate(map, key, create) {
  const value = map.get(key) ?? create();
  map.set(key, value);
  return value;
}

/**
 * Creates a dropdown with its label.
 * @param {string} label
 * @param {Record<string, any[]>} options The first item of each is its title.
 * @param {string} value
 * @param {(value: string) => void} change
 */
function choice(label, options, value, change) {
  const select = el('select', { onchange: () => change(select.value) });
  setOptions(select, Object.entries(options).map(([key, [title]]) => [key, title]), value);
  return el('label', {}, label, ' ', select);
}

/**
 * @param {HTMLSelectElement} select
 * @param {string[][]} options Each has a value and a title.
 * @param {string} selected
 */
function setOptions(select, options, selected) {
  updateChildren(select, options.map(([value, title]) => el('option', { value }, title)));
  if (select.value !== selected) select.value = selected;
}

/**
 * @param {any[]} head
 * @param {any[][]} rows
 */
function table(head, rows) {
  if (!rows.length) return '';
  const cells = (/** @type {string} */ tag, /** @type {any[]} */ row) => el('tr', {}, row.map((cell) => el(tag, {}, cell)));
  return el('div', { class: 'scroll' }, el('table', {}, cells('th', head), rows.map((row) => cells('td', row))));
}

/**
 * Formats a number with three significant digits.
 * @param {number | null | undefined} value
 */
function figure(value) {
  if (value == null || !Number.isFinite(value)) return '–';
  const size = Math.abs(value);
  if (size !== 0 && size < 0.001) return value.toExponential(1);
  if (size >= 100) return Math.round(value).toLocaleString('en');
  return String(+value.toPrecision(3));
}

/** @param {number | null | undefined} share */
const percent = (share) => (share == null ? '–' : `${+(100 * share).toFixed(1)} %`);

/** @param {number} seconds */
function duration(seconds) {
  if (seconds < 100) return `${Math.round(seconds)} s`;
  if (seconds < 6000) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${+(seconds / 3600).toFixed(1)} h` : `${Math.round(seconds / 86400)} days`;
}

/**
 * @param {number} count
 * @param {string} noun
 */
const counted = (count, noun) => `${count} ${noun}${count === 1 ? '' : 's'}`;

/**
 * Quotes a path for a command that the user will paste.
 * @param {string} path
 */
const shellArgument = (path) => (/^[\w./@+-]+$/.test(path) ? path : `'${path.replaceAll("'", "'\\''")}'`);

/** On a phone, what isn't the view's content starts folded. `page.css` has the same width. */
const isNarrow = () => matchMedia('(max-width: 699px)').matches;
