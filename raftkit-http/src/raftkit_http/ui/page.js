// Polls the node, shows the state of that connection, and handles the token.

const POLL_MS = 1000, SLOW_MS = 5000, TIMEOUT_MS = 5000;
const LIVE_MS = 5000;  // more than lies between two responses, even while another member hangs
const ICONS = {
  ok: "M5 13l5 5L20 7", warn: "M12 5v9M12 19v.01", bad: "M6 6l12 12M18 6L6 18", wait: "M5 12h.01M12 12h.01M19 12h.01",
};
const STATES = {
  "healthy": ["ok", "Healthy"], "degraded": ["warn", "Degraded"], "no leader": ["warn", "No leader"],
  "split": ["bad", "Split brain"], "waiting": ["wait", "Waiting after a restore"],
  "diverged": ["bad", "Diverged"], "no quorum": ["bad", "No quorum"], "not initialized": ["wait", "Not a cluster yet"],
};

function groupInAddress() { return encodeURIComponent(new URLSearchParams(location.search).get("group") ?? ""); }

const link = {
  token: "",  // only here: a browser brings its storage back with a closed tab
  refusal: "",  // why the last token was dropped
  hasAskedForToken: false,
  group: groupInAddress(),  // encoded, as in the header
  trouble: null,  // what the banner says in place of the cluster's health
  pausedAt: null,
  polls: 0,
  timer: 0,
};

// --- polling --------------------------------------------------------------------------------------------------------

// Returns the `data` or the `error` of the response, and its `status`. Without a response from a node, it has neither.
async function request(url, {group = link.group, timeout = TIMEOUT_MS, ...options} = {}) {
  const headers = {Accept: "application/json", "Content-Type": "application/json"};
  if (link.token) headers.Authorization = `Bearer ${link.token}`;
  if (group) headers["Raftkit-Group"] = group;
  const stop = new AbortController();
  const timer = setTimeout(() => stop.abort(), timeout);
  try {
    const response = await fetch(url, {...options, headers, signal: stop.signal, cache: "no-store", redirect: "error"});
    const answer = await response.json();
    return answer.schema?.startsWith("raftkit.") ? {...answer, status: response.status} : {};
  } catch (error) {
    return {};
  } finally { clearTimeout(timer); }
}

// Each call drops the poll that is under way, whose response may be for another token, or arrive during a pause.
async function poll() {
  const own = ++link.polls;
  clearTimeout(link.timer);
  if (link.pausedAt) return;
  let answer = await request("v1/groups", {group: ""});
  if (own !== link.polls) return;
  if (answer.data) {
    const isOpen = offerGroups(answer.data);
    const after = [...known.lastEvent].map(([id, last]) => `${id}:${last}`).join(",");
    answer = await request(`v1/cluster?timeout_ms=4000${after && `&events_after=${encodeURIComponent(after)}`}`);
    if (own !== link.polls) return;
    if (!isOpen && answer.error) answer.error.hint = "choose another group, or open another node";
  }
  // A hidden tab goes on, because its title shows the state.
  link.timer = setTimeout(poll, document.hidden || answer.status === 401 ? SLOW_MS : answer.data ? POLL_MS : 2 * POLL_MS);
  if (answer.data) heard(answer.data);
  else if (answer.status === 401 || answer.status === 429) refused(answer);  // 429 follows too many wrong tokens
  else failed(answer.error);
  showState();
}

// Returns whether the page's group is among those of the node.
function offerGroups({groups, is_shared: isShared}) {
  const names = groups.map(encodeURIComponent);
  link.group ||= names.includes("default") ? "default" : names[0];
  const isOpen = names.includes(link.group);
  const offered = isOpen ? names : [link.group, ...names];
  show($("group"), offered.map((value) => make("option", {value, text: decodeURIComponent(value)})));
  if ($("group").value !== link.group) $("group").value = link.group;
  $("groups").hidden = isOpen && !isShared;
  return isOpen;
}

