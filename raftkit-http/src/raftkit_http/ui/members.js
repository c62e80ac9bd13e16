// A card for each member.

const ROLES = {leader: "Leader", follower: "Follower", candidate: "Candidate", learner: "Learner", shutdown: "Shut down",
  former: "Former leader", outsider: "Not a member"};
const FACTS = [
  ["term", "Term"], ["last", "Last entry"], ["commit", "Committed"], ["applied", "Applied"], ["behind", "Entries behind"],
  ["contact", "Last contact"], ["snapshot", "Snapshot"], ["store", "Log size"], ["up", "Up for"],
];

function card(id) {
  const item = make("li", {class: "member"});
  const parts = {item, name: make("h3", {text: id}), role: make("span", {class: "badge"}), voter: make("span", {class: "badge"}),
    zone: make("span", {class: "badge"}), reach: make("span", {class: "badge reach"}), trouble: make("p", {class: "trouble"}), facts: {}};
  parts.bar = draw("svg", {class: "bar", role: "img", preserveAspectRatio: "none", viewBox: "0 0 1000 22"});
  const facts = make("dl", {class: "facts"});
  for (const [key, label] of FACTS) {
    parts.facts[key] = make("dd");
    facts.append(make("div", {}, make("dt", {text: label}), parts.facts[key]));
  }
  parts.kind = make("span");
  parts.code = make("span", {class: "code"});
  parts.link = make("a", {rel: "noreferrer", text: "its own page"});
  item.append(make("div", {class: "member-head"}, parts.name, parts.role, parts.voter, parts.zone, parts.reach), parts.bar, facts, parts.trouble,
    make("p", {class: "more"}, parts.code, parts.kind, parts.link));
  return parts;
}

function showMembers(cluster) {
  const span = spanOf(cluster), shared = sharedDigits(cluster);
  // Voters come first, or they would be lost among dozens of learners.
  const nodes = [...cluster.nodes].sort((one, other) => other.voter - one.voter || one.id.localeCompare(other.id, "en", {numeric: true}));
  known.cards = new Map(nodes.map(({id}) => [id, known.cards.get(id) ?? card(id)]));
  for (const node of nodes) {
    fill(known.cards.get(node.id), node, cluster, shared);
    bar(known.cards.get(node.id).bar, node, span);
  }
  const items = [...known.cards.values()].map((parts) => parts.item), shown = $("members").children;
  if (shown.length !== items.length || items.some((item, at) => item !== shown[at])) $("members").replaceChildren(...items);
  say($("shared-digits"), shared && `Indexes with … begin with ${shared.slice(0, -1)}.`);
}

function roleOf(node, cluster) {
  if (node.id === cluster.leader) return "leader";
  if (!node.node) return "outsider";
  return node.status?.role === "leader" ? "former" : node.status?.role;
}

// Returns the state of a node's card, the words of its badge, and an explanation.
function conditionOf(node, cluster) {
  const status = node.status;
  if (!status && !node.error) return ["warn", "not asked", `${cluster.asked} does not know this member.`];
  const isForeign = cluster.nodes.some((each) => each.status?.other_clusters.some((other) => other.node === node.id));
  if (!status) return ["down", isForeign ? "other cluster" : "no answer", node.error];
  if (status.fatal) return ["down", "stopped", status.fatal];
  if (status.needs_rejoin) return ["down", "must rejoin", status.needs_rejoin];
  const alarm = cluster.nodes.flatMap((each) => each.status?.diverged ?? []).find((each) => each.node === node.id);
  if (alarm) {
    const [first, last] = [count(alarm.first_index), count(alarm.last_index)];
    return ["down", "diverged", `Its state differs in ${first === last ? "entry" : `entries ${first} to`} ${last}.`];
  }
  const joining = status.joining ? `Joining: ${status.joining}` : "";
  if (!node.node) return ["warn", "answers", joining];
  if (node.id === cluster.leader && !hasWorkingLeader(cluster)) return ["warn", "unhealthy", `${node.id} is not in contact with a quorum.`];
  if (node.flaws?.length) return ["warn", "unhealthy", `${node.id} ${node.flaws.join(", and ")}. ${joining}`];
  return ["ok", "answers", joining];
}

