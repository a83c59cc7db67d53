// The view Curves: the workers and the charts of the chosen runs.

class CurvesView {
  constructor() {
    const help = 'drag to zoom, double-click to reset, click a step to see its completions';
    this.grid = new ChartGrid({ isOverSeeds: false, open: (curve, round) => go({ view: 'completions', shown: curve.name, round }), help });
    this.workers = el('div', { id: 'workers' });
    this.element = el('div', {}, this.workers, this.grid.element);
  }

  /** @param {Run[]} runs */
  update(runs) {
    updateChildren(this.workers, workerTables(runs));
    this.grid.show(runs.map((run) => ({ name: run.name, runs: [run] })));
  }
}
