// Shows where a run was forked from another one, or changed: a line in the header, and the server's markers in each chart.

/** @typedef {{ parent: string, parent_id: string, step: number, changes: string[] }} Fork */

/**
 * Returns the forks of a run and of its ancestors, oldest first.
 * @param {{ about: { forks?: Fork[] } }} run
 */
const forksOf = (run) => run.about.forks ?? [];

/**
 * Returns where an update, a reload or a resume has changed a run, oldest first.
 * @param {Run} run
 * @returns {{ step: number, changes: string[] }[]}
 */
const changesOf = (run) => run.changes ?? [];

/** @param {Fork} fork */
const forkOrigin = (fork) => `from ${fork.parent} after step ${fork.step}`;

/** @param {Fork} fork */
const forkChanges = (fork) => (fork.changes.length ? fork.changes.join('; ') : 'no changes');

/**
 * Describes the forks of the chosen runs. If a parent is in the same folder, a link overlays its curves.
 * @param {any[]} runs
 */
function forkLines(runs) {
  const names = runs.map((run) => run.name);
  /** @param {Fork} fork */
  const parentLink = (fork) => {
    if (!listedRuns.some((run) => run.name === fork.parent) || names.includes(fork.parent)) return null;
    return el('button', { class: 'link', onclick: () => overlayParent(fork).catch((error) => alert(error.message)) }, `overlay ${fork.parent}`);
  };
  return runs.flatMap((run, at) =>
    forksOf(run).map((fork) => {
      const origin = `${runs.length > 1 ? `${run.name}: forked` : 'Forked'} ${forkOrigin(fork)}`;
      return el('li', { style: `--run: var(--run-${at})` }, el('b', {}, origin), ` (${forkChanges(fork)}) `, parentLink(fork));
    }),
  );
}

/** @param {any[]} runs */
function changeLines(runs) {
  return runs.flatMap((run, at) =>
    changesOf(run).map(({ step, changes }) => {
      const subject = `${runs.length > 1 ? `${run.name}: changed` : 'Changed'} after step ${step}`;
      return el('li', { style: `--run: var(--run-${at})` }, el('b', {}, subject), ` (${changes.join('; ')})`);
    }),
  );
}

/**
 * Says where the curves of evaluations change their meaning.
 * @param {any[]} runs
 */
function supersededLines(runs) {
  return runs.flatMap((run, at) => {
    const last = run.evals.filter((/** @type {any} */ record) => record.superseded).at(-1);
    if (!last) return [];
    const subject = `${runs.length > 1 ? `${run.name}: evaluations` : 'Evaluations'} up to step ${last.step}`;
    return [el('li', { style: `--run: var(--run-${at})` }, el('b', {}, subject), ' had other examples, sampling settings or another reward than later ones.')];
  });
}

/** @param {Fork} fork */
async function overlayParent(fork) {
  await refresh(fork.parent);
  if (known.get(fork.parent)?.run_id !== fork.parent_id) {
    alert(`The run that is now named ${fork.parent} is not this fork's parent, which was overwritten or renamed.`);
    return;
  }
  go({ view: 'curves', runs: [...place().runs.slice(0, MAX_OVERLAID_RUNS - 1), fork.parent] });
}

/**
 * Draws a dashed line at each marker, in the colour of its curve. A mean over seeds has no workers to mark.
 * @param {any} plot
 * @param {ChartOptions} options
 */
function drawMarkers(plot, { curves, isOverSeeds }) {
  const { ctx, bbox } = plot;
  /** @type {{ x: number, width: number }[]} */
  const labelled = [];
  ctx.save();
  ctx.lineWidth = devicePixelRatio;
  ctx.setLineDash([4 * devicePixelRatio, 3 * devicePixelRatio]);
  ctx.font = `${11 * devicePixelRatio}px system-ui`;
  ctx.textAlign = 'center';
  ctx.textBaseline = 'bottom';

  curves.forEach((curve, at) => {
    ctx.strokeStyle = ctx.fillStyle = colour(`run-${at}`);
    const [run] = curve.runs;
    for (const { step, label, splits_curves: isAboutTraining } of run.markers) {
      if (isOverSeeds && !isAboutTraining) continue;
      if (step < plot.scales.x.min || step > plot.scales.x.max) continue;
      const x = Math.round(plot.valToPos(step, 'x', true)) + 0.5;
      ctx.beginPath();
      ctx.moveTo(x, bbox.top);
      ctx.lineTo(x, bbox.top + bbox.height);
      ctx.stroke();
      const width = ctx.measureText(`${label} `).width;
      if (labelled.some((other) => Math.abs(other.x - x) < (other.width + width) / 2)) continue;
      ctx.fillText(label, x, bbox.top);
      labelled.push({ x, width });
    }
  });
  ctx.restore();
}
