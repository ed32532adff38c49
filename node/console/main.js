// Polls the node, holds the page's state and handles input. URLs are relative, so a proxy may add a path prefix.

import { MAX_GAP_MS, chart, positionIn, spanFor } from "./chart.js";
import { byId, clock, count, duration, show } from "./dom.js";
import * as past from "./history.js";
import * as keys from "./keys.js";
import { links } from "./links.js";
import * as panels from "./panels.js";
import { centre, ring } from "./ring.js";

const POLL_MS = 1000;
const HISTORY_POLL_MS = 5000;
// The page's own samples are finer than the history. They are kept this long, and used for charts up to this span.
const LIVE_MS = 300_000;
const PAGES = ["overview", "history", "keys"];
const TIMEOUT_MS = 10_000;
const TOKEN = "annulus-token";

const CHARTS = {
  throughput: {
    title: "Throughput",
    unit: "requests per second",
    format: count,
    minimum: 10,
    series: [
      { name: "reads", style: "reads", of: (it) => it.traffic?.reads.per_second },
      { name: "writes", style: "writes", of: (it) => it.traffic?.writes.per_second },
      {
        name: "failed",
        style: "faults",
        of: (it) => it.traffic && it.traffic.reads.faults_per_second + it.traffic.writes.faults_per_second,
      },
    ],
  },
  latency: {
    title: "Latency",
    unit: "measured in the nodes",
    format: duration,
    minimum: 1000,
    series: [
      { name: "read p99", style: "reads", of: (it) => it.traffic?.reads.p99_us },
      { name: "write p99", style: "writes", of: (it) => it.traffic?.writes.p99_us },
      { name: "read p50", style: "reads median", of: (it) => it.traffic?.reads.p50_us },
      { name: "write p50", style: "writes median", of: (it) => it.traffic?.writes.p50_us },
    ],
  },
};

let layout = null;
let samples = [];
let history = null;
let historyError = null;
let historyDue = 0;
// The end and the length of the charts' time axis, and the time that the user points at.
let axis = { now: 0, span: 0, cursor: null };
let verdict = null;
let hasAllFindings = false;
let hasListedKeys = false;
let found = null;
let pinnedNode = null;
let hovered = { node: null, shard: null };
let timer = null;
// Counts polls, so that the reply to a superseded one is dropped.
let polls = 0;

// Throws an error whose `status` is the HTTP status, if there was a reply.
async function get(path) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const response = await fetch(path, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.ok) return response.json();
  throw Object.assign(new Error((await response.text()).trim()), { status: response.status });
}

async function poll() {
  clearTimeout(timer);
  const own = ++polls;
  const { reply, error } = await get("api/cluster").then(
    (reply) => ({ reply }),
    (error) => ({ error }),
  );
  if (own !== polls) return;
  // A refusal is audited, so it is not repeated.
  const isRefused = [401, 403].includes(error?.status);
  if (!isRefused && !document.hidden) timer = setTimeout(poll, POLL_MS);
  byId("sign-out").hidden = !sessionStorage.getItem(TOKEN);
  if (isRefused) showRefusal(error);
  else if (error) showFailure(error);
  else showCluster(reply);
}

async function pollHistory() {
  if (performance.now() < historyDue) return;
  historyDue = Infinity;
  [history, historyError] = await get("api/history").then(
    (reply) => [reply, null],
    (error) => [history, error],
  );
  historyDue = performance.now() + HISTORY_POLL_MS;
  showTimeline();
  showCharts();
}

// The key browser needs no monitor role, so it does not depend on the cluster's data.
function showPage() {
  const current = PAGES.find((name) => location.hash === `#${name}`) ?? PAGES[0];
  for (const name of PAGES) {
    byId(`${name}-page`).hidden = name !== current || (name !== "keys" && !layout);
    document.querySelector(`nav [href="#${name}"]`).ariaCurrent = name === current ? "page" : null;
  }
  byId("range").hidden = current === "keys" || !layout;
  if (current === "keys" && !hasListedKeys) {
    hasListedKeys = true;
    keys.search();
  }
  showCharts();
}

function showVerdict(latest, plans) {
  verdict = [latest, plans];
  document.title = `${panels.LEVELS[latest.level].join(" ")} · Annulus`;
  show("verdict", panels.verdict(latest, plans, hasAllFindings));
}

function showRefusal({ status, message }) {
  let headline = "This cluster needs a token or a client certificate.";
  if (status === 403) headline = "This user does not have the monitor role. Only the key browser works without it.";
  else if (sessionStorage.getItem(TOKEN)) headline = "The token is invalid, expired or revoked.";
  showVerdict({ level: "locked", headline, findings: status === 403 ? [{ action: message }] : [] });
  show("hot");
  layout = null;
  showPage();
  byId("sign-in").hidden = status === 403;
  byId("use-token").hidden = status !== 403;
}

function showFailure({ status, message }) {
  const problem = status ? `${message}.` : "This node does not respond.";
  const action = status ? "" : "The cluster may still be well: open the console of another node.";
  const headline = layout ? `The page shows the state at ${clock(samples.at(-1).at)}.` : "";
  showVerdict({ level: "offline", headline, findings: [{ problem, action }] });
  document.body.classList.add("stale");
}

