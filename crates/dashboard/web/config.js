// What the runs were told to do, and what their processes wrote.

let onlyChanged = true;

/** The keys of the configs; of several runs beside each other. */
function config(root, runs) {
  const keys = new Map();
  runs.forEach((run, at) => {
    for (const key of run.about.config) {
      const known = keys.get(key.name) ?? { default: key.default, values: runs.map(() => null), changed: false };
      known.values[at] = key.value;
      known.changed ||= key.changed;
      keys.set(key.name, known);
    }
  });
  const shown = [...keys].filter(([, key]) => !onlyChanged || key.changed);
  const differ = ({ values }) => values.some((value) => value !== values[0]);
  const head = ['Key', ...runs.map((run) => (runs.length > 1 ? run.name : 'Value')), 'Default'];
  const row = ([name, key]) =>
    el(
      'tr',
      {},
      el('td', {}, el('code', {}, name)),
      key.values.map((value) => el('td', {}, el(differ(key) || (!onlyChanged && key.changed) ? 'b' : 'span', {}, value ?? 'unset'))),
      el('td', { class: 'soft' }, key.default ?? ''),
    );
  const box = el('input', {
    type: 'checkbox', checked: onlyChanged, onchange: () => config(root, runs, (onlyChanged = box.checked)),
  });
  root.replaceChildren(
    el('label', { class: 'controls' }, box, 'only keys that differ from their defaults'),
    el(
      'div',
      { class: 'scroll' },
      el('table', {}, el('tr', {}, head.map((name) => el('th', {}, name))), shown.map(row)),
    ),
  );
}

let log;
let logSearch = '';

/** The logs of a run's processes: their ends. What is there stays, so that it can be selected and copied. */
async function logs(root, run) {
  const names = run.about.logs;
  if (!names.includes(log)) log = names.includes('coordinator.log') ? 'coordinator.log' : names[0];
  const text = log ? await ask('log', run.name, log) : 'No process has written a log.';
  const shows = JSON.stringify([run.name, log, names]);
  if (root.shows !== shows || !root.querySelector('pre')) {
    const options = Object.fromEntries(names.map((name) => [name, [name]]));
    const list = choice('Log', options, log, (name) => logs(root, run, (log = name)));
    const search = el('input', {
      type: 'search', placeholder: 'search lines', 'aria-label': 'search lines', value: logSearch,
      oninput: () => root.querySelector('pre').replaceChildren(matchingLines(root.text, (logSearch = search.value))),
    });
    root.replaceChildren(el('div', { class: 'controls' }, list, search), el('pre'));
    root.shows = shows;
    root.text = '';
  }
  const fresh = root.text ? after(root.text, text) : text;
  root.text = text;
  if (fresh) root.querySelector('pre').append(matchingLines(fresh, logSearch));
}

function matchingLines(text, search) {
  if (!search) return text;
  const lines = text.split('\n').filter((line) => line.toLowerCase().includes(search.toLowerCase()));
  return lines.map((line) => `${line}\n`).join('');
}

/** What a log has behind the part that was read before. Both are its end, so the newer one may begin later. */
function after(before, text) {
  const end = before.slice(-1000);
  const at = text.lastIndexOf(end);
  return at < 0 ? text : text.slice(at + end.length);
}
