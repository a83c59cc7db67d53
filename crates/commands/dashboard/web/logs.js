// The view Logs: the end of each process's log. New lines are appended, so that the others can be selected and copied.

/** The view follows the log while it is scrolled to within this many pixels of its end. */
const LOG_END_MARGIN = 8;

class LogsView {
  constructor() {
    this.wantedFile = 'coordinator.log';
    this.shownFile = '';
    this.text = '';
    /** The number of bytes of the file that have been read or skipped. */
    this.offset = 0;
    this.isFollowing = true;

    this.files = el('select', { onchange: () => this.choose(this.files.value) });
    this.search = el('input', { type: 'search', placeholder: 'search lines', 'aria-label': 'search lines' });
    this.search.oninput = () => this.showAll();
    this.lines = el('pre', { class: 'log', tabindex: 0 });
    this.lines.onscroll = () => (this.isFollowing = this.lines.scrollHeight - this.lines.scrollTop - this.lines.clientHeight < LOG_END_MARGIN);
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
    if (file !== this.shownFile) this.restart(file);
    if (!file) return updateChildren(this.lines, 'No process has written a log.');
    this.follow();

    const { start, end, text } = await ask('log', run.name, file, this.offset);
    if (start < this.offset) this.restart(file);
    const skipped = start > this.offset ? `[${figure(start - this.offset)} bytes are left out here. logs/${file} has them.]\n` : '';
    this.offset = end;
    this.append(skipped + text);
  }

  /** @param {string} file */
  restart(file) {
    Object.assign(this, { shownFile: file, text: '', offset: 0, isFollowing: true });
    this.lines.replaceChildren();
  }

  /** @param {string} added */
  append(added) {
    if (!added) return;
    const continuesLine = !this.text.endsWith('\n');
    this.text += added;
    // Only a whole line can be searched.
    if (this.search.value && continuesLine) return this.showAll();
    this.lines.append(this.matchingLines(added));
    this.follow();
  }

  showAll() {
    this.lines.replaceChildren(this.matchingLines(this.text));
    this.follow();
  }

  follow() {
    // The box ends with the window, so that its newest line is in sight.
    this.lines.style.maxHeight = `max(200px, 100vh - ${this.lines.getBoundingClientRect().top + scrollY}px - 48px)`;
    if (this.isFollowing) this.lines.scrollTop = this.lines.scrollHeight;
  }

  /** @param {string} text */
  matchingLines(text) {
    const search = this.search.value.toLowerCase();
    if (!search) return text;
    const lines = text.split('\n').filter((line) => line.toLowerCase().includes(search));
    return lines.map((line) => `${line}\n`).join('');
  }
}
