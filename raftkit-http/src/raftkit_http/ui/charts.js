// The charts of the last three minutes. A line has a gap where nothing is known.

const CHART_MS = 180000;
const GAP_MS = 12000;  // more than lies between two responses in a hidden tab
const DASHES = [null, "7 4", "2 4", "9 3 2 3"];
const compact = new Intl.NumberFormat("en-US", {notation: "compact"});

function addSample(values) {
  const at = Date.now();
  known.samples = [...known.samples.filter((each) => each.at >= at - CHART_MS && each.at <= at), {at, ...values}];
}

function markGap() { addSample({rate: null, lag: new Map()}); }

function takeSample(cluster) {
  if (!hasWorkingLeader(cluster)) return markGap();
  if (Date.now() - known.samples.at(-1)?.at > GAP_MS) markGap();
  const status = leaderStatus(cluster);
  const leader = {key: `${status.cluster_id} ${status.id} ${status.term}`, committed: status.committed, uptime: status.uptime_ms};
  const measured = cluster.nodes.filter((node) => node.node && node.status && !lagSpansJump(cluster, node));
  const lag = new Map(measured.map((node) => [node.id, node.lag_entries]));
  addSample({leader, rate: rateBetween(known.samples.at(-1)?.leader, leader), lag});
}

// Only one leader in one term gives a true rate. Other nodes catch up in bursts, and a restore ends the term.
function rateBetween(before, after) {
  if (!before || before.key !== after.key || before.committed === null || after.uptime <= before.uptime) return null;
  return Math.round(((after.committed - before.committed) * 1000) / (after.uptime - before.uptime));
}

function niceTop(value) {
  if (value <= 4) return 4;
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((top) => top >= value);
}

function chart(box, series, {now, span}, label) {
  const width = Math.max(200, box.clientWidth), height = Math.max(120, box.clientHeight);
  const left = 44, right = 8, top = 8, bottom = 20;
  const values = series.flatMap((line) => line.points.map((point) => point[1])).filter((value) => value !== null);
  const high = niceTop(Math.max(0, ...values));
  const x = (at) => left + (1 - (now - at) / span) * (width - left - right);
  const y = (value) => top + (1 - value / high) * (height - top - bottom);
  const svg = draw("svg", {viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": label});
  for (const part of [0, 0.5, 1]) {
    const at = y(high * part);
    svg.append(draw("line", {class: "grid", x1: left, x2: width - right, y1: at, y2: at}));
    svg.append(draw("text", {x: left - 6, y: at + 4, "text-anchor": "end"}, compact.format(high * part)));
  }
  svg.append(draw("text", {x: left, y: height - 4}, timeOfDay(now - span)));
  svg.append(draw("text", {x: width - right, y: height - 4, "text-anchor": "end"}, timeOfDay(now)));
  for (const line of series) {
    for (const run of runs(line.points)) {
      const dots = run.map(([at, value]) => `${x(at).toFixed(1)},${y(value).toFixed(1)}`);
      if (line.area) {
        const floor = `${x(run[run.length - 1][0]).toFixed(1)},${y(0)} ${x(run[0][0]).toFixed(1)},${y(0)}`;
        svg.append(draw("polygon", {class: "area", points: `${dots.join(" ")} ${floor}`, fill: line.colour}));
      }
      const shape = {class: "series", points: dots.length > 1 ? dots.join(" ") : `${dots[0]} ${dots[0]}`, stroke: line.colour};
      if (line.dash) shape["stroke-dasharray"] = line.dash;
      svg.append(draw("polyline", shape));
    }
  }
  box.replaceChildren(svg);
}

function runs(points) {
  const found = [];
  let run = [];
  for (const point of points) {
    if (point[1] === null) { if (run.length) found.push(run); run = []; } else run.push(point);
  }
  if (run.length) found.push(run);
  return found;
}

function showCharts() {
  const cluster = known.cluster, now = link.pausedAt ?? Date.now();
  if (!cluster) return;
  const samples = known.samples.filter((each) => each.at >= now - CHART_MS && each.at <= now);
  const period = {now, span: Math.max(30000, Math.min(CHART_MS, now - known.firstHeardAt))};
  const isCurrent = !link.trouble && now - known.heardAt < LIVE_MS;
  const lines = cluster.nodes.filter((node) => node.node).map((node, at) => ({
    colour: colourOf(node.id),
    dash: DASHES[at % DASHES.length],
    points: samples.map((each) => [each.at, each.lag.get(node.id) ?? null]),
    words: !isCurrent ? node.id : node.id === cluster.leader ? `${node.id} (leader)` : `${node.id}: ${lagWords(cluster, node)}`,
  }));
  chart($("lag-chart"), lines, period, "Entries behind the leader");
  show($("lag-legend"), lines.map((line) => {
    const key = draw("svg", {width: 22, height: 8, "aria-hidden": "true"});
    key.append(draw("line", {x1: 0, x2: 22, y1: 4, y2: 4, stroke: line.colour, "stroke-width": 3, "stroke-dasharray": line.dash ?? "none"}));
    return make("li", {}, key, line.words);
  }));
  const points = samples.map((each) => [each.at, each.rate]);
  chart($("rate-chart"), [{colour: "var(--accent)", area: true, points}], period, "Entries committed per second");
  const rates = samples.map((each) => each.rate).filter((rate) => rate !== null);
  const latest = isCurrent ? known.samples.at(-1).rate : null;
  say($("rate-note"), rates.length ? `Now ${latest === null ? "unknown" : count(latest)}, highest ${count(Math.max(...rates))}.` : "No data.");
}