function showCondition(parts, [state, words, explanation]) {
  parts.item.dataset.state = state;
  say(parts.reach, words);
  say(parts.trouble, explanation);
}

function fill(parts, node, cluster, shared) {
  const status = node.status, role = roleOf(node, cluster), zone = node.node?.tags?.zone;
  const isLeader = role === "leader";
  showCondition(parts, conditionOf(node, cluster));
  parts.role.className = `badge ${role}`;
  say(parts.role, ROLES[role] ?? "");
  say(parts.voter, node.voter ? "voter" : role === "outsider" || role === "learner" ? "" : "non-voter");
  say(parts.zone, zone ? `zone ${zone}` : "");
  const facts = {
    term: count(status?.term),
    last: shortIndex(status?.last_log_index, shared),
    commit: shortIndex(status?.committed, shared),
    applied: shortIndex(status?.applied, shared),
    behind: isLeader ? "–" : lagWords(cluster, node),
    contact: isLeader ? "–" : age(node.last_contact_ms),
    snapshot: shortIndex(status?.snapshot, shared),
    store: bytes(status?.storage.size_bytes),
    up: age(status?.uptime_ms),
  };
  for (const [key] of FACTS) say(parts.facts[key], facts[key]);
  say(parts.kind, status ? `${status.storage.adapter || "?"} · ${status.state_machine} · ${status.version}${status.python ? ` on Python ${status.python}` : ""}` : "");
  say(parts.code, status?.code ? `code ${status.code}` : "");
  const page = node.id === cluster.asked ? null : pageOf(node);
  parts.link.hidden = !page;
  if (page && parts.link.getAttribute("href") !== page) parts.link.setAttribute("href", page);
  parts.link.setAttribute("aria-label", `the page of ${node.id}`);
}

function pageOf(node) {
  if ("relayed" in document.body.dataset) return null;  // the browser does not trust the nodes
  try {
    const url = new URL(node.node.client || node.node.peer);
    const query = link.group === "default" ? "" : `?group=${link.group}`;
    return url.protocol === "http:" || url.protocol === "https:" ? `${url.origin}/ui${query}` : null;
  } catch (error) { return null; }
}

// The bars end at the leader's last entry, so that a gap at the end of a bar is what "Entries behind" counts.
// Other nodes may report later, and then have more.
function spanOf(cluster) {
  const states = cluster.nodes.filter((node) => node.status && !lagSpansJump(cluster, node)).map((node) => node.status);
  const leader = leaderStatus(cluster);
  const end = Math.max(1, ...(leader ? [leader] : states).map((status) => status.last_log_index || 0));
  return {start: Math.min(end - 1, ...states.map((status) => status.purged || 0)), end};
}

function bar(svg, node, {start, end}) {
  const x = (index) => Math.max(0, Math.min(1000, ((index - start) / (end - start)) * 1000));
  const status = node.status;
  const pieces = [draw("rect", {class: "t", x: 0, y: 7, width: 1000, height: 8, rx: 4})];
  let label = `no log of ${node.id} is known`;
  if (status && status.last_log_index !== null) {
    const first = x(status.purged || 0), last = x(status.last_log_index);
    const applied = x(Math.min(status.applied || 0, status.last_log_index));
    pieces.push(draw("rect", {class: "l", x: first, y: 7, width: Math.max(2, last - first), height: 8, rx: 4}));
    pieces.push(draw("rect", {class: "a", x: first, y: 7, width: Math.max(0, applied - first), height: 8, rx: 4}));
    if (status.snapshot !== null) {
      const at = Math.min(994, Math.max(6, x(status.snapshot)));
      pieces.push(draw("rect", {class: "s", x: at - 4, y: 3, width: 8, height: 16, rx: 2}));
    }
    if (status.committed !== null) pieces.push(draw("rect", {class: "c", x: Math.min(996, x(status.committed)), y: 1, width: 4, height: 20}));
    label = `log from ${(status.purged || 0) + 1} to ${status.last_log_index}, committed ${count(status.committed)}, applied ${count(status.applied)}`;
  }
  svg.setAttribute("aria-label", label);
  svg.replaceChildren(...pieces);
}
