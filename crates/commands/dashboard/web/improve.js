// The panel that lists a run's corrections, fine-tunes the model on them, and undoes that.

/** @typedef {{ id: string, line: number, question: string, answer: string, reward: number, error?: string }} Listed */
/** @typedef {{ text: string, meets: boolean }} CheckedAnswer */
/** @typedef {{ question: string, answer: string, reward: number, before: CheckedAnswer, after: CheckedAnswer }} Compared */

/** @param {{ answer: string, reward: number }} correction */
function correctionText({ answer, reward }) {
  return reward < 1 ? `${answer} (rated ${reward})` : answer;
}

/** @param {Compared[]} corrections */
function beforeAndAfterTable(corrections) {
  const cell = (/** @type {CheckedAnswer} */ { text, meets }) => el('div', { class: meets ? 'right' : 'wrong' }, folded(`${meets ? '✓' : '✗'} ${text}`));
  const rows = corrections.map((one) => [folded(one.question), folded(correctionText(one)), cell(one.before), cell(one.after)]);
  return table(['Question', 'Correction', 'Before', 'After'], rows);
}

/**
 * Returns a handler that ignores the second click of a double click. That may come after the first has been carried out, and would
 * then apply to the next improvement or correction.
 * @param {() => unknown} action
 */
const oncePerDoubleClick = (action) => (/** @type {MouseEvent} */ event) => event.detail < 2 && action();

class ImprovePanel {
  /** @param {Run} run */
  constructor(run) {
    this.run = run;
    this.isWaiting = false;
    this.showsFailure = false;
    /** These say which state of the server's files is on the screen. */
    this.listedVersion = null;
    this.reportedVersion = null;

    this.count = el('b');
    this.improve = el('button', { onclick: oncePerDoubleClick(() => this.start({ undo: false })) }, 'Improve');
    this.undo = el('button', { onclick: oncePerDoubleClick(() => this.start({ undo: true })) });
    this.state = el('span', { class: 'soft state', role: 'status' });
    this.list = el('div');
    this.details = el('details', { ontoggle: () => this.details.open && this.listCorrections() }, el('summary', {}, 'List the corrections'), this.list);
    this.outcome = el('div', { role: 'status' });
    this.element = el('div', {}, el('div', { class: 'controls' }, this.count, this.improve, this.undo, this.state), this.details, this.outcome);
  }

  /** @param {Run} run */
  update(run) {
    this.run = run;
    const isBusy = this.isWaiting || Boolean(run.improving);
    this.improve.disabled = isBusy || Boolean(run.improve_obstacle) || !run.corrections;
    this.undo.disabled = isBusy || !run.improvement;
    updateChildren(this.undo, run.improvement ? `Undo ${run.improvement}` : 'Undo');
    updateChildren(this.count, counted(run.corrections, 'correction'));
    updateChildren(this.state, run.improving ?? run.improve_obstacle ?? (run.improvement ? `${run.improvement} is in use` : ''));

    if (this.details.open && run.corrections_version !== this.listedVersion) this.listCorrections();
    if (!isBusy && this.reportedVersion !== reportVersion(run)) this.loadReport();
  }

  /** @param {{ undo: boolean }} request */
  async start(request) {
    this.isWaiting = true;
    this.showsFailure = false;
    this.update(this.run);
    this.outcome.replaceChildren(request.undo ? '' : 'Fine-tuning on the corrections takes a few minutes. The current adapter is served meanwhile.');
    try {
      this.showReport(await (await callApi(this.run, 'improve', request)).json(), { open: true });
      // The buttons stay disabled until they can say what they would do now.
      await refresh(this.run.name);
      this.run = known.get(this.run.name) ?? this.run;
      this.reportedVersion = reportVersion(this.run);
    } catch (error) {
      this.showsFailure = true;
      this.outcome.replaceChildren(el('p', { class: 'wrong' }, /** @type {Error} */ (error).message));
    }
    this.isWaiting = false;
    this.update(this.run);
  }

  /** Shows the result of an improvement that this page hasn't waited for. */
  async loadReport() {
    this.reportedVersion = reportVersion(this.run);
    try {
      const report = this.run.improvement_version && (await ask('improvement', this.run.name));
      if (!this.isWaiting && (report || !this.showsFailure)) this.showReport(report, { open: false });
    } catch (error) {
      if (!(error instanceof RequestError)) throw error;
      const reason = isRefusal(error) ? "it needs an operator's token" : error.message;
      this.outcome.replaceChildren(el('span', { class: 'soft' }, `The last result can't be shown: ${reason}`));
      if (!isRefusal(error)) this.reportedVersion = null;
    }
  }

  /**
   * @param {{ message: string, corrections: Compared[] } | null} report
   * @param {{ open: boolean }} folding
   */
  showReport(report, folding) {
    if (!report) return this.outcome.replaceChildren();
    this.showsFailure = false;
    const answers = el('details', folding, el('summary', {}, 'Answers before and after'), beforeAndAfterTable(report.corrections));
    this.outcome.replaceChildren(el('p', {}, report.message), report.corrections.length ? answers : '');
  }

  /** @param {string} [deleted] The ID of a correction to delete first. */
  async listCorrections(deleted) {
    this.listedVersion = this.run.corrections_version;
    const row = (/** @type {Listed} */ one) => [
      folded(one.question),
      one.error ? el('div', { class: 'wrong' }, `line ${one.line}: ${one.error}`) : folded(correctionText(one)),
      el('button', { onclick: oncePerDoubleClick(() => this.listCorrections(one.id)) }, 'Delete'),
    ];
    try {
      if (deleted) await callApi(this.run, 'feedback/delete', { id: deleted });
      const { data } = await (await callApi(this.run, 'feedback/list', {})).json();
      this.list.replaceChildren(table(['Question', 'Correction', 'Action'], data.map(row)));
      if (deleted) poll();
    } catch (error) {
      const retry = el('button', { class: 'link', onclick: () => this.listCorrections() }, 'List them again');
      this.list.replaceChildren(el('div', { class: 'wrong' }, /** @type {Error} */ (error).message), retry);
    }
  }
}

/**
 * The stored report is outdated once `best` has moved or the corrections have changed, and another token may be allowed to read it.
 * @param {Run} run
 * @returns {any}
 */
const reportVersion = (run) => JSON.stringify([run.improvement_version, run.improvement, run.links?.best, run.corrections_version, signIn.token]);

/**
 * A run keeps its panel while another is shown, because an improvement takes minutes.
 * @type {Map<string, ImprovePanel>}
 */
const improvePanels = new Map();

/** @param {Run | undefined} run */
function showImprove(run) {
  const root = byId('improve');
  root.hidden = !run?.api || !(run.corrections || run.improvement);
  if (!run || root.hidden) return;
  const panel = getOrCreate(improvePanels, run.name, () => new ImprovePanel(run));
  if (!panel.element.isConnected) root.replaceChildren(panel.element);
  panel.update(run);
}
