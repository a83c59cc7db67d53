// The controls that choose a step, which the views Completions and Timeline share.

/**
 * @param {number[]} steps
 * @param {number} wanted
 */
const nearestStep = (steps, wanted) => steps.reduce((best, step) => (Math.abs(step - wanted) < Math.abs(best - wanted) ? step : best));

/**
 * @param {number[]} steps
 * @param {number} done
 */
const newestFinishedStep = (steps, done) => steps.findLast((step) => step <= done) ?? steps[0];

/** Returns the round of the address, unless it has no valid one. */
function addressedRound() {
  const match = /^(.+) (\d+)$/.exec(place().round ?? '');
  return match && { purpose: match[1], step: Number(match[2]) };
}

class StepPicker {
  constructor() {
    this.purpose = 'train';
    /** @type {number[]} */
    this.steps = [];
    this.step = -1;
    this.isBeingEdited = false;
    this.isSpun = false;

    this.earlier = el('button', { 'aria-label': 'earlier', onclick: () => this.move(-1) }, '◀');
    this.later = el('button', { 'aria-label': 'later', onclick: () => this.move(1) }, '▶');
    this.newest = el('button', { onclick: () => go({ round: null }) }, 'newest');
    this.input = el('input', { type: 'number', 'aria-label': 'step', onchange: () => this.openTyped() });
    this.input.oninput = (/** @type {InputEvent} */ { inputType }) => {
      this.isBeingEdited = true;
      // The input's arrows have no type in Chromium, and this one in Firefox.
      this.isSpun = !inputType || inputType === 'insertReplacementText';
    };
    this.input.onblur = () => this.showNumber();
    this.element = el('span', {}, this.earlier, ' ', this.input, ' ', this.later, ' ', this.newest);
    this.notice = el('span', { class: 'soft', role: 'status' });
  }

  /**
   * Returns the step to show: the nearest to that of the address, or else the newest finished one.
   * @param {string} purpose
   * @param {number[]} steps They are in order, and there is at least one.
   * @param {number} done
   */
  update(purpose, steps, done) {
    const wanted = addressedRound();
    const step = wanted ? nearestStep(steps, wanted.step) : newestFinishedStep(steps, done);
    if (wanted && wanted.step !== step) this.notice.textContent = `Step ${wanted.step} isn't ${saved ? 'in this report' : 'available'}. This is the nearest.`;
    else if (step !== this.step || purpose !== this.purpose) this.notice.textContent = '';
    Object.assign(this, { purpose, steps, step });

    this.earlier.disabled = step === steps[0];
    this.later.disabled = step === steps.at(-1);
    this.newest.disabled = !wanted;
    if (!this.isBeingEdited) this.showNumber();
    return step;
  }

  /** Makes the address name the step that is shown, if it names any. */
  correctAddress() {
    const round = addressedRound() && `${this.purpose} ${this.step}`;
    if (round !== place().round) remember({ round });
  }

  /** Stops following the newest step. */
  pin() {
    if (place().round || !this.steps.length) return;
    remember({ round: `${this.purpose} ${this.step}` });
    this.newest.disabled = false;
  }

  showNumber() {
    this.isBeingEdited = false;
    if (this.input.value !== String(this.step)) this.input.value = this.step;
  }

  /** @param {number} offset */
  move(offset) {
    const step = this.steps[this.steps.indexOf(this.step) + offset];
    if (step !== undefined) go({ round: `${this.purpose} ${step}` });
  }

  openTyped() {
    const typed = this.input.valueAsNumber;
    this.showNumber();
    if (!Number.isSafeInteger(typed) || typed < 0) return;

    // The input's arrows count in ones, which would never reach the next evaluation.
    if (this.isSpun) this.move(Math.sign(typed - this.step));
    else go({ round: `${this.purpose} ${typed}` });
  }
}
