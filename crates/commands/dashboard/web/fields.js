// Finds every number in the records of steps and evaluations, so that a new field gets a chart by itself.
// `crates/runs/trackers/src/scalars.rs` does the same for TensorBoard and W&B.

/**
 * @typedef {object} Field
 * @property {string} name Its path in the JSON, such as `learner.loss` or `rewards[format].mean`.
 * @property {string[]} keys The parts of the path.
 * @property {boolean} hasInterval Whether the fields `low` and `high` next to it are its confidence interval.
 * @typedef {{ children: Map<string, FieldNode>, isList: boolean, isNumber: boolean }} FieldNode
 */

/** These fields identify a record. */
const IDENTIFYING_FIELDS = ['step', 'version'];
/** In an object with `low` and `high`, one of these fields is the estimate. */
const ESTIMATE_FIELDS = ['value', 'mean', 'accuracy'];

/**
 * A run's list of records is replaced when it grows, so an entry never becomes stale.
 * @type {WeakMap<object[], Field[]>}
 */
const fieldsByRecords = new WeakMap();

/** @returns {FieldNode} */
const newFieldNode = () => ({ children: new Map(), isList: false, isNumber: false });

/**
 * An item of a list is identified by its text field, such as a reward's name, or by the k of pass@k.
 * @param {any} item
 * @param {number} index
 */
function itemName(item, index) {
  if (typeof item !== 'object' || item === null) return String(index);
  return String(item.k ?? Object.values(item).find((value) => typeof value === 'string') ?? index);
}

/**
 * @param {FieldNode} parent
 * @param {string} key
 * @param {any} value
 */
function addField(parent, key, value) {
  if (value == null || typeof value === 'string') return;
  let node = parent.children.get(key);
  if (!node) parent.children.set(key, (node = newFieldNode()));

  if (Array.isArray(value)) {
    node.isList = true;
    value.forEach((item, index) => addField(node, itemName(item, index), item));
  } else if (typeof value === 'object') {
    for (const inner in value) if (!(parent.isList && inner === 'k')) addField(node, inner, value[inner]);
  } else {
    node.isNumber = true;
  }
}

/**
 * @param {FieldNode} node
 * @param {string} name
 * @param {string[]} keys
 * @returns {Field[]}
 */
function fieldsBelow(node, name, keys) {
  const hasBounds = node.children.has('low') && node.children.has('high');
  const estimate = hasBounds && !node.isList ? ESTIMATE_FIELDS.find((key) => node.children.has(key)) : undefined;
  return [...node.children].flatMap(([key, child]) => {
    if (estimate && (key === 'low' || key === 'high')) return [];
    const path = node.isList ? `${name}[${key}]` : [name, key].filter(Boolean).join('.');
    if (child.isNumber) return [{ name: path, keys: [...keys, key], hasInterval: key === estimate }];
    return fieldsBelow(child, path, [...keys, key]);
  });
}

/**
 * Returns the numbers and flags that any of the records has.
 * @param {any[]} records
 */
function numericFields(records) {
  let fields = fieldsByRecords.get(records);
  if (fields) return fields;

  const root = newFieldNode();
  for (const record of records) {
    for (const key in record) if (!IDENTIFYING_FIELDS.includes(key)) addField(root, key, record[key]);
  }
  fields = fieldsBelow(root, '', []);
  fieldsByRecords.set(records, fields);
  return fields;
}

/**
 * Returns a record's number at a path, or null if it has none. A flag is 0 or 1.
 * @param {any} record
 * @param {string[]} keys
 */
function readField(record, keys) {
  let value = record;
  for (const key of keys) {
    value = Array.isArray(value) ? value.find((item, index) => itemName(item, index) === key) : value?.[key];
  }
  return value == null ? null : Number(value);
}