function heard(cluster) {
  const before = !link.trouble && Date.now() - known.heardAt < GAP_MS ? known.cluster : null;
  link.trouble = null;
  known.cluster = cluster;
  known.heardAt = Date.now();
  known.firstHeardAt ||= known.heardAt;
  $("cluster").hidden = false;
  try {
    say($("cluster-name"), cluster.cluster);
    say($("served-by"), cluster.asked);
    cluster.nodes.forEach((node) => colourOf(node.id));
    takeSample(cluster);
    takeEvents(cluster, before);
    for (const showPart of [showFigures, showNotices, showAutopilot, showMembers, showMethods, showIndexes, showLocks, showData]) showPart(cluster);
  } catch (error) {
    console.error(error);
    forget();
    link.trouble = {state: "bad", title: "This page cannot show the answer", words: String(error), next: "reload the page", pulse: "failed"};
  }
}

function failed(error) {
  const id = known.cluster?.asked;
  const last = id ? ` The figures below are from ${dateAndTime(known.heardAt)}.` : "";
  link.trouble = error ? {
    state: "bad", title: `${id ?? "This node"} cannot answer`, pulse: "cannot answer",
    words: `${error.message}.${last}`, next: error.hint,
  } : {
    state: "bad", title: `${id ?? "This node"} does not answer`, pulse: "no answer",
    words: last.trim(), asks: true, next: `start ${id ?? "the node"}; if it runs, check the network between it and this browser`,
  };
  markGap();
  if (id) showCondition(known.cards.get(id), ["down", link.trouble.pulse, ""]);
}

function forget() {
  known = nothingKnown();
  link.trouble = null;
  erase("brand");
  erase("cluster");
}

function followAddress() {
  link.group = groupInAddress();
  forget();
  setPaused(false);
}

// --- the banner, the title and the pulse ----------------------------------------------------------------------------

function healthOf(cluster) {
  if (!cluster) return {state: "wait", title: "Connecting", words: "Asking this node about its cluster."};
  if (isOutsider(cluster)) {
    const words = `${cluster.asked} is not a member of the cluster, so what it knows may be outdated.`;
    return {state: "wait", title: "Not a member", words, next: "open the page of a member"};
  }
  const [state, title] = STATES[cluster.state] ?? ["warn", cluster.state];
  const scope = $("groups").hidden ? "" : `Group ${decodeURIComponent(link.group)}: `;
  return {state, title, words: `${scope}${cluster.verdict}.`, next: cluster.next_step};
}

function showState() {
  const {cluster} = known, silence = Date.now() - known.heardAt;
  const health = link.trouble ?? healthOf(cluster);
  const isOverdue = Boolean(cluster) && silence >= LIVE_MS;
  const pause = cluster ? `Paused: this was ${age(silence)} ago. ` : "Paused. ";
  showHealth({...health, words: `${link.pausedAt ? pause : health.asks ? "This page keeps asking it. " : ""}${health.words}`.trim()});
  $("main").toggleAttribute("data-paused", Boolean(link.pausedAt));
  if (link.pausedAt) showPulse("wait", "paused");
  else if (link.trouble) showPulse("bad", cluster ? `${health.pulse} for ${age(silence)}` : health.pulse);
  else if (isOverdue) showPulse("wait", `last answer ${age(silence)} ago`);
  else showPulse(cluster ? "ok" : "wait", cluster ? "live" : "connecting");
  $("main").toggleAttribute("data-stale", Boolean(link.trouble) || (isOverdue && !link.pausedAt));
  const alarm = health.state !== "ok" && (cluster || link.trouble) && `\u26a0 ${health.title}`;
  const group = cluster && link.group !== "default" && `group ${decodeURIComponent(link.group)}`;
  document.title = [link.pausedAt && "Paused", alarm, group, cluster?.cluster, "raftkit"].filter(Boolean).join(" · ");
  // The nodes that answered last time come first.
  const others = cluster && (link.trouble || isOutsider(cluster)) ? cluster.nodes.filter((node) => node.id !== cluster.asked && pageOf(node)) : [];
  others.sort((one, other) => Number(!one.status) - Number(!other.status));
  show($("others"), others.map((node) => make("a", {href: pageOf(node), text: `Open ${node.id}`})));
  showCharts();
}

