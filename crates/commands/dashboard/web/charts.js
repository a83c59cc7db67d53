// Draws one metric's chart, with a colour for each run. Faint lines are single steps, and bold lines are smoothed.

/**
 * @typedef {{ name: string, runs: any[] }} Curve The runs that share a colour: one run, or the seeds of a setting.
 * @typedef {{ min: number, max: number }} StepRange
 * @typedef {object} ChartOptions
 * @property {Curve[]} curves
 * @property {boolean} isOverSeeds Whether a curve is drawn as the mean and the range of its runs.
 * @property {number} smoothedSteps The number of steps that are smoothed together, which is the same for all curves.
 * @property {boolean} isLogarithmic
 * @property {StepRange} range
 * @property {(range: StepRange | null) => void} zoom
 * @property {(curve: Curve, round: string) => void} open
 */

const CHART_HEIGHT = 170;
const ENLARGED_CHART_HEIGHT = 420;
/** With more values, their dots would hide the line. */
const MAX_DOTS = 40;
/** A line across a wider stretch of steps without a value, in pixels, would show a trend that wasn't measured. */
const MAX_BRIDGED_GAP = 12;
/** The distances between the lines of an axis of steps. */
const STEP_INCREMENTS = [1, 10, 100, 1000, 10000, 100000].flatMap((size) => [size, 2 * size, 5 * size]);
/** With more curves, their values share lines, and tooltips have the details. */
const MAX_DETAILED_CURVES = 2;
const DOUBLE_CLICK_MS = 300;
const AXIS_FONT = '11px system-ui';
const compactNumber = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 4 });

/**
 * The colours of the style sheet, in the form that a canvas takes.
 * @type {Map<string, string>}
 */
const colours = new Map();

/** @param {string} name */
function colour(name) {
  let rgb = colours.get(name);
  if (rgb) return rgb;
  const probe = document.body.appendChild(el('i', { style: `color: var(--${name})` }));
  rgb = getComputedStyle(probe).color;
  probe.remove();
  colours.set(name, rgb);
  return rgb;
}

/**
 * @param {string} rgb
 * @param {number} opacity
 */
const faint = (rgb, opacity) => rgb.replace(/^rgb\((.*)\)$/, `rgba($1, ${opacity})`);

/**
 * Returns uPlot's data: the steps, and then each curve's bold line, followed by its band or else its faint line.
 * @param {Series[]} all
 * @param {ChartOptions} options
 */
function chartData(all, { isLogarithmic }) {
  const tables = all.map(({ steps, measured, smoothed, band }) => {
    const lines = [smoothed, ...(band.length ? band : [measured])];
    if (!isLogarithmic) return [steps, ...lines];
    return [steps, ...lines.map((line) => line.map((value) => (value !== null && value > ROUNDING_ERROR ? value : null)))];
  });
  return uPlot.join(/** @type {any} */ (tables));
}

/**
 * Returns the places of the values that get a dot: evaluations, and steps whose neighbours have no value.
 * @param {Metric} metric
 * @param {(number | null | undefined)[]} values
 */
function dottedPlaces(metric, values) {
  const places = values.flatMap((value, at) => (value == null ? [] : [at]));
  const dotted = metric.isOfEvals ? places : places.filter((at) => values[at - 1] == null && values[at + 1] == null);
  return dotted.length > MAX_DOTS ? [] : dotted;
}

/**
 * uPlot passes the pixel ranges without values as the last argument, and interrupts the line in those that are returned.
 * @param {any[]} args
 */
const wideGaps = (...args) => args.at(-1).filter((/** @type {number[]} */ [from, to]) => to - from > MAX_BRIDGED_GAP * devicePixelRatio);

/**
 * Returns the least distance between the labels of steps. An increment is at most 2.5 times that, so even a narrow axis has two labels.
 * @param {any[]} args uPlot passes the axis's width as the fifth argument.
 */
const stepLabelSpace = (...args) => Math.min(50, args[4] / 2.6);

/** @param {number | null} value */
function tickText(value) {
  if (value === null) return '';
  return value !== 0 && Math.abs(value) < 0.001 ? value.toExponential(1) : compactNumber.format(value);
}

/** One metric's box. It has a plot only while it is near the viewport, because a run may have hundreds of metrics. */
class Chart {
  /**
   * @param {Metric} metric
   * @param {ChartOptions} options
   */
  constructor(metric, options) {
    this.metric = metric;
    this.options = options;
    /** @type {any} */
    this.plot = null;
    this.hasBand = Boolean(metric.isOfEvals) || options.isOverSeeds;
    /** @type {Series[]} */
    this.lines = [];
    this.readings = options.curves.map((_, at) => el('div', { class: 'reading', style: `--run: var(--run-${at})` }, el('output'), ' ', el('small')));

    const unit = [metric.unit, metric.interval && !options.isOverSeeds && '95 % interval'].filter(Boolean).join(', ');
    const tooltip = [metric.field ?? metric.title, metric.help].filter(Boolean).join(': ');
    const title = el('h3', { title: tooltip }, metric.title, ' ', el('small', { class: 'soft' }, unit));
    this.enlarge = el('button', { class: 'link enlarge', 'aria-label': 'enlarge', 'aria-pressed': 'false', tabindex: -1, onclick: () => this.toggleSize() }, '⤢');
    const values = el('div', { class: options.curves.length > MAX_DETAILED_CURVES ? 'values many' : 'values' }, this.readings);
    this.box = el('section', { class: 'chart', tabindex: 0, 'aria-label': metric.title }, el('header', {}, title, this.enlarge, values));
    this.box.chart = this;
    this.box.onkeydown = (/** @type {KeyboardEvent} */ event) => this.onKey(event);
  }

