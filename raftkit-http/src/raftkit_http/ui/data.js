// The panel Data. Its requests are audited, so it makes none while it is closed, or while nothing is committed.

const RECOUNT_MS = 3000, READ_MS = 4000;
const NO_QUORUM = "Cannot be read without a quorum.";

function showData(cluster) {
  if (!cluster.may_read_state) return erase("data");
  $("data").hidden = false;
  const last = known.counted;
  if (!last || document.hidden) return;
  const isDue = Date.now() - last.at >= RECOUNT_MS && !last.isUnderWay && last.committed !== highestCommitted(cluster);
  if (isDue || cluster.state === "no quorum") readData();
}

function failureOf({error}) {
  if (known.cluster?.state === "no quorum" || error?.code === "QUORUM_NOT_ENOUGH") return NO_QUORUM;
  return error ? `${error.message}\n${error.hint ?? ""}` : "This node does not answer.";
}

async function requestData(path, query, options) {
  if (known.cluster.state === "no quorum") return {};
  return request(`${path}?${new URLSearchParams({...query, timeout_ms: READ_MS})}`, {...options, timeout: 2 * TIMEOUT_MS});
}

// Reads all that is on screen again: the summaries, the chosen page, and the value that was looked up.
async function readData() {
  const panel = $("data");
  if (!panel.open) return;
  const counted = known.counted = {at: Date.now(), committed: highestCommitted(known.cluster), isUnderWay: true};
  const {list} = known;
  if (known.lookUp) lookUp(known.lookUp);
  const answer = await requestData("v1/state", list ? {...list.query, offset: list.offsets.at(-1)} : {});
  if (!panel.isConnected || counted !== known.counted) return;
  counted.isUnderWay = false;
  const {attributes = {}, indexes = [], summaries = [], migration, page} = answer.data ?? {};
  const note = migration ? `The data is not shown until it is migrated: ${migration}.` : `Read at ${timeOfDay(counted.at)}.`;
  say($("data-note"), answer.data ? note : failureOf(answer));
  showSummaries(summaries);
  showPage(list, page);
  if (answer.status === 404) known.list = null;  // a deploy has removed it
  if (!answer.data || migration) counted.committed = null;  // so that it is tried again
  if (!answer.data) return;
  const names = Object.keys(attributes).filter((name) => !summaries.some((each) => name.startsWith(`${each.name}._`)));
  const byIndex = indexes.filter((each) => !each.name.includes("._")).map((each) => make("option", {value: each.name, text: `${each.name} (index)`}));
  offer($("data-attribute"), [...names.map((text) => make("option", {text})), ...byIndex]);
  $("data-form").hidden = !names.length;
}

// --- summaries and pages --------------------------------------------------------------------------------------------

function titleOf({name, queue}) { return typeof queue === "string" ? `${name} › ${queue || "(no name)"}` : name; }

// The numbers change all the time. The buttons stay, so that none loses the focus, or vanishes under a finger.
function showSummaries(summaries) {
  const body = $("data-sizes");
  const shape = JSON.stringify(summaries.map((each) => [each.name, each.queue, Object.keys(each.counts)]));
  if (body.dataset.shape !== shape) body.replaceChildren(...summaries.map(rowOf));
  body.dataset.shape = shape;
  summaries.forEach(({counts, value}, at) => {
    const cell = body.children[at].lastChild;
    Object.entries(counts).forEach(([kind, size], place) => {
      say(cell.children[place], size === null ? kind : `${count(size)} ${size === 1 ? kind.replace(/s$/, "") : kind}`);
      cell.children[place].toggleAttribute("data-alarm", size > 0 && (kind === "dead" || kind === "failed"));
    });
    say(cell.lastChild, value ?? "");
  });
}

