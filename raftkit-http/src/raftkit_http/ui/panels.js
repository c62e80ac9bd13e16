// The figures, notices and tables that show the latest response.

const RESTORE_NOTICE_MS = 3600000;

function showFigures(cluster) {
  say($("f-leader"), cluster.leader || "none");
  say($("f-term"), count(cluster.term));
  say($("f-quorum"), cluster.quorum.voters ? `${cluster.quorum.working} of ${cluster.quorum.voters}` : "–");
  say($("f-commit"), shortIndex(highestCommitted(cluster), sharedDigits(cluster)));
  say($("f-rate"), count(known.samples.at(-1).rate));
  const measured = cluster.nodes.filter((node) => node.node && (node.status || node.lag_entries));
  const last = measured.find((node) => lagSpansJump(cluster, node)) ?? measured.sort((one, other) => other.lag_entries - one.lag_entries)[0];
  say($("f-lag"), last ? lagWords(cluster, last) : "–");
  const id = cluster.cluster_id ? `cluster id ${cluster.cluster_id}` : "no cluster id yet";
  say($("foot"), `${id} · what other nodes say comes over the peer connections of ${cluster.asked}`);
}

function showNotices(cluster) {
  const notices = [];
  const committed = highestCommitted(cluster), jumpedAt = (committed / INDEXES_PER_SECOND) * 1000;
  if (committed >= JUMP_MIN && Date.now() - jumpedAt < RESTORE_NOTICE_MS) {
    const when = jumpedAt > Date.now() + 60000 ? "" : ` at about ${dateAndTime(jumpedAt).slice(0, -3)}`;  // clocks may differ
    notices.push(`The cluster was restored from a backup or recovered${when}. Its log indexes have jumped ahead.`);
  }
  show($("notices"), notices.map((text) => make("p", {text})));
}

// --- autopilot ------------------------------------------------------------------------------------------------------

function showAutopilot(cluster) {
  const pilot = leaderStatus(cluster)?.autopilot;
  $("autopilot").hidden = !pilot;
  if (!pilot) return;
  const {voters, admit, replace_after_ms: silence} = pilot.policy;
  say($("autopilot-policy"), `keeps ${voters} voters · admits ${admit.join(", ") || "no new node"} · replaces after ${age(silence)}`);
  const idle = pilot.is_goal_met ? "Nothing to do." : "The goal is not met.";
  say($("autopilot-step"), pilot.next_step ? `Next step: ${pilot.next_step}.` : pilot.blocked ? `Waiting: ${pilot.blocked}.` : idle);
  $("autopilot-step").toggleAttribute("data-blocked", Boolean(pilot.blocked));
  const notes = [
    pilot.critical_zone && `Losing zone ${pilot.critical_zone} would cost the quorum.`,
    ...pilot.applicants.map((one) => `${one.id} at ${one.peer} ${one.refusal ? `is refused: ${one.refusal}` : "asks to join"}`),
    pilot.barred.length && `Barred: ${pilot.barred.join(", ")}`,
  ].filter(Boolean);
  show($("autopilot-notes"), notes.map((text) => make("li", {text})));
}

// --- methods and indexes ---------------------------------------------------------------------------------------------

// A phone has no room for columns, so there each cell shows the title of its own.
function labelled(panel, cells) {
  const titles = $(panel).querySelectorAll("thead th");
  return cells.map((text, at) => make("td", {text, "data-label": titles[at + 1].textContent}));
}

function showMethods(cluster) {
  const all = cluster.nodes.flatMap((node) => (node.status?.methods || []).map((each) => ({...each, node: node.id})));
  const names = new Set(all.filter((each) => each.calls || each.stuck).map((each) => each.name));
  const time = (seconds) => (seconds < 0.01 ? `${(seconds * 1000).toFixed(2)} ms` : age(seconds * 1000));
  const rows = [...names].sort().map((name) => {
    const runs = all.filter((each) => each.name === name);
    const sum = (field) => runs.reduce((total, each) => total + each[field], 0);
    const troubles = new Set(runs.map((each) => (each.stuck ? `stuck on ${each.node}` : each.last_failure)).filter(Boolean));
    const places = new Set(runs.map((each) => each.runs_in).filter(Boolean));
    const cells = [count(sum("calls")), count(sum("refusals")), count(sum("failures")), time(sum("seconds") / (sum("calls") || 1)),
      time(Math.max(...runs.map((each) => each.longest_seconds))), [...places].sort().join(", ") || "–", [...troubles].join("; ") || "–"];
    const title = make("th", {scope: "row"}, `${name} `, make("span", {class: "term", text: runs[0].kind}));
    return make("tr", {}, title, ...labelled("methods", cells));
  });
  $("methods").hidden = !rows.length;
  show($("method-rows"), rows);
}

function showIndexes(cluster) {
  const all = cluster.nodes.flatMap((node) => (node.status?.indexes || []).map((each) => ({...each, node: node.id})));
  const isShown = (each) => !each.name.includes("._") || each.duplicates || each.left_out;  // as in `raftkit state`
  const rows = [...new Set(all.filter(isShown).map((each) => each.name))].map((name) => {
    const copies = all.filter((each) => each.name === name);
    const most = (field) => count(Math.max(...copies.map((each) => each[field])));
    const duplicates = copies.some((each) => each.is_unique) ? most("duplicates") : "–";
    const cells = [most("entries"), duplicates, most("left_out"), copies.map((each) => each.node).join(" ")];
    const title = make("th", {scope: "row"}, `${name} `, make("span", {class: "term", text: `on ${copies[0].attribute}`}));
    return make("tr", {}, title, ...labelled("indexes", cells));
  });
  $("indexes").hidden = !rows.length;
  show($("index-rows"), rows);
}

// --- locks, elections, registrations ---------------------------------------------------------------------------------

function showLocks({places: all}) {
  if (!all?.names) return erase("places");
  $("places").hidden = false;
  const some = all.lines.length < all.names ? ` · ${all.lines.length} of ${count(all.names)} names shown` : "";
  say($("places-note"), `${count(all.held)} held, ${count(all.waiting)} waiting${some} · as ${all.node} sees it`);
  show($("lines"), all.lines.map((line) => make("tr", {},
    make("th", {scope: "row", title: line.name}, make("p", {text: line.name})), who(line.holders, line.held), who(line.waiters, line.waiting))));
}

function minutes(ms) { return ms == null ? null : ms < 60000 ? "under 1 min" : `${count(Math.floor(ms / 60000))} min`; }

function who(first, total) {
  const rows = first.map((place) => {
    const session = `session ${place.session}`;
    const row = make("p", {title: place.token ? `${session}, token ${place.token}` : session}, make("bdi", {text: place.label || session}));
    if (place.label) row.append(" ", make("span", {class: "term", text: session}));
    const details = [place.host, place.pid && `pid ${place.pid}`, place.host && minutes(place.age_ms), place.shared && "shared", place.evicted && "evicted"].filter(Boolean).join(", ");
    if (details) {
      row.title += `, ${details}`;
      row.append(" ", make("bdi", {class: "term", text: details}));
    }
    return row;
  });
  if (total > first.length) rows.push(make("p", {class: "quiet", text: `and ${count(total - first.length)} more`}));
  return make("td", {}, ...(total ? rows : ["–"]));
}