  size() {
    return { width: this.box.clientWidth - 8, height: this.box.classList.contains('enlarged') ? ENLARGED_CHART_HEIGHT : CHART_HEIGHT };
  }

  /** @param {boolean} isEnlarged */
  setEnlarged(isEnlarged) {
    this.box.classList.toggle('enlarged', isEnlarged);
    this.enlarge.setAttribute('aria-pressed', String(isEnlarged));
    this.plot?.setSize(this.size());
  }

  toggleSize() {
    this.setEnlarged(!this.box.classList.contains('enlarged'));
    this.box.scrollIntoView({ block: 'nearest' });
  }

  fitWidth() {
    if (this.plot && this.box.isConnected && this.plot.width !== this.size().width) this.plot.setSize(this.size());
  }

  /** @param {ChartOptions} options They must have the same curves and scale as before. */
  update(options) {
    this.options = options;
    if (!this.plot) return;
    this.plot.setData(this.computeLines());
    this.showValues();
  }

  /** Returns the plot's data. */
  computeLines() {
    const { curves, isOverSeeds, smoothedSteps } = this.options;
    this.lines = curves.map((curve) => {
      const ofRuns = curve.runs.map((run) => runSeries(this.metric, run, smoothedSteps));
      return isOverSeeds ? seriesOverSeeds(ofRuns) : ofRuns[0];
    });
    return chartData(this.lines, this.options);
  }

  erase() {
    this.plot?.destroy();
    this.plot = null;
    this.lines = [];
  }

  draw() {
    if (this.plot) return;
    const { curves, isLogarithmic } = this.options;
    const axis = { stroke: colour('soft'), grid: { stroke: colour('line'), width: 1 }, ticks: { show: false }, font: AXIS_FONT };
    const bands = curves.map((_, at) => ({ series: [3 * at + 3, 3 * at + 2], fill: faint(colour(`run-${at}`), 0.12) }));
    const plotOptions = {
      ...this.size(),
      legend: { show: false },
      scales: {
        x: { time: false, range: () => [this.options.range.min, this.options.range.max] },
        y: isLogarithmic ? { distr: 3 } : { distr: 1, range: linearRange },
      },
      cursor: { y: false, sync: { key: 'steps', scales: ['x', null], filters: { pub: isPointerMove } }, drag: { setScale: false } },
      axes: [
        { ...axis, size: 24, incrs: STEP_INCREMENTS, space: stepLabelSpace, label: 'step', labelSize: 14, labelFont: AXIS_FONT, labelGap: -4 },
        { ...axis, size: 52, values: (/** @type {any} */ _, /** @type {number[]} */ ticks) => ticks.map(tickText) },
      ],
      series: [{}, ...curves.flatMap((_, at) => this.series(colour(`run-${at}`)))],
      bands: this.hasBand ? bands : [],
      hooks: {
        setCursor: [() => this.showValues()],
        setSelect: [() => this.zoomToSelection()],
        draw: [(/** @type {any} */ plot) => drawMarkers(plot, this.options)],
      },
    };
    const Plot = /** @type {any} */ (uPlot);
    this.plot = new Plot(plotOptions, this.computeLines(), this.box);
    this.listenToPointer();
    this.showValues();
  }

  /** @param {string} rgb */
  series(rgb) {
    const filter = (/** @type {any} */ plot, /** @type {number} */ series) => dottedPlaces(this.metric, plot.data[series]);
    const spanGaps = Boolean(this.metric.isOfEvals || this.metric.isExact);
    const bold = { stroke: rgb, width: 2, spanGaps, gaps: wideGaps, points: { show: false, filter } };
    const thin = { stroke: faint(rgb, 0.25), width: 1, spanGaps, gaps: wideGaps, points: { show: false } };
    return this.hasBand ? [bold, thin, thin] : [bold, thin];
  }

  /** Returns the step under the pointer, if that is over any chart. */
  pointedStep() {
    const { cursor } = this.plot;
    return cursor.idx == null ? null : Math.round(this.plot.posToVal(cursor.left, 'x'));
  }

  /**
   * Returns the place of the value to show for a curve, or -1. Without a pointer it is the last in sight. An evaluation holds until the next.
   * @param {Series} series
   */
  selectedPlace(series) {
    const step = this.pointedStep();
    if (step !== null && !this.metric.isOfEvals) return nearestMeasured(series, step);
    const { before, after } = measuredAround(series, step ?? this.options.range.max);
    return before < 0 ? after : before;
  }