function rowOf({name, queue, counts}) {
  const sizes = Object.keys(counts).map((kind) => {
    const query = JSON.stringify({name, kind, ...(typeof queue === "string" && {queue})});
    return kind === "items" ? make("span", {class: "term"}) : make("button", {type: "button", "data-list": query});
  });
  return make("tr", {}, make("th", {scope: "row", text: titleOf({name, queue})}), make("td", {}, ...sizes, make("code")));
}

function showPage(list, page) {
  $("data-page").hidden = !page;
  const rows = page?.rows ?? [], first = list?.offsets.at(-1);
  const range = rows.length ? `${count(first + 1)} to ${count(first + rows.length)}` : "none";
  say($("data-page-title"), page ? `${titleOf(list.query)}, ${list.query.kind}: ${range}` : "");
  const isDict = [...$("data-attribute").options].some((option) => option.value === list?.query.name);
  const cellOf = (text) => make("td", {}, isDict ? make("button", {type: "button", "data-key": text, text}) : text);
  show($("data-columns"), Object.keys(rows[0] ?? {}).map((text) => make("th", {scope: "col", text})));
  show($("data-rows"), rows.map((row) => make("tr", {}, ...Object.values(row).map(cellOf))));
  if (!page) return;
  list.next = page.next_offset;
  $("data-previous").disabled = !first;
  $("data-next").disabled = list.next === null;
}

// --- single values --------------------------------------------------------------------------------------------------

async function lookUp(path) {
  const panel = $("data");
  if (path !== known.lookUp) ["data-path", "data-value"].forEach((id) => say($(id), ""));
  known.lookUp = path;
  const answer = await requestData("v1/state/get", {}, {method: "POST", body: JSON.stringify({path})});
  if (!panel.isConnected || path !== known.lookUp) return;
  say($("data-path"), `${path.join(" › ")}, at ${timeOfDay(Date.now())}:`);
  say($("data-value"), !answer.data ? failureOf(answer) : answer.data.json ? indented(answer.data.json) : "There is no such key.");
}

function typedKeys() { return [...$("data-keys").querySelectorAll("input")].map((input) => input.value); }

// Keeps one empty field after the last key, for a key or field within that value.
function offerNextKey() {
  const wanted = typedKeys().findLastIndex(Boolean) + 2;
  const fields = $("data-keys");
  while (fields.children.length > wanted && !fields.lastChild.contains(document.activeElement)) fields.lastChild.remove();
  if (fields.children.length < wanted) {
    fields.append(make("label", {class: "filter"}, "Inner key ", make("input", {autocomplete: "off", spellcheck: "false"})));
  }
}

// Works on the text, because parsing would round large integers and reorder keys that are numbers.
function indented(json) {
  let depth = 0;
  const newLine = (step) => `\n${"  ".repeat(depth += step)}`;
  return json.replace(/"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]/g, (token) => {
    if (token === "{" || token === "[") return token + newLine(1);
    if (token === "}" || token === "]") return newLine(-1) + token;
    if (token === ",") return token + newLine(0);
    return token === ":" ? ": " : token;
  });
}

document.addEventListener("input", (event) => { if (event.target.closest("#data-keys")) offerNextKey(); });
document.addEventListener("toggle", (event) => { if (event.target.id === "data") readData(); }, {capture: true});  // it does not bubble
document.addEventListener("submit", (event) => {
  if (event.target.id !== "data-form") return;
  event.preventDefault();
  lookUp([$("data-attribute").value, ...typedKeys()].filter(Boolean));
});
document.addEventListener("click", ({target: {id, dataset}}) => {
  if (dataset.key !== undefined) return lookUp([known.list.query.name, dataset.key]);
  if (dataset.list) known.list = {query: JSON.parse(dataset.list), offsets: [0]};
  else if (id === "data-next" && known.list.next !== known.list.offsets.at(-1)) known.list.offsets.push(known.list.next);
  else if (id === "data-previous" && known.list.offsets.length > 1) known.list.offsets.pop();
  else return;
  readData();
});
