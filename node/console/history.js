// Turns the nodes' history into the samples of the charts, the timeline, and a note on what is missing.

import { UNKNOWN, clock, colour, html, percent } from "./dom.js";
import { heading, muted } from "./panels.js";

const KINDS = {
  failover: "Failover",
  transfer: "Transfer",
  election: "Election",
  node_down: "Node down",
  node: "Node",
  move: "Move",
  split: "Split",
  merge: "Merge",
  backup: "Backup",
  decision: "Manager",
};
const ROUTINE = ["transfer", "election"];
// Nodes that start together differ by less than this.
const SAME_START_MS = 15_000;

// Oldest first. A sample is partial if it lacks the requests of some of the cluster's present nodes.
export function samplesOf({ steps, nodes, at_ms, end_ms, step_ms, omissions }) {
  const total = nodes.length + omissions.silent.length + omissions.outdated.length;
  const sample = (step, index) => ({
    at: Math.min(at_ms, end_ms - (index + 0.5) * step_ms),
    index,
    traffic: step?.traffic,
    isPartial: step?.nodes < total,
  });
  return steps
    .map(sample)
    .slice(0, Math.max(...nodes.map((node) => node.cpu_percent.length)))
    .reverse();
}

export function usageCharts({ nodes }) {
  const lines = (field) =>
    nodes.map((node) => ({
      name: `node ${node.id}`,
      style: `node ${colour(node.id)}`,
      of: (it) => node[field][it.index],
    }));
  const mebibytes = (mib) => (mib === null ? UNKNOWN : mib < 10_000 ? `${mib} MiB` : `${Math.round(mib / 1024)} GiB`);
  return {
    cpu: { title: "CPU", unit: "100 % is one core", format: percent, minimum: 10, series: lines("cpu_percent") },
    memory: { title: "Memory", unit: "resident", format: mebibytes, minimum: 100, series: lines("resident_mib") },
  };
}

export function omissions({ nodes, at_ms, omissions }, span) {
  const name = (ids) => `${ids.length === 1 ? "node" : "nodes"} ${ids.join(", ")}`;
  const longest = Math.min(span, Math.max(...nodes.map((node) => node.recorded_ms)));
  const younger = nodes.filter((node) => node.recorded_ms < longest - SAME_START_MS);
  const missing = [
    omissions.silent.length && `${name(omissions.silent)} (no reply)`,
    omissions.outdated.length && `${name(omissions.outdated)} (older release)`,
    omissions.without_metrics.length && `the requests of ${name(omissions.without_metrics)} (request metrics are off)`,
    ...younger.map((node) => `node ${node.id} before its start at ${clock(at_ms - node.recorded_ms)}`),
    omissions.manager && "the manager's events (none of its replicas reports them)",
  ].filter(Boolean);
  return (
    missing.length > 0 && muted(html("i", { class: "swatch partial" }), `The history lacks ${missing.join("; ")}.`)
  );
}

export function timeline({ events, at_ms }, groups, hasRoutine) {
  // Groups get the names that they have in the overview. The tooltip keeps their ids.
  const named = (text) => text.replace(/(?<=group )\d+/g, (id) => groups.get(Number(id))?.name ?? id);
  const listed = events.filter((event) => hasRoutine || !ROUTINE.includes(event.kind));
  const day = (ms) => new Date(ms).toLocaleDateString();
  const item = (event) =>
    html(
      "li",
      { "data-at": event.at_ms },
      html(
        "time",
        { class: "muted", title: event.may_be_older ? "At this time or earlier" : null },
        event.may_be_older && "by ",
        day(event.at_ms) !== day(at_ms) && `${day(event.at_ms)} `,
        clock(event.at_ms),
      ),
      html("b", { class: `kind ${event.kind}` }, KINDS[event.kind]),
      html("span", { title: event.what }, named(event.what), " ", html("small", {}, event.why)),
    );
  return [heading("Timeline", "newest first"), html("ul", { class: "events" }, listed.map(item))];
}
