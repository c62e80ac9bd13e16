// What all parts of the page share: elements, formats, and what the node has said so far.

const SVG = "http://www.w3.org/2000/svg";
const $ = (id) => document.getElementById(id);

function make(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (key === "text") element.textContent = value; else element.setAttribute(key, value);
  }
  element.append(...children);
  return element;
}
function draw(name, attributes = {}, text) {
  const element = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  if (text !== undefined) element.textContent = text;
  return element;
}
function say(element, text) { if (element.textContent !== text) element.textContent = text; }

// Leaves equal content alone, so that the reader keeps the selection and the keyboard's focus.
function show(parent, children) {
  const isShown = parent.children.length === children.length && children.every((child, at) => child.isEqualNode(parent.children[at]));
  if (!isShown) parent.replaceChildren(...children);
}

// As `show`, for the options of a <select>. The chosen one stays chosen.
function offer(select, options) {
  const chosen = select.value;
  show(select, options);
  if (select.value !== chosen && options.some((option) => option.value === chosen)) select.value = chosen;
}

// Puts an element back as it was loaded. This drops its listeners, so those for its content belong on the document.
const BLANK = document.body.cloneNode(true);
function erase(id) { $(id).replaceWith(BLANK.querySelector(`#${id}`).cloneNode(true)); }

const number = new Intl.NumberFormat("en-US");
function count(n) { return n === null || n === undefined ? "–" : number.format(n); }
function age(ms) {
  if (ms === null || ms === undefined) return "–";
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 120000) return `${(ms / 1000).toFixed(1)} s`;
  if (ms < 7200000) return `${Math.round(ms / 60000)} min`;
  if (ms < 172800000) return `${Math.round(ms / 3600000)} h`;
  return `${Math.round(ms / 86400000)} days`;
}
function bytes(size) {
  if (!size) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (size >= 1024 && at < units.length - 1) { size /= 1024; at += 1; }
  return `${size < 10 && at ? size.toFixed(1) : Math.round(size)} ${units[at]}`;
}
function timeOfDay(ms) { return new Date(ms).toTimeString().slice(0, 8); }
function dateAndTime(ms) {
  const at = new Date(ms);
  const date = [at.getFullYear(), at.getMonth() + 1, at.getDate()].map((part) => String(part).padStart(2, "0")).join("-");
  return `${date} ${timeOfDay(ms)}`;
}

// All that a token has revealed is here and in the elements "cluster" and "brand", so that it can be forgotten at once.
function nothingKnown() {
  return {cluster: null, firstHeardAt: 0, heardAt: 0, colours: new Map(), cards: new Map(), samples: [], events: [],
    lastEvent: new Map(), counted: null, list: null, lookUp: null};
}
let known = nothingKnown();

function colourOf(id) {
  if (!known.colours.has(id)) known.colours.set(id, `var(--s${known.colours.size % 7})`);
  return known.colours.get(id);
}

function isOutsider(cluster) { return cluster.quorum.voters > 0 && !cluster.nodes.find((node) => node.id === cluster.asked)?.node; }

function leaderStatus(cluster) { return cluster.nodes.find((node) => node.id === cluster.leader)?.status; }

// A leader without a quorum may have been replaced, so its log is no measure of the cluster's rate, or of any lag.
function hasWorkingLeader(cluster) {
  const status = leaderStatus(cluster);
  return Boolean(status) && status.vitals.is_reachable !== false;
}

// --- log indexes ----------------------------------------------------------------------------------------------------

// At a restore or a recovery, the index jumps to the wall clock times INDEXES_PER_SECOND, which has 16 digits
// (raftkit_core/runtime/index_jump.py). No cluster gets to JUMP_MIN by writing.
const JUMP_MIN = 2 ** 40, INDEXES_PER_SECOND = 2 ** 20;

function highestCommitted(cluster) { return Math.max(0, ...cluster.nodes.map((node) => node.status?.committed ?? 0)); }

// Whether a node's distance from the leader may include a jump, and so is not a number of entries.
function lagSpansJump(cluster, node) { return Boolean(leaderStatus(cluster) && node.status) && node.lag_entries === null; }

function lagWords(cluster, node) {
  if (!hasWorkingLeader(cluster)) return "–";
  if (lagSpansJump(cluster, node)) return "a snapshot";
  if (node.status) return count(node.lag_entries);
  return node.lag_entries ? `≥ ${count(node.lag_entries)}` : "–";  // it may have lost what it had acknowledged
}

// The leading groups of digits that all long indexes have, such as "1,719,732,882,". The last two groups are never among them.
function sharedDigits(cluster) {
  const indexes = cluster.nodes.flatMap(({status}) => (status ? [status.last_log_index, status.committed, status.applied, status.snapshot] : []));
  const texts = indexes.filter((index) => index >= JUMP_MIN).map(count);
  let shared = (texts[0] ?? "").slice(0, -7);
  while (!texts.every((text) => text.startsWith(shared))) shared = shared.replace(/\d+,$/, "");
  return shared;
}

function shortIndex(index, shared) { return shared && index >= JUMP_MIN ? `…${count(index).slice(shared.length)}` : count(index); }
