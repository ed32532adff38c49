// Draws a line chart. A line is interrupted where it has no value.

import { clock, html, svg } from "./dom.js";

// A line is also interrupted where samples are further apart, such as while the tab was hidden.
export const MAX_GAP_MS = 15_000;
const SPANS_MS = [0.5, 1, 2, 5, 10, 15, 30, 60].map((minutes) => minutes * 60_000);
const [HEIGHT, LEFT, TOP, BOTTOM] = [128, 60, 8, 20];
const MAX_LEGEND = 12;

// Rounds up to a number whose half is round too.
function ceiling(value) {
  const magnitude = 10 ** Math.floor(Math.log10(value));
  return magnitude * [1, 2, 3, 4, 6, 8, 10].find((step) => step * magnitude >= value);
}

// The shortest time axis that holds `ms`.
export const spanFor = (ms) => SPANS_MS.find((span) => span >= ms) ?? SPANS_MS.at(-1);

// How far the pointer is from the right end of a chart, from 0 to 1.
export function positionIn(element, { clientX }) {
  const { right, width } = element.getBoundingClientRect();
  return Math.min(1, Math.max(0, (right - clientX) / (width - LEFT)));
}

// Each of `series` has a `name`, a CSS class `style`, and a function `of` that picks its value from a sample. The axis
// ends at `now`. The legend has the values at the time `cursor`, or else the latest ones.
export function chart({ title, unit, format, minimum, series }, all, { now, span, cursor }, width) {
  const samples = all.filter((sample) => now - sample.at <= span);
  const value = (line, sample) => (sample && line.of(sample)) ?? null;
  const highest = (line) => Math.max(...samples.map((sample) => value(line, sample)));
  const top = ceiling(Math.max(minimum, ...series.map(highest)));
  const x = (at) => (width - 2 - (Math.max(0, now - at) / span) * (width - 2 - LEFT)).toFixed(1);
  const y = (level) => (HEIGHT - BOTTOM - (level / top) * (HEIGHT - BOTTOM - TOP)).toFixed(1);
  const path = (line) =>
    samples.map((sample, index) => {
      if (value(line, sample) === null) return "";
      const before = samples[index - 1];
      const isJoined = value(line, before) !== null && sample.at - before.at <= MAX_GAP_MS;
      return `${isJoined ? "L" : "M"}${x(sample.at)},${y(value(line, sample))}h0`;
    });
  const shade = (sample, index) =>
    sample.isPartial && index > 0
      ? `M${x(samples[index - 1].at)},${TOP}H${x(sample.at)}V${y(0)}H${x(samples[index - 1].at)}Z`
      : "";
  const hasCursor = cursor !== null && now - cursor <= span;
  const distance = (sample) => Math.abs(sample.at - cursor);
  const near = () => samples.filter((it) => distance(it) <= MAX_GAP_MS).sort((a, b) => distance(a) - distance(b))[0];
  const shown = hasCursor ? near() : samples.at(-1);
  const largest = () => series.toSorted((a, b) => value(b, shown) - value(a, shown)).slice(0, MAX_LEGEND);
  const ago = (ms) => (ms >= 120_000 ? `${ms / 60_000} min ago` : `${ms / 1000} s ago`);
  const key = (line) =>
    html(
      "li",
      {},
      svg("svg", { width: 16, height: 8 }, svg("path", { d: "M1,4H15", class: `line ${line.style}` })),
      line.name,
      html("b", {}, format(value(line, shown))),
    );
  return [
    html("h2", {}, title, html("small", {}, hasCursor ? `at ${clock(cursor)}` : unit)),
    svg(
      "svg",
      { class: "chart", viewBox: `0 0 ${width} ${HEIGHT}`, height: HEIGHT, role: "img", "aria-label": title },
      svg("path", { d: samples.map(shade).join(""), class: "partial" }),
      [0, top / 2, top].map((level) => [
        svg("path", { d: `M${LEFT},${y(level)}H${width}`, class: "grid" }),
        svg("text", { x: LEFT - 6, y: y(level), dy: 4, "text-anchor": "end" }, level ? format(level) : "0"),
      ]),
      svg("text", { x: LEFT, y: HEIGHT - 4 }, ago(span)),
      svg("text", { x: width, y: HEIGHT - 4, "text-anchor": "end" }, "now"),
      series
        .filter((line) => highest(line) > 0)
        .map((line) => svg("path", { d: path(line).join(""), class: `line ${line.style}` })),
      hasCursor && svg("path", { d: `M${x(cursor)},${TOP}V${y(0)}`, class: "moment" }),
    ),
    html("ul", { class: "values" }, (series.length > MAX_LEGEND ? largest() : series).map(key)),
  ];
}
