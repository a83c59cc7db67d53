// Draws one metric's chart, with a colour for each run. Faint lines are single steps, and bold lines are centred means.

/**
 * @typedef {(number | null)[][]} CurveTable The first list has the steps, and the others have a line each.
 * @typedef {{ name: string, runs: any[] }} Curve The runs that share a colour: one run, or the seeds of a setting.
 * @typedef {{ min: number, max: number }} StepRange
 * @typedef {object} ChartOptions
 * @property {Curve[]} curves
 * @property {boolean} isOverSeeds Whether a curve is drawn as the mean and the range of its runs.
 * @property {number} smoothing The window of the mean, in per cent of the run.
 * @property {boolean} isLogarithmic
 * @property {StepRange} range
 * @property {(range: StepRange | null) => void} zoom
 * @property {(purpose: string, step: number) => void} open
 */

const CHART_HEIGHT = 170;
const ENLARGED_CHART_HEIGHT = 420;
/** With more values, their dots would hide the line. */
const MAX_DOTS = 40;
/** A line across a wider stretch of steps without a value, in pixels, would show a trend that wasn't measured. */
const MAX_BRIDGED_GAP = 12;
/** The distances between the lines of an axis of steps. */
const STEP_INCREMENTS = [1, 10, 100, 1000, 10000, 100000].flatMap((size) => [size, 2 * size, 5 * size]);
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
 * Returns the centred mean around each value. Missing values don't count, and stay missing.
 * @param {(number | null)[]} values
 * @param {number} half The number of values on each side.
 */
function smooth(values, half) {
  if (!half) return values;
  const sums = [0];
  const counts = [0];
  values.forEach((value, at) => {
    sums.push(sums[at] + (value ?? 0));
    counts.push(counts[at] + Number(value !== null));
  });
  return values.map((value, at) => {
    if (value === null) return null;
    const from = Math.max(0, at - half);
    const to = Math.min(values.length, at + half + 1);
    return (sums[to] - sums[from]) / (counts[to] - counts[from]);
  });
}

/**
 * Returns a run's steps with their smoothed and raw values, or its evaluations with their values and bounds.
 * @param {Metric} metric
 * @param {any} run
 * @param {number} smoothing
 * @returns {CurveTable}
 */
function runTable(metric, run, smoothing) {
  const records = recordsOf(metric, run);
  const steps = records.map((record) => record.step);
  const values = records.map((record) => metric.read(record));
  if (metric.isOfEvals) {
    const bounds = metric.interval?.map((read) => records.map((record) => read(record))) ?? [values, values];
    return [steps, values, ...bounds];
  }

  // No mean reaches across a fork or a change, where it would show the new settings' effect before they apply.
  const half = metric.isExact ? 0 : Math.floor((values.length * smoothing) / 200);
  const ends = [...markersOf(run).map((marker) => steps.findLastIndex((step) => step <= marker.step) + 1), values.length];
  ends.sort((one, other) => one - other);
  const smoothed = ends.flatMap((end, at) => smooth(values.slice(ends[at - 1] ?? 0, end), half));
  return [steps, smoothed, values];
}

/**
 * @param {Metric} metric
 * @param {ChartOptions} options
 */
function chartData(metric, { curves, isOverSeeds, smoothing, isLogarithmic }) {
  const tables = curves.map((curve) => {
    const ofRuns = curve.runs.map((run) => runTable(metric, run, smoothing));
    const [steps, ...lines] = isOverSeeds ? overSeeds(ofRuns) : ofRuns[0];
    if (!isLogarithmic) return [steps, ...lines];
    return [steps, ...lines.map((line) => line.map((value) => (value !== null && value > ROUNDING_ERROR ? value : null)))];
  });
  return uPlot.join(tables);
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
    this.outputs = options.curves.map((curve, at) => el('output', { style: `--run: var(--run-${at})`, title: curve.name }));

    const unit = [metric.unit, metric.interval && !options.isOverSeeds && '95 % interval'].filter(Boolean).join(', ');
    const tooltip = [metric.field ?? metric.title, metric.help].filter(Boolean).join(': ');
    const title = el('h3', { title: tooltip }, metric.title, ' ', el('small', { class: 'soft' }, unit));
    this.enlarge = el('button', { class: 'link enlarge', 'aria-label': 'enlarge', 'aria-pressed': 'false', tabindex: -1, onclick: () => this.toggleSize() }, '⤢');
    const values = el('div', { class: options.curves.length > 2 ? 'values many' : 'values' }, this.outputs);
    this.box = el('section', { class: 'chart', tabindex: 0, 'aria-label': metric.title }, el('header', {}, title, values, this.enlarge));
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
    this.plot.setData(chartData(this.metric, options));
    this.showValues();
  }

  erase() {
    this.plot?.destroy();
    this.plot = null;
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
    this.plot = new Plot(plotOptions, chartData(this.metric, this.options), this.box);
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

  /** Returns the place in the data that the pointer selects. Of evaluations, it is the last one up to the pointer's step. */
  pointedPlace() {
    const { cursor, data } = this.plot;
    if (!this.metric.isOfEvals || cursor.idx == null) return cursor.idx;
    const step = Math.round(this.plot.posToVal(cursor.left, 'x'));
    return Math.max(0, data[0].findLastIndex((/** @type {number} */ evaluated) => evaluated <= step));
  }

  /** Shows each curve's value at the pointer, or else its last one. */
  showValues() {
    if (!this.plot) return;
    const { data } = this.plot;
    const at = this.pointedPlace();
    const last = (/** @type {number[]} */ values) => values.findLast((value) => value != null);
    this.outputs.forEach((output, curve) => {
      const line = 1 + curve * (this.hasBand ? 3 : 2);
      if (at == null) output.textContent = figure(last(data[line]));
      else if (this.metric.isOfEvals) output.textContent = figure(last(data[line].slice(0, at + 1)));
      else if (this.hasBand || data[line][at] === data[line + 1][at]) output.textContent = figure(data[line][at]);
      else output.textContent = `${figure(data[line][at])} (${figure(data[line + 1][at])})`;
    });
    if (at != null && !this.metric.isOfEvals) byId('at')?.replaceChildren(`step ${data[0][at]}`);
  }

  zoomToSelection() {
    const { left, width } = this.plot.select;
    if (width < 3) return;
    const [min, max] = [left, left + width].map((position) => this.plot.posToVal(position, 'x'));
    this.plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
    this.options.zoom({ min: Math.floor(min), max: Math.ceil(max) });
  }

  /** Returns a function that opens the step that the pointer selects now. */
  opener() {
    const step = this.plot.data[0][this.pointedPlace()];
    return () => step != null && this.options.open(this.metric.purpose ?? (this.metric.isOfEvals ? 'eval' : 'train'), step);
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
      if (Math.abs(event.clientX - pressedAt) < 3 && !isFirstTap) opening = window.setTimeout(this.opener(), DOUBLE_CLICK_MS);
    });
    over.addEventListener('dblclick', () => {
      clearTimeout(opening);
      this.options.zoom(null);
    });
  }

  /** @param {KeyboardEvent} event */
  onKey(event) {
    if (!this.plot || event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.key === 'Enter') this.opener()();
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