function showHealth({state, title, words, next}) {
  const icon = draw("svg", {viewBox: "0 0 24 24"});
  icon.append(draw("path", {d: ICONS[state]}));
  show($("health-icon"), [icon]);
  $("health").dataset.state = state;
  say($("health-state"), title);
  say($("health-words"), words);
  say($("health-next"), (next ?? "").replaceAll("; if ", ";\nif "));
}

function showPulse(state, text) {
  $("pulse").dataset.state = state;
  say($("pulse-text"), text);
}

function setPaused(isPaused) {
  if (link.pausedAt) markGap();
  link.pausedAt = isPaused ? Date.now() : null;
  $("pause").setAttribute("aria-pressed", String(isPaused));
  showState();
  poll();
}

// --- the token ------------------------------------------------------------------------------------------------------

// Why `text` cannot be sent as a token; empty if it can.
function mistakeIn(text) {
  const [character] = text.match(/[^ -~]/u) ?? [];
  if (!character) return "";
  const code = character.codePointAt(0).toString(16).toUpperCase().padStart(4, "0");
  return `This is not a token: it contains the character U+${code}. Copy it without quotes or invisible characters.`;
}

function useToken(token) {
  link.token = token;
  link.refusal = "";
  link.hasAskedForToken = true;
  $("token-dialog").close();
  forget();
  setPaused(false);
}

// A refused token is dropped, because the node logs each attempt as a warning.
function refused({status, error}) {
  const wasSent = Boolean(link.token);
  if (wasSent) {
    const isUnknown = status === 429 || error.reason === "unknown_token";
    link.refusal = `This token was not accepted: ${isUnknown ? "it is wrong, or was revoked" : error.message}.`;
    link.token = "";
  }
  forget();
  link.trouble = {
    state: "wait", title: "A token is needed", pulse: "no access",
    words: link.refusal || "This node shows its cluster only to callers with an access token.", next: "press Token, and enter one with the role monitor",
  };
  if (wasSent || !link.hasAskedForToken) askForToken();
}

function askForToken() {
  link.hasAskedForToken = true;
  say($("token-error"), link.refusal);
  if (!$("token-dialog").open) $("token-dialog").showModal();
  $("token").focus();
}

// --- user input -----------------------------------------------------------------------------------------------------

$("token-open").addEventListener("click", askForToken);
$("token-cancel").addEventListener("click", () => $("token-dialog").close());
$("token-clear").addEventListener("click", () => useToken(""));
$("token-dialog").addEventListener("close", () => { $("token").value = ""; });
$("token-form").addEventListener("submit", (event) => {
  event.preventDefault();
  const token = $("token").value.trim();
  const mistake = token ? mistakeIn(token) : "Enter a token.";
  $("token").value = "";
  say($("token-error"), mistake);
  if (mistake) $("token").focus(); else useToken(token);
});
$("pause").addEventListener("click", () => setPaused(!link.pausedAt));
document.addEventListener("change", ({target}) => {
  if (target.id !== "group") return;
  history.pushState(null, "", `?group=${target.value}`);  // a new page would not have the token
  followAddress();
});
addEventListener("popstate", () => { if (groupInAddress() !== link.group && location.hash !== "#main") followAddress(); });
addEventListener("pagehide", () => { if (link.token) useToken(""); });  // the browser may keep the page for its Back button
document.addEventListener("visibilitychange", () => { if (!document.hidden) poll(); });
addEventListener("resize", showCharts);

setInterval(showState, 1000);
showState();
poll();