  /** Shows a measured value of each curve, and says what it is. */
  showValues() {
    if (!this.plot) return;
    const { curves } = this.options;
    this.lines.forEach((series, curve) => {
      const at = this.selectedPlace(series);
      const labels = at < 0 ? ['not measured'] : this.labels(curves[curve], series, at);
      const reading = this.readings[curve];
      reading.firstChild.textContent = figure(series.measured[at]);
      reading.lastChild.textContent = curves.length > MAX_DETAILED_CURVES ? labels[0] : labels.join(', ');
      reading.title = `${curves[curve].name}: ${labels.join(', ')}`;
    });
    const step = this.pointedStep();
    if (!this.metric.isOfEvals) byId('at')?.replaceChildren(step === null ? '' : `step ${step}`);
  }

  /**
   * @param {Curve} curve
   * @param {Series} series
   * @param {number} at
   */
  labels(curve, { steps, measured, smoothed, seeds }, at) {
    const stage = curve.runs.map((run) => stageOf(run, steps[at])).find(Boolean);
    const labels = [`${this.metric.isOfEvals ? 'after' : 'in'} step ${steps[at]}${stage ? ` (${stage.name})` : ''}`];
    if (seeds && curve.runs.length > 1) labels.push(counted(seeds[at], 'seed'));
    if (smoothed !== measured && figure(smoothed[at]) !== figure(measured[at])) labels.push(`smoothed ${figure(smoothed[at])}`);
    return labels;
  }

  zoomToSelection() {
    const { left, width } = this.plot.select;
    if (width < 3) return;
    const [min, max] = [left, left + width].map((position) => this.plot.posToVal(position, 'x'));
    this.plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
    this.options.zoom({ min: Math.floor(min), max: Math.ceil(max) });
  }

  /**
   * Returns the number of the curve that passes closest to the cursor. The keyboard gives no height, and selects the first at its step.
   * @param {number | null} height The distance from the plot's top.
   */
  pointedCurve(height) {
    const step = this.plot.posToVal(this.plot.cursor.left, 'x');
    const distances = this.lines.map((series) => {
      const passing = valuesOnLines(series, step).map((value) => (height === null ? 0 : Math.abs(this.plot.valToPos(value, 'y') - height)));
      // A curve that doesn't reach this step comes after all that do.
      const beyond = ENLARGED_CHART_HEIGHT + Math.abs(series.steps[nearestMeasured(series, step)] - step);
      return Math.min(...[...passing, beyond].filter(Number.isFinite));
    });
    return distances.indexOf(Math.min(...distances));
  }

  /**
   * Returns a function that opens the run and the step that the cursor selects now.
   * @param {number | null} height
   */
  opener(height) {
    if (this.pointedStep() === null) return () => {};
    const curve = this.pointedCurve(height);
    const series = this.lines[curve];
    const step = series.steps[this.selectedPlace(series)];
    const purpose = this.metric.purpose ?? (this.metric.isOfEvals ? 'eval' : 'train');
    return () => step != null && this.options.open(this.options.curves[curve], `${purpose} ${step}`);
  }

  /** A click opens the step under the pointer. A finger has to tap a step twice. */
  listenToPointer() {
    const { over } = this.plot;
    let pressedAt = 0;
    let tappedPlace = -1;
    let opening = 0;
    over.addEventListener('mousedown', (/** @type {MouseEvent} */ event) => (pressedAt = event.clientX));
    over.addEventListener('click', (/** @type {PointerEvent} */ event) => {
      const isFirstTap = event.pointerType === 'touch' && tappedPlace !== this.plot.cursor.idx;
      tappedPlace = this.plot.cursor.idx;
      clearTimeout(opening);
      // The delay lets a double click reset the zoom without leaving the view.
      if (Math.abs(event.clientX - pressedAt) < 3 && !isFirstTap) opening = window.setTimeout(this.opener(this.plot.cursor.top), DOUBLE_CLICK_MS);
    });
    over.addEventListener('dblclick', () => {
      clearTimeout(opening);
      this.options.zoom(null);
    });
  }

  /** @param {KeyboardEvent} event */
  onKey(event) {
    if (!this.plot || event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.key === 'Enter') this.opener(null)();
    if (event.key === 'f') this.toggleSize();
    const move = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!move) return;
    event.preventDefault();
    const steps = this.plot.data[0];
    const at = Math.min(steps.length - 1, Math.max(0, (this.plot.cursor.idx ?? steps.length) + move));
    this.plot.setCursor({ left: this.plot.valToPos(steps[at], 'x'), top: 10 }, true, true);
  }
}

/**
 * The charts share only the pointer. They share the zoom through their options, which also reaches those drawn later.
 * @param {string} type
 */
const isPointerMove = (type) => type === 'mousemove';

/**
 * For a curve that stays at 0, uPlot's own axis would reach 100, which suggests a unit that a reward doesn't have.
 * @param {any} _
 * @param {number | null} min
 * @param {number | null} max
 */
function linearRange(_, min, max) {
  return min || max ? /** @type {any} */ (uPlot).rangeNum(min, max, 0.1, true) : [0, 1];
}
