// The grid of charts with its search and controls, which the views Curves and Compare share.

/** Charts are drawn when they come this close to the viewport. */
const DRAW_MARGIN = '600px';

/** These choices outlast a change of the view. The smoothing is in per cent of the steps in sight. The search is in the address, so that a link can share it. */
const chartChoices = { smoothing: 5, isLogarithmic: false };

/**
 * Returns the steps of an axis that isn't zoomed. A live run gets room for as many steps again, up to the planned ones.
 * @param {any[]} runs
 * @returns {StepRange}
 */
function wholeRange(runs) {
  const end = (/** @type {any} */ run) => (run.state === 'running' ? Math.min(run.planned || Infinity, Math.max(10, 2 * run.done)) : 1);
  return { min: 0, max: Math.max(1, ...runs.map((run) => Math.max(run.done, end(run)))) };
}

class ChartGrid {
  /** @param {Pick<ChartOptions, 'isOverSeeds' | 'open'> & { help: string }} view */
  constructor(view) {
    this.view = view;
    /** @type {Curve[]} */
    this.curves = [];
    /** @type {Chart[]} */
    this.charts = [];
    /** @type {StepRange | null} */
    this.zoomed = null;
    /** These describe what is on the screen, so that only changes are drawn. */
    this.layoutKey = '';
    this.dataKey = '';
    this.runsKey = '';

    this.grid = el('div', { class: 'charts' });
    this.search = el('input', {
      type: 'search',
      placeholder: 'search metrics',
      'aria-label': 'search metrics',
      title: 'All words must match. | separates alternatives, as in: reward | kl',
      oninput: () => {
        remember({ search: this.search.value });
        this.show(this.curves);
      },
    });
    this.slider = el('input', { type: 'range', min: 0, max: 20, 'aria-label': 'smoothing' });
    this.smoothedSteps = el('span', { class: 'soft smoothed-steps' });
    this.unzoom = el('button', { hidden: true, onclick: () => this.zoom(null) });
    this.logarithmic = el('input', { type: 'checkbox' });
    this.element = el('div', {}, this.controls(), this.grid);
    this.element.grid = this;

    this.viewport = new IntersectionObserver((entries) => entries.forEach(drawIfNear), { rootMargin: DRAW_MARGIN });
    new ResizeObserver(() => this.charts.forEach((chart) => chart.fitWidth())).observe(this.grid);
  }

  controls() {
    const { slider, logarithmic } = this;
    slider.oninput = logarithmic.onchange = () => {
      chartChoices.smoothing = Number(slider.value);
      chartChoices.isLogarithmic = logarithmic.checked;
      this.show(this.curves);
    };
    const labels = [el('label', {}, 'Smoothing ', slider, this.smoothedSteps), el('label', {}, logarithmic, 'Log scale')];
    return el('div', { class: 'controls chart-controls' }, this.search, labels, this.unzoom, el('b', { id: 'at' }), el('span', { class: 'soft' }, this.view.help));
  }

  /** @param {StepRange | null} range */
  zoom(range) {
    this.zoomed = range;
    this.show(this.curves);
  }

  /**
   * Returns the steps in sight. A zoom is dropped if it would hide one of newly chosen runs.
   * @param {Run[]} runs
   */
  visibleRange(runs) {
    const runsKey = JSON.stringify(runs.map((run) => [run.name, run.run_id]));
    const { zoomed } = this;
    if (runsKey !== this.runsKey && zoomed && runs.some((run) => run.done <= zoomed.min)) this.zoomed = null;
    this.runsKey = runsKey;

    this.unzoom.hidden = !this.zoomed;
    if (this.zoomed) updateChildren(this.unzoom, `Steps ${this.zoomed.min} to ${this.zoomed.max}: show all`);
    return this.zoomed ?? wholeRange(runs);
  }

  /**
   * Draws the curves, or brings them up to date.
   * @param {Curve[]} curves
   */
  show(curves) {
    this.curves = curves;
    const runs = curves.flatMap((curve) => curve.runs);
    const search = place().search;
    if (this.search.value !== search) this.search.value = search;
    // The other grid may have changed the choices.
    this.slider.value = chartChoices.smoothing;
    this.logarithmic.checked = chartChoices.isLogarithmic;
    const range = this.visibleRange(runs);
    const stepsInSight = Math.min(range.max, Math.max(...runs.map((run) => run.done))) - range.min;
    const smoothedSteps = Math.floor((stepsInSight * chartChoices.smoothing) / 100);
    updateChildren(this.smoothedSteps, smoothedSteps > 1 ? `bold: mean of the last ${smoothedSteps} steps` : 'off');

    const progress = runs.map((run) => [run.name, run.run_id, run.state, run.done, run.planned, run.evals.length, run.evals.at(-1)?.seconds]);
    const dataKey = JSON.stringify([progress, runs.map((run) => run.markers), curves.map((curve) => curve.name), search, chartChoices, range]);
    if (dataKey === this.dataKey) return;
    this.dataKey = dataKey;

    /** @type {ChartOptions} */
    const options = { ...this.view, isLogarithmic: chartChoices.isLogarithmic, smoothedSteps, curves, range, zoom: (steps) => this.zoom(steps) };
    const metrics = findMetrics(runs, search);
    const layoutKey = JSON.stringify([metrics.map((metric) => metric.title), curves.map((curve) => curve.name), chartChoices.isLogarithmic, search]);
    if (layoutKey === this.layoutKey) this.charts.forEach((chart) => chart.update(options));
    else this.layOut(metrics, options);
    this.layoutKey = layoutKey;
  }

  /**
   * @param {Metric[]} metrics
   * @param {ChartOptions} options
   */
  layOut(metrics, options) {
    const enlarged = this.charts.filter((chart) => chart.box.classList.contains('enlarged')).map((chart) => chart.metric.title);
    this.erase();
    this.charts = metrics.map((metric) => new Chart(metric, options));
    for (const chart of this.charts) if (enlarged.includes(chart.metric.title)) chart.setEnlarged(true);

    const main = this.charts.filter((chart) => !chart.metric.isMinor).map((chart) => chart.box);
    const minor = this.charts.filter((chart) => chart.metric.isMinor).map((chart) => chart.box);
    const heading = el('h2', {}, `Other metrics (${minor.length})`);
    const nothing = el('p', { class: 'soft' }, place().search ? 'No metric matches.' : 'No metrics to draw yet.');
    this.grid.replaceChildren(...main, ...(main.length && minor.length ? [heading] : []), ...minor, ...(metrics.length ? [] : [nothing]));
    this.charts.forEach((chart) => this.viewport.observe(chart.box));
  }

  /** Releases the plots, which uPlot otherwise keeps. The next `show` draws everything again. */
  erase() {
    this.viewport.disconnect();
    this.charts.forEach((chart) => chart.erase());
    this.layoutKey = this.dataKey = '';
  }
}

/** @param {IntersectionObserverEntry} entry */
function drawIfNear({ target, isIntersecting }) {
  const { chart } = /** @type {any} */ (target);
  if (isIntersecting && target.isConnected) chart.draw();
  else chart.erase();
}

/** @returns {ChartGrid | undefined} */
const shownChartGrid = () => /** @type {any} */ (document.querySelector('.charts'))?.parentElement.grid;

// A printed page has all charts.
addEventListener('beforeprint', () => shownChartGrid()?.charts.forEach((chart) => chart.draw()));
