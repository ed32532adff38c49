// Draws a line chart of the samples that this tab has received.

import { html, svg } from "./dom.js";

export const HISTORY_MS = 300_000;
// A line is interrupted where samples are further apart, such as while the tab was hidden.
const MAX_GAP_MS = 15_000;
const [HEIGHT, LEFT, TOP, BOTTOM] = [128, 48, 8, 20];

// Rounds up to a number whose half is round too.
function ceiling(value) {
  const magnitude = 10 ** Math.floor(Math.log10(value));
  return magnitude * [1, 2, 3, 4, 6, 8, 10].find((step) => step * magnitude >= value);
}

// Each of `series` has a `name`, a CSS class `style`, and a function `of` that picks its value from a sample's traffic.
export function chart({ title, unit, format, minimum, series }, samples, width) {
  const latest = samples.at(-1);
  const age = (sample) => latest.at - sample.at;
  const value = (line, sample) => (sample.traffic ? line.of(sample.traffic) : null);
  const span = [30_000, 60_000, 120_000].find((ms) => ms >= age(samples[0])) ?? HISTORY_MS;
  const top = ceiling(Math.max(minimum, ...series.flatMap((line) => samples.map((sample) => value(line, sample)))));
  const x = (ms) => (width - 2 - (ms / span) * (width - 2 - LEFT)).toFixed(1);
  const y = (level) => (HEIGHT - BOTTOM - (level / top) * (HEIGHT - BOTTOM - TOP)).toFixed(1);
  const path = (line) =>
    samples.map((sample, index) => {
      if (value(line, sample) === null) return "";
      const before = samples[index - 1];
      const isJoined = before && value(line, before) !== null && sample.at - before.at <= MAX_GAP_MS;
      return `${isJoined ? "L" : "M"}${x(age(sample))},${y(value(line, sample))}h0`;
    });
  const drawn = series.filter((line) => samples.some((sample) => value(line, sample) > 0));
  const ago = (ms) => (ms >= 120_000 ? `${ms / 60_000} min ago` : `${ms / 1000} s ago`);
  const key = (line) =>
    html(
      "li",
      {},
      svg("svg", { width: 16, height: 8 }, svg("path", { d: "M1,4H15", class: `line ${line.style}` })),
      line.name,
      html("b", {}, format(value(line, latest))),
    );
  return [
    html("h2", {}, title, html("small", {}, unit)),
    svg(
      "svg",
      { class: "chart", viewBox: `0 0 ${width} ${HEIGHT}`, height: HEIGHT, role: "img", "aria-label": title },
      [0, top / 2, top].map((level) => [
        svg("path", { d: `M${LEFT},${y(level)}H${width}`, class: "grid" }),
        svg("text", { x: LEFT - 6, y: y(level), dy: 4, "text-anchor": "end" }, level ? format(level) : "0"),
      ]),
      svg("text", { x: LEFT, y: HEIGHT - 4 }, ago(span)),
      svg("text", { x: width, y: HEIGHT - 4, "text-anchor": "end" }, "now"),
      drawn.map((line) => svg("path", { d: path(line).join(""), class: `line ${line.style}` })),
    ),
    html("ul", { class: "values" }, series.map(key)),
  ];
}