function showCluster({ cluster, hot_keys }) {
  const { plans, hot, at_ms: at } = cluster;
  showVerdict(cluster.verdict, plans);
  const name = cluster.layout && `Cluster ${cluster.layout.id.slice(0, 8)} · `;
  show("source", name, `seen from node ${cluster.node} at ${clock(at)}`);
  byId("use-token").hidden = location.protocol !== "https:";
  document.body.classList.remove("stale");
  if (!cluster.layout) {
    layout = null;
    return showPage();
  }
  layout = {
    ...cluster.layout,
    groups: new Map(cluster.layout.groups.map((group) => [group.id, group])),
    load: new Map(hot.shards),
    moving: new Set(plans?.unfinished.filter(panels.isRunning).map((change) => change.group)),
  };
  // After a pause, the history fills the gap.
  if (at - samples.at(-1)?.at > MAX_GAP_MS) samples = [];
  samples = samples.filter((sample) => sample.at < at && sample.at >= at - LIVE_MS);
  samples.push({ at, traffic: cluster.traffic, isPartial: layout.nodes.some((node) => !node.traffic) });
  show("changes", panels.changes(plans, layout.manager, layout.groups));
  show("hot", panels.hotKeys(hot_keys, hot));
  show("storage", panels.storage(cluster.storage));
  byId("links").hidden = layout.nodes.length < 2;
  show("links", links(layout));
  byId("quotas").hidden = !cluster.quotas.length;
  show("quotas", panels.quotas(cluster.quotas));
  showLayout();
  showPage();
  pollHistory();
}

function showLayout() {
  show("nodes", panels.nodes(layout, pinnedNode));
  show("ring", ring(layout, hovered.node ?? pinnedNode));
  showShard();
}

function showShard() {
  show("centre", centre(layout, hovered.shard ?? found?.shard));
  show("location", panels.location(layout, found));
}

function showTimeline() {
  show("timeline", history && layout && past.timeline(history, layout.groups, byId("routine").checked));
}

function showCharts() {
  if (!layout) return;
  const [recorded, now] = [history ? past.samplesOf(history) : [], samples.at(-1).at];
  const span = spanFor(Math.min(byId("range").value, now - (recorded[0] ?? samples[0]).at));
  axis = { ...axis, now, span };
  const live = samples.filter((it) => it.traffic && (span <= LIVE_MS || it.at > (history?.at_ms ?? 0)));
  const traffic = [...recorded.filter((it) => it.at < (live[0]?.at ?? Infinity)), ...live];
  const draw = (id, options, data) => {
    if (byId(id).offsetParent) show(id, chart(options, data, axis, parseFloat(getComputedStyle(byId(id)).width)));
  };
  for (const [id, options] of Object.entries(CHARTS)) [id, `past-${id}`].forEach((it) => draw(it, options, traffic));
  // These charts have a line per node, so a missing node needs no shading.
  const usage = recorded.map(({ at, index }) => ({ at, index }));
  for (const [id, options] of Object.entries(past.usageCharts(history ?? { nodes: [] }))) draw(id, options, usage);
  const failure = historyError && panels.muted(`The history is not up to date: ${historyError.message}.`);
  for (const id of ["gaps", "past-gaps"]) show(id, failure?.cloneNode(true), history && past.omissions(history, span));
}

// Returns the id of the node or shard, or the time, that an event happened on, or null.
function idAt(event, kind) {
  const element = event.target.closest(`[data-${kind}]`);
  return element && Number(element.dataset[kind]);
}

document.addEventListener("pointerover", (event) => {
  const before = hovered;
  hovered = { node: event.pointerType === "mouse" ? idAt(event, "node") : null, shard: idAt(event, "shard") };
  if (!layout) return;
  if (hovered.node !== before.node) showLayout();
  else if (hovered.shard !== before.shard) showShard();
});

// Pointing at a chart or an event marks that time in all charts.
for (const type of ["pointermove", "pointerdown"]) {
  document.addEventListener(type, (event) => {
    const plot = event.target.closest(".chart");
    const cursor = plot ? axis.now - positionIn(plot, event) * axis.span : idAt(event, "at");
    if (cursor === axis.cursor) return;
    axis.cursor = cursor;
    showCharts();
  });
}

byId("verdict").addEventListener("click", (event) => {
  if (!event.target.closest("button")) return;
  hasAllFindings = !hasAllFindings;
  showVerdict(...verdict);
});

byId("nodes").addEventListener("click", (event) => {
  const node = idAt(event, "node");
  pinnedNode = node === pinnedNode ? null : node;
  showLayout();
});

byId("locate").addEventListener("submit", async (event) => {
  event.preventDefault();
  const key = byId("key").value;
  const result = await get(`api/locate?${new URLSearchParams({ key })}`).catch((error) => ({ error: error.message }));
  if (key !== byId("key").value) return;
  found = { key, ...result };
  showShard();
});

byId("key").addEventListener("input", () => {
  found = null;
  showShard();
});

byId("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem(TOKEN, byId("token").value.trim());
  byId("token").value = "";
  byId("sign-in").hidden = true;
  // Nothing that the previous user could read stays on the page.
  hasListedKeys = false;
  show("key-list");
  show("key-detail");
  showPage();
  poll();
});

byId("use-token").addEventListener("click", () => {
  byId("sign-in").hidden = !byId("sign-in").hidden;
  byId("token").focus();
});

byId("sign-out").addEventListener("click", () => {
  sessionStorage.removeItem(TOKEN);
  location.reload();
});

document.addEventListener("visibilitychange", () => document.hidden || poll());
byId("range").addEventListener("change", showCharts);
byId("routine").addEventListener("change", showTimeline);
addEventListener("resize", showCharts);
addEventListener("hashchange", showPage);
keys.start(get);
showPage();
poll();
