// Polls the node, holds the page's state and handles input. URLs are relative, so a proxy may add a path prefix.

import { HISTORY_MS, chart } from "./chart.js";
import { byId, count, duration, show } from "./dom.js";
import * as panels from "./panels.js";
import { centre, ring } from "./ring.js";

const POLL_MS = 1000;
const TIMEOUT_MS = 10_000;
const TOKEN = "annulus-token";

const CHARTS = {
  throughput: {
    title: "Throughput",
    unit: "requests per second",
    format: count,
    minimum: 10,
    series: [
      { name: "reads", style: "reads", of: (it) => it.reads.per_second },
      { name: "writes", style: "writes", of: (it) => it.writes.per_second },
      { name: "failed", style: "faults", of: (it) => it.reads.faults_per_second + it.writes.faults_per_second },
    ],
  },
  latency: {
    title: "Latency",
    unit: "measured in the nodes",
    format: duration,
    minimum: 1000,
    series: [
      { name: "read p99", style: "reads", of: (it) => it.reads.p99_us },
      { name: "write p99", style: "writes", of: (it) => it.writes.p99_us },
      { name: "read p50", style: "reads median", of: (it) => it.reads.p50_us },
      { name: "write p50", style: "writes median", of: (it) => it.writes.p50_us },
    ],
  },
};

const main = document.querySelector("main");
let layout = null;
let samples = [];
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
  const { reply, error } = await get("api/cluster").then((reply) => ({ reply }), (error) => ({ error }));
  if (own !== polls) return;
  // A refusal is audited, so it is not repeated.
  const isRefused = [401, 403].includes(error?.status);
  if (!isRefused && !document.hidden) timer = setTimeout(poll, POLL_MS);
  byId("sign-out").hidden = !sessionStorage.getItem(TOKEN);
  if (isRefused) showRefusal(error);
  else if (error) showFailure(error);
  else showCluster(reply);
}

function showVerdict(verdict, plans) {
  document.title = `${panels.LEVELS[verdict.level].join(" ")} · Annulus`;
  show("verdict", panels.verdict(verdict, plans));
}

function showRefusal({ status }) {
  let headline = "This cluster needs a token or a client certificate.";
  if (status === 403) headline = "This user does not have the monitor role.";
  else if (sessionStorage.getItem(TOKEN)) headline = "The token is invalid, expired or revoked.";
  showVerdict({ level: "locked", headline });
  show("hot");
  main.hidden = byId("use-token").hidden = true;
  byId("sign-in").hidden = false;
}

function showFailure({ status, message }) {
  const problem = status ? `${message}.` : "This node does not respond.";
  const advice = status ? "" : "The cluster may still be well: open the console of another node.";
  const headline = layout ? `The page shows the state at ${new Date(samples.at(-1).at).toLocaleTimeString()}.` : "";
  showVerdict({ level: "offline", headline, findings: [{ problem, advice }] });
  main.classList.add("stale");
}

function showCluster({ cluster, hot_keys }) {
  const { plans, hot, at_ms: at } = cluster;
  showVerdict(cluster.verdict, plans);
  const name = cluster.layout && `Cluster ${cluster.layout.id.slice(0, 8)} · `;
  show("source", name, `seen from node ${cluster.node} at ${new Date(at).toLocaleTimeString()}`);
  byId("use-token").hidden = location.protocol !== "https:";
  main.classList.remove("stale");
  main.hidden = !cluster.layout;
  if (main.hidden) return;
  layout = {
    ...cluster.layout,
    groups: new Map(cluster.layout.groups.map((group) => [group.id, group])),
    load: new Map(hot.shards),
    moving: new Set(plans?.unfinished.filter(panels.isRunning).map((change) => change.group)),
  };
  samples = samples.filter((sample) => sample.at < at && sample.at >= at - HISTORY_MS);
  samples.push({ at, traffic: cluster.traffic });
  show("changes", panels.changes(plans, layout.manager, layout.groups));
  show("hot", panels.hotKeys(hot_keys, hot));
  showLayout();
  showCharts();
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

function showCharts() {
  if (main.hidden) return;
  for (const [id, options] of Object.entries(CHARTS)) {
    const { width } = getComputedStyle(byId(id));
    show(id, chart(options, samples, parseFloat(width)));
  }
}

// Returns the id of the node or shard that an event happened on, or null.
function idAt(event, kind) {
  const element = event.target.closest(`[data-${kind}]`);
  return element && Number(element.dataset[kind]);
}

document.addEventListener("pointerover", (event) => {
  const before = hovered;
  hovered = { node: event.pointerType === "mouse" ? idAt(event, "node") : null, shard: idAt(event, "shard") };
  if (hovered.node !== before.node) showLayout();
  else if (hovered.shard !== before.shard) showShard();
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
addEventListener("resize", showCharts);
poll();
