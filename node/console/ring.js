// Draws the ring. Each shard is a sector: its leader is outermost, its other replicas are inside, and its load is a bar
// outside.

import { bytes, colour, count, plural, sum, svg } from "./dom.js";

const OUTER = 208;
const LEADER_WIDTH = 36;
const FOLLOWERS_WIDTH = 45;
const MAX_BAR = 32;
// With more shards, a sector is too narrow for its leader's number.
const MAX_LABELLED_SHARDS = 128;

function point(turn, radius) {
  const angle = 2 * Math.PI * turn;
  return [radius * Math.sin(angle), -radius * Math.cos(angle)].map((value) => value.toFixed(2));
}

// Returns the path of sector `index` of `total`, with a gap to its neighbours.
function sector(index, total, inner, outer) {
  const gap = Math.min(0.06 / total, 0.002);
  const [from, to] = [index / total + gap, (index + 1) / total - gap];
  const large = Number(to - from > 0.5);
  return (
    `M${point(from, outer)}A${outer},${outer} 0 ${large} 1 ${point(to, outer)}` +
    `L${point(to, inner)}A${inner},${inner} 0 ${large} 0 ${point(from, inner)}Z`
  );
}

// `highlighted` is a node whose replicas stand out, or null.
export function ring({ shards, groups, load, moving }, highlighted) {
  const total = shards.length;
  const width = FOLLOWERS_WIDTH / Math.max(3, ...[...groups.values()].map((group) => group.members.length - 1));
  const busiest = Math.max(...load.values());
  const dim = (node) => (highlighted !== null && node !== highlighted ? "dim" : "");
  return shards.map((shard, index) => {
    const { leader, members } = groups.get(shard.group) ?? { leader: null, members: [] };
    const band = (outer, thickness, classes) =>
      svg("path", { d: sector(index, total, outer - thickness, outer), class: classes });
    const followers = members.filter((member) => member.node !== leader);
    const middle = (index + 0.5) / total;
    const [x, y] = point(middle, OUTER - LEADER_WIDTH / 2);
    const bar = (MAX_BAR * load.get(shard.id)) / busiest;
    const upright = `rotate(${middle * 360 + (middle < 0.5 ? -90 : 90)} ${x} ${y})`;
    return svg(
      "g",
      { "data-shard": shard.id },
      band(OUTER + MAX_BAR, MAX_BAR + LEADER_WIDTH + FOLLOWERS_WIDTH, "target"),
      band(OUTER, LEADER_WIDTH, leader === null ? "leaderless" : `replica ${colour(leader)} ${dim(leader)}`),
      followers.map(({ node, state }, rank) =>
        band(OUTER - LEADER_WIDTH - 3 - rank * width, width - 3, `replica inner ${state} ${colour(node)} ${dim(node)}`),
      ),
      total <= MAX_LABELLED_SHARDS &&
        svg("text", { x, y, transform: upright, class: `owner ${dim(leader)}` }, leader ?? "!"),
      bar > 0 && band(OUTER + 9 + bar, bar, "load"),
      moving.has(shard.group) && band(OUTER + 7, 5, "moving"),
    );
  });
}

// Describes the shard `id` in the middle of the ring or, without one, the whole cluster.
export function centre({ shards, groups, load }, id) {
  const lines = (title, ...rest) => [
    svg("text", { y: 8 - rest.length * 10, class: "title" }, title),
    rest.map((line, index) => svg("text", { y: 36 - rest.length * 10 + index * 20 }, line)),
  ];
  const size = (of) =>
    of.some((shard) => shard.keys === null)
      ? "size unknown"
      : `${plural(sum(of.map((shard) => shard.keys)), "key")} · ${bytes(sum(of.map((shard) => shard.bytes)))}`;
  const index = shards.findIndex((shard) => shard.id === id);
  if (index < 0) {
    const title = `${shards.length} ${shards.length === 1 ? "shard" : "shards"}`;
    return lines(title, `in ${plural(groups.size, "group")}`, size(shards));
  }
  const shard = shards[index];
  const { name = shard.group, leader, members = [] } = groups.get(shard.group) ?? {};
  const inner = OUTER - LEADER_WIDTH - FOLLOWERS_WIDTH;
  return [
    svg("path", { d: sector(index, shards.length, inner, OUTER + 2), class: "cursor" }),
    lines(
      `Shard ${id}`,
      `group ${name} · ${leader ? `led by node ${leader}` : "no leader"}`,
      `on nodes ${members.map((member) => member.node).join(", ")}`,
      size([shard]),
      load.has(id) ? `${count(load.get(id))} requests/s` : "",
    ),
  ];
}
