// The verdict, the tables and the lists. Each function turns data into elements.

import { UNKNOWN, bytes, colour, count, duration, html, percent, plural, sum } from "./dom.js";

const MAX_FINDINGS = 4;
const MAX_CHANGES = 6;

// The symbol and the name of each level. The last two come from the page, and the others from the node.
export const LEVELS = {
  healthy: ["✓", "Healthy"],
  degraded: ["!", "Degraded"],
  unavailable: ["✕", "Unavailable"],
  waiting: ["…", "Waiting"],
  offline: ["?", "No data"],
  locked: ["?", "Sign in"],
};

const NODE_SYMBOLS = { up: "●", draining: "◐", unreachable: "?", down: "✕" };

// The name of each state of a move, split or merge, and the percentage of the work that precedes it.
const STEPS = {
  PLANNED: ["planned", null],
  CREATE: ["creating", 5],
  SEED: ["copying", 10],
  CATCH_UP: ["catching up", 70],
  VERIFY: ["verifying", 80],
  LEAD: ["changing leader", 85],
  SWAP: ["changing voters", 90],
  RETIRE: ["cleaning up", 95],
  RUNNING: ["splitting", 50],
  MERGE_STATE_RUNNING: ["merging", 50],
  UNDO: ["rolling back", 0],
  DONE: ["✓ done", null],
  CANCELLED: ["✕ rolled back", null],
  FAILED: ["✕ failed", null],
  ABORTED: ["✕ aborted", null],
};

export const muted = (...text) => html("p", { class: "muted" }, text);
export const heading = (title, note) => html("h2", {}, title, html("small", {}, note));
export const badge = (node) => html("span", { class: `badge ${colour(node)}`, title: `node ${node}` }, node);
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html("code", {}, part) : part));

export const isRunning = (change) => !change.state.endsWith("PLANNED");

// Each column is a title, a CSS class and a function that returns a row's cell.
export function table(columns, rows, attributes = () => ({})) {
  const head = columns.map(([title, style]) => html("th", { class: style, scope: "col" }, title));
  const cells = (row) => columns.map(([, style, cell]) => html("td", { class: style }, cell(row)));
  const body = rows.map((row) => html("tr", attributes(row), cells(row)));
  return html("div", { class: "scroll" }, html("table", {}, html("thead", {}, html("tr", {}, head)), html("tbody", {}, body)));
}

export function verdict({ level, headline, findings = [], advice = [], skipped = [] }, plans, hasAll) {
  const [symbol, name] = LEVELS[level];
  // A planned merge may be many minutes away, and moves nothing.
  const pending = plans?.unfinished.filter((it) => isRunning(it) || it.kind !== "MERGE").length;
  const more = [
    findings.length > MAX_FINDINGS && plural(findings.length - MAX_FINDINGS, "more finding"),
    skipped.length > 0 && plural(skipped.length, "skipped check"),
  ].filter(Boolean);
  const sentence = (text) => (text ? withCode(text.replace(/^[a-z]/, (it) => it.toUpperCase()).replace(/\.?$/, ".")) : null);
  const item = ({ check, severity, problem, action }) =>
    html(
      "li",
      {},
      severity && [html("span", { class: `severity ${severity}`, title: `check: ${check}` }, severity), " "],
      html("b", {}, sentence(problem)),
      " ",
      sentence(action),
    );
  const adviceItem = ({ kind, reasons, action }) => item({ check: kind, severity: "advice", problem: reasons.join(" "), action });
  return html(
    "div",
    { class: `verdict ${level}` },
    html("span", { class: "symbol", "aria-hidden": true }, symbol),
    html(
      "div",
      {},
      html("p", {}, html("strong", {}, name), headline, pending > 0 && ` Rebalancing: ${plural(pending, "step")} to go.`),
      html("ul", {}, (hasAll ? findings : findings.slice(0, MAX_FINDINGS)).map(item)),
      html("ul", {}, advice.map(adviceItem)),
      hasAll && html("ul", { class: "muted" }, skipped.map((it) => html("li", {}, "Not checked: ", withCode(it)))),
      more.length > 0 && html("button", { class: "link" }, hasAll ? "Show less" : `Show ${more.join(" and ")}`),
    ),
  );
}

