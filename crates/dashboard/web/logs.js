// The view Logs: the end of each process's log. New lines are appended, so that the others can be selected and copied.

/** The number of characters by which the place is found where the last reading ended. */
const LOG_OVERLAP = 1000;

class LogsView {
  constructor() {
    this.wantedFile = 'coordinator.log';
    this.shownFile = '';
    this.text = '';

    this.files = el('select', { onchange: () => this.choose(this.files.value) });
    this.search = el('input', { type: 'search', placeholder: 'search lines', 'aria-label': 'search lines' });
    this.search.oninput = () => this.lines.replaceChildren(this.matchingLines(this.text));
    this.lines = el('pre');
    this.element = el('div', {}, el('div', { class: 'controls' }, el('label', {}, 'Log ', this.files), this.search), this.lines);
  }

  /** @param {string} file */
  choose(file) {
    this.wantedFile = file;
    show();
  }

  /** @param {Run[]} runs */
  async update([run]) {
    /** @type {string[]} */
    const files = run.about.logs;
    const file = files.includes(this.wantedFile) ? this.wantedFile : files[0];
    setOptions(this.files, files.map((name) => [name, name]), file);
    if (file !== this.shownFile) {
      this.shownFile = file;
      this.text = '';
      this.lines.replaceChildren();
    }

    const added = textAfter(this.text, file ? await ask('log', run.name, file) : 'No process has written a log.');
    this.text += added;
    if (added) this.lines.append(this.matchingLines(added));
  }

  /** @param {string} text */
  matchingLines(text) {
    const search = this.search.value.toLowerCase();
    if (!search) return text;
    const lines = text.split('\n').filter((line) => line.toLowerCase().includes(search));
    return lines.map((line) => `${line}\n`).join('');
  }
}

/**
 * Returns what a log has after the part that was read before. The server sends only its end, which may begin later each time.
 * @param {string} before
 * @param {string} text
 */
function textAfter(before, text) {
  const end = before.slice(-LOG_OVERLAP);
  const at = end ? text.lastIndexOf(end) : -1;
  return at < 0 ? text : text.slice(at + end.length);
}
