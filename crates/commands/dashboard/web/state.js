// Decides whether what the dashboard shows is still true. A run whose server or coordinator is silent must not look alive.

/** A live coordinator writes to its journal at least every ten seconds. */
const MAX_SILENT_SECONDS = 30;

const connection = {
  /** @type {'connected' | 'not responding' | 'disconnected'} */
  state: 'connected',
  /** @type {Date | null} */
  answeredAt: null,
  /**
   * What the server has answered instead of a run.
   * @type {RequestError | null}
   */
  error: null,
};

/**
 * Returns for how many seconds a running run has been silent, if that is too long.
 * @param {{ name: string, state?: string }} run
 */
function silentSeconds(run) {
  const entry = listedRuns.find(({ name }) => name === run.name);
  const isSilent = !saved && run.state === 'running' && entry?.state === 'running' && entry.age > MAX_SILENT_SECONDS;
  return isSilent ? entry.age : null;
}

/**
 * Returns how a run has ended, `running`, or why it isn't known to be running.
 * @param {{ name: string, state?: string }} run
 */
function stateOf(run) {
  if (run.state !== 'running') return run.state ?? '';
  if (saved) return 'running when saved';
  if (connection.state !== 'connected') return connection.state;
  if (connection.error) return 'unknown';
  return silentSeconds(run) ? 'not responding' : 'running';
}

/**
 * Returns the coordinator's status, unless it may be outdated.
 * @param {Run} run
 */
const liveStatus = (run) => (stateOf(run) === 'running' ? run.now : null);

/**
 * Returns a run's folder as an argument of a command. Only a coordinator's own dashboard knows it.
 * @param {Run} run
 */
function folderArgument(run) {
  const coordinated = [...known.values()].find((one) => one.now);
  return coordinated ? shellArgument(coordinated.now.run_dir.replace(/[^/]*$/, '') + run.name) : null;
}

/** @param {Run | undefined} run */
function disconnectedNotice(run) {
  const folder = run && folderArgument(run);
  if (!folder) return ['Start it again, as with ', el('code', {}, 'tina show'), ', and this page reconnects.'];
  const cause = run.state === 'running' ? 'The run may have been killed. ' : '';
  return [`${cause}To see the run again, start `, el('code', {}, `tina show ${folder}`), '.'];
}

/**
 * Returns the paragraphs of the banner, which says why the dashboard is outdated or incomplete.
 * @param {Run[]} runs
 */
function notices(runs) {
  const asOf = connection.answeredAt ? ` This page is as of ${connection.answeredAt.toLocaleTimeString()}.` : '';
  if (connection.state === 'not responding') {
    return [el('p', {}, `The server isn't responding. It may be suspended or overloaded, or the network is down.${asOf}`)];
  }
  if (connection.state === 'disconnected') {
    // A run's own server exits with it, which is no failure.
    const hasEnded = runs.length > 0 && runs.every((run) => run.now && run.state !== 'running');
    const cause = hasEnded ? 'The run has ended, and its server with it. ' : `The server can't be reached.${asOf} `;
    return [el('p', { class: hasEnded ? 'expected' : null }, cause, disconnectedNotice(runs[0]))];
  }
  if (connection.error) return [el('p', {}, connection.error.message)];

  const missing = missingRuns().map((name) => `There is no run named ${name} here. Choose one from the list.`);
  const silent = runs.flatMap((run) => {
    const seconds = silentSeconds(run);
    return seconds ? [`${run.name} has recorded nothing for ${duration(seconds)}. Its coordinator may be suspended or stuck.`] : [];
  });
  return [...missing, ...silent].map((text) => el('p', {}, text));
}

/** Returns the runs of the address that the folder doesn't have. */
function missingRuns() {
  if (!connection.answeredAt) return [];
  return place().runs.filter((name) => !known.has(name) && !listedRuns.some((run) => run.name === name));
}
