// The view Config: the settings of the chosen runs, side by side.

/** @typedef {{ default: string | null, values: (string | null)[], changed: boolean }} ComparedKey */

class ConfigView {
  constructor() {
    /** @type {Run[]} */
    this.runs = [];
    this.onlyChanged = el('input', { type: 'checkbox', checked: true, onchange: () => this.update(this.runs) });
    this.keys = el('div');
    this.element = el('div', {}, el('label', { class: 'controls' }, this.onlyChanged, 'only keys that differ from their defaults'), this.keys);
  }

  /** @param {Run[]} runs */
  update(runs) {
    this.runs = runs;
    const shown = [...comparedKeys(runs)].filter(([, key]) => key.changed || !this.onlyChanged.checked);
    const head = ['Key', ...runs.map((run) => (runs.length > 1 ? run.name : 'Value')), 'Default'];
    updateChildren(this.keys, table(head, shown.map(([name, key]) => this.row(name, key))));
  }

  /**
   * @param {string} name
   * @param {ComparedKey} key
   */
  row(name, key) {
    const isNotable = new Set(key.values).size > 1 || (key.changed && !this.onlyChanged.checked);
    const values = key.values.map((value) => el(isNotable ? 'b' : 'span', {}, value ?? 'unset'));
    return [el('code', {}, name), ...values, el('span', { class: 'soft' }, key.default ?? '')];
  }
}

/** @param {Run[]} runs */
function comparedKeys(runs) {
  /** @type {Map<string, ComparedKey>} */
  const keys = new Map();
  runs.forEach((run, at) => {
    for (const own of run.about.config) {
      const key = keys.get(own.key) ?? { default: own.default, values: runs.map(() => null), changed: false };
      key.values[at] = own.value;
      key.changed ||= own.changed;
      keys.set(own.key, key);
    }
  });
  return keys;
}