export function nodes({ nodes, groups, shards, manager, balance = [] }, pinned) {
  const shardsWhere = (test) => shards.filter((shard) => groups.has(shard.group) && test(groups.get(shard.group))).length;
  const select = ({ id }) =>
    html("button", { class: `badge ${colour(id)}`, "aria-pressed": id === pinned, "aria-label": `Highlight node ${id}` }, id);
  const hasMixedReleases = new Set(nodes.map((node) => node.release).filter(Boolean)).size > 1;
  const withShare = (id, field, format, fallback) => {
    const measured = balance.find(({ node }) => node === id);
    if (!measured) return format(fallback);
    return html("span", { title: `an even share is ${format(measured[`share_${field}`])}` }, format(measured[field]));
  };
  const columns = [
    ["Node", "", (node) => [select(node), " ", node.addr]],
    ["State", "", ({ state }) => html("span", { class: `state ${state}` }, `${NODE_SYMBOLS[state]} ${state}`)],
    nodes.some((node) => node.zone) && ["Zone", "zone", ({ zone }) => html("span", { title: zone }, zone)],
    hasMixedReleases && ["Release", "", (node) => node.release ?? UNKNOWN],
    ["Vnodes", "number", (node) => html("span", { title: "virtual nodes on the hash ring" }, node.virtual_nodes)],
    ["Share", "number", ({ share }) => html("span", { title: "of the token space, as home" }, percent(100 * share))],
    ["Leads", "number", ({ id }) => shardsWhere((group) => group.leader === id)],
    ["Shards", "number", ({ id }) => shardsWhere((group) => group.members.some((member) => member.node === id))],
    ["Load", "number", ({ id }) => withShare(id, "load_per_second", count, null)],
    nodes.some((node) => node.refused_per_second > 0) && ["Refused/s", "number", (node) => count(node.refused_per_second)],
    ["Write p99", "number", (node) => duration(node.traffic?.writes.p99_us)],
    ["Fsync", "number", (node) => duration(node.sync_us)],
    ["CPU", "number", (node) => html("span", { title: node.millicores && `of ${node.millicores / 10} %` }, percent(node.cpu_percent))],
    ["Memory", "number", (node) => bytes(node.resident_bytes)],
    ["Data", "number", (node) => withShare(node.id, "bytes", bytes, node.bytes)],
    ["Disk free", "number", (node) => bytes(node.disk_free_bytes)],
  ];
  const up = nodes.filter((node) => ["up", "draining"].includes(node.state)).length;
  const led = manager ? `node ${manager.leader} leads the manager` : "no manager";
  return [
    heading("Nodes", `${up} of ${nodes.length} up · ${led}`),
    table(columns.filter(Boolean), nodes, (node) => ({ "data-node": node.id, class: node.state })),
  ];
}

export function storage(rows) {
  const compaction = ({ is_compaction_deferred: isDeferred }) => {
    if (isDeferred === null) return UNKNOWN;
    return isDeferred ? html("span", { class: "state down" }, "waits for space") : "ok";
  };
  const columns = [
    ["Node", "", (row) => badge(row.node)],
    ["Live", "number", (row) => bytes(row.live_bytes)],
    ["History", "number", (row) => bytes(row.history_bytes)],
    ["Engine", "number", (row) => bytes(row.engine_bytes)],
    ["Dead", "number", (row) => bytes(row.dead_bytes)],
    ["Log", "number", (row) => bytes(row.log_bytes)],
    ["Free", "number", (row) => bytes(row.disk_free_bytes)],
    ["Compaction", "", compaction],
  ];
  return [
    heading("Disk use", "Engine includes Dead · Live and History are before compression"),
    table(columns, rows),
    rows.some((row) => Object.values(row).includes(null)) && muted("A dash means that the figure is unknown."),
  ];
}

function describe({ kind, group, from, to, child, shards, sources, names }, groups) {
  const nameOf = (id) => groups.get(id)?.name ?? id;
  if (kind === "SPLIT") {
    return [group ? `Group ${nameOf(group)}` : "A new group", ` splits off ${plural(shards, "shard")}`, child > 0 && ` as ${nameOf(child)}`];
  }
  if (kind === "MERGE") {
    const [first, second] = sources.map((id, at) => (id ? `group ${names?.[at] ?? nameOf(id)}` : "a new group"));
    return [`Merge of ${first} and ${second}, ${plural(shards, "shard")}`];
  }
  const name = group ? `Group ${nameOf(group)}` : "Manager";
  if (kind !== "MOVE_KIND_RESEAT") return [`${name} leader `, from && badge(from), " → ", to && badge(to)];
  if (from && to) return [`${name} replica `, badge(from), " → ", badge(to)];
  return to ? [`${name} adds a replica on `, badge(to)] : [`${name} drops its replica on `, badge(from)];
}

function change(it, groups) {
  const state = it.state.replace(/^.*_STATE_/, "");
  const [name, start] = STEPS[it.state] ?? STEPS[state] ?? [state, null];
  const isCopying = state === "SEED" && it.bytes > 0;
  const copied = isCopying ? Math.min(1, it.bytes_done / it.bytes) : 0;
  return html(
    "li",
    { title: it.reason, class: start === null ? "muted" : null },
    html("span", {}, describe(it, groups)),
    html("span", { class: "step" }, name, isCopying && ` ${Math.round(copied * 100)} %`),
    start !== null && html("progress", { max: 100, value: start + copied * (STEPS.CATCH_UP[1] - start) }),
    start !== null && html("small", {}, it.waiting || it.reason),
  );
}

