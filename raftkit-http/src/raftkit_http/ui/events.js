// The events of all nodes, newest first.

const EVENTS = 400;

// `before` is the previous response, if this one follows it without a gap.
function takeEvents(cluster, before) {
  const fresh = [];
  for (const node of cluster.nodes) {
    // A node that left the cluster and is back sends its events again.
    const shown = new Set(known.events.filter((event) => event.node === node.id).map((event) => event.number));
    fresh.push(...node.events.filter((event) => !shown.has(event.number)).map((event) => ({...event, node: node.id})));
    const earlier = before?.nodes.find((each) => each.id === node.id);
    const seen = {node: node.id, at_ms: Date.now(), number: 0};
    if (earlier?.error && node.status) fresh.push({...seen, kind: "answers", message: `${node.id} answers again`});
    if (earlier?.status && node.error) fresh.push({...seen, kind: "silent", message: `${node.id} does not answer: ${node.error}`});
  }
  known.lastEvent = new Map(cluster.nodes.map((node) => [node.id, node.events.at(-1)?.number ?? known.lastEvent.get(node.id) ?? 0]));
  known.events = [...fresh, ...known.events].sort((a, b) => b.at_ms - a.at_ms || b.number - a.number).slice(0, EVENTS);
  const ids = new Set([...cluster.nodes.map((node) => node.id), ...known.events.map((event) => event.node)]);
  const only = $("event-node").value;
  const options = [...ids].sort(new Intl.Collator("en", {numeric: true}).compare).map((id) => make("option", {value: id, text: id}));
  offer($("event-node"), [make("option", {value: "", text: "all"}), ...options]);
  if (fresh.length || only !== $("event-node").value) showEvents();
}

function showEvents() {
  const only = $("event-node").value;
  const shown = known.events.filter((event) => !only || event.node === only);
  $("events-empty").hidden = shown.length > 0;
  $("events").replaceChildren(...shown.map((event) => {
    const at = new Date(event.at_ms);
    const clock = `${dateAndTime(event.at_ms)}.${String(at.getMilliseconds()).padStart(3, "0")}`;
    const kind = make("span", {class: "kind", text: event.kind});
    if (event.kind !== "silent") kind.style.setProperty("--node", colourOf(event.node));
    const said = make("p", {text: event.message});
    if (event.term) said.append(" ", make("span", {class: "term", text: `term ${count(event.term)}`}));
    return make("li", {}, make("time", {datetime: at.toISOString(), text: clock}), kind, said);
  }));
}

document.addEventListener("change", (event) => { if (event.target.id === "event-node") showEvents(); });
