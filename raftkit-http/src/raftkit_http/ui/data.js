// The panel Data. Its requests are audited, so it makes none while it is closed, or while nothing is committed.

const RECOUNT_MS = 10000;

function showData(cluster) {
  if (!cluster.may_read_state) return erase("data");
  $("data").hidden = false;
  const last = known.counted;
  if (last && Date.now() - last.at >= RECOUNT_MS && last.committed !== highestCommitted(cluster) && !document.hidden) showAttributes();
}

function failureOf({error}) { return error ? `${error.message}\n${error.hint ?? ""}` : "This node does not answer."; }

async function showAttributes() {
  const panel = $("data");
  if (!panel.open) return;
  const counted = known.counted = {at: Date.now(), committed: highestCommitted(known.cluster)};
  const answer = await request("v1/state", {timeout: 2 * TIMEOUT_MS});
  if (!panel.isConnected || counted !== known.counted) return;
  say($("data-note"), answer.data ? `Counted at ${timeOfDay(counted.at)}.` : failureOf(answer));
  const sizes = Object.entries(answer.data?.attributes ?? {});
  show($("data-sizes"), withPartsFolded(sizes).map(([text, size]) => (
    make("tr", {}, make("th", {scope: "row", text}), make("td", {text: count(size)})))));
  if (!answer.data) {
    counted.committed = null;  // so that it is tried again
    return;
  }
  const byIndex = answer.data.indexes.map((each) => make("option", {value: each.name, text: `${each.name} (index)`}));
  offer($("data-attribute"), [...sizes.map(([text]) => make("option", {text})), ...byIndex]);
  $("data-form").hidden = !sizes.length;
}

async function lookUp() {
  const panel = $("data");
  const path = known.lookUp = [$("data-attribute").value, ...typedKeys()].filter(Boolean);
  say($("data-path"), "");
  say($("data-value"), "");
  const answer = await request("v1/state/get", {method: "POST", body: JSON.stringify({path}), timeout: 2 * TIMEOUT_MS});
  if (!panel.isConnected || path !== known.lookUp) return;
  say($("data-path"), `${path.join(" › ")}, at ${timeOfDay(Date.now())}:`);
  say($("data-value"), !answer.data ? failureOf(answer) : answer.data.json ? indented(answer.data.json) : "There is no such key.");
}

// A part has one row, with the size of its first collection, as in `raftkit state`.
function withPartsFolded(sizes) {
  const rows = new Map();
  for (const [name, size] of sizes) {
    const row = name.replace(/\..*/, ".*");
    rows.set(row, rows.get(row) ?? size);
  }
  return [...rows];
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
document.addEventListener("toggle", (event) => { if (event.target.id === "data") showAttributes(); }, {capture: true});  // it does not bubble
document.addEventListener("submit", (event) => {
  if (event.target.id !== "data-form") return;
  event.preventDefault();
  lookUp();
});