export function changes(plans, manager, groups) {
  if (!plans) return [heading("Moves, splits and merges"), muted("Unknown, because the manager does not respond.")];
  const running = plans.unfinished.filter(isRunning);
  const planned = plans.unfinished.filter((it) => !isRunning(it));
  // The latest finished changes keep some rows, because short ones are never seen running.
  const room = Math.max(0, MAX_CHANGES - running.length - Math.min(2, plans.finished.length));
  const listed = [...running, ...planned.slice(0, room), ...plans.finished].slice(0, Math.max(MAX_CHANGES, running.length));
  const note = plans.unfinished.length ? `${running.length} running · ${planned.length} planned` : "none running";
  return [
    heading("Moves, splits and merges", manager?.is_paused ? `paused · ${note}` : note),
    plans.blocked && muted(withCode(plans.blocked)),
    plans.merges_blocked && muted("Merges wait: ", withCode(plans.merges_blocked)),
    listed.length ? html("ul", { class: "changes" }, listed.map((it) => change(it, groups))) : muted("No data has moved yet."),
  ];
}

export function hotKeys(keys, { total, window_ms }) {
  if (!keys.length) return [heading("Hot keys"), muted("No recent requests.")];
  const name = ({ key }) => (key === null ? html("i", { class: "muted" }, "hidden") : html("code", { title: key }, key));
  const columns = [
    ["Key", "key", name],
    ["Shard", "number", (hot) => hot.shard],
    ["Reads/s", "number", (hot) => count(hot.reads)],
    ["Writes/s", "number", (hot) => count(hot.writes)],
  ];
  const share = Math.round((100 * sum(keys.map((hot) => hot.reads + hot.writes))) / total);
  return [
    heading("Hot keys", `${Math.min(100, share)} % of the load in ${Math.round(window_ms / 1000)} s`),
    table(columns, keys, (hot) => ({ "data-shard": hot.shard })),
    keys.some((hot) => hot.key === null) && muted("A key's name needs read access to it."),
  ];
}

export function quotas(rows) {
  // A node without any figures reports zeros that are incomplete.
  const isKnown = (row) => row.is_complete || row.keys > 0;
  const figure = (row, format, used, limit) => [isKnown(row) ? format(used) : UNKNOWN, limit && ` of ${format(limit)}`];
  const share = (used, limit) => (limit ? Math.floor((100 * used) / limit) : 0);
  const fullest = (row) => Math.max(share(row.bytes, row.max_bytes), share(row.keys, row.max_keys));
  const hasLimit = (row) => row.max_bytes || row.max_keys;
  const state = ({ is_full, is_complete }) => [is_full && "full", !is_complete && "incomplete"].filter(Boolean).join(", ");
  const columns = [
    ["Prefix", "key", ({ prefix }) => html("code", { title: prefix }, prefix)],
    ["Keys", "number", (row) => figure(row, count, row.keys, row.max_keys)],
    ["Data", "number", (row) => figure(row, bytes, row.bytes, row.max_bytes)],
    ["Used", "number", (row) => percent(hasLimit(row) && isKnown(row) ? fullest(row) : null)],
    ["At the limit", "", (row) => (row.evict ? "evicts" : hasLimit(row) ? "refuses" : UNKNOWN)],
    ["State", "", (row) => html("span", { class: row.is_full ? "state down" : null }, state(row) || "ok")],
  ];
  return [
    heading("Quotas", "keys and values, before replication"),
    table(columns, rows),
    rows.some((row) => !row.is_complete) &&
      muted("A figure is incomplete while it is being counted, or while the manager or a group does not report."),
  ];
}

export function location({ shards, groups }, found) {
  if (!found) return null;
  if (found.error) return html("p", { class: "state down" }, found.error);
  const group = groups.get(shards.find((shard) => shard.id === found.shard)?.group);
  const role = ({ node, state }) => (node === group.leader ? "leader" : state === "current" ? "follower" : state);
  return [
    html(
      "p",
      {},
      html("code", {}, found.key),
      found.tag !== null && [", by its tag ", html("code", {}, found.tag), ","],
      ` has token ${found.token} and belongs to `,
      html("b", {}, `shard ${found.shard}`),
      group && ` in group ${group.name}.`,
    ),
    html("ul", { class: "members" }, group?.members.map((member) => html("li", {}, badge(member.node), " ", role(member)))),
  ];
}
