// Time series chart with axes, markers, and a cursor for the pointer and the arrow keys. Positions are percentages, so
// that the chart needs no measuring and its labels keep their size.

import { h, redraw } from "./dom.js";
import * as format from "./format.js";

/** @typedef {{time: number, label: string}} Marker */
/**
 * @template T
 * @typedef {object} Chart
 * @property {string} title
 * @property {T[]} points In order of time.
 * @property {(point: T) => number} time
 * @property {{name: string, value: (point: T) => format.Value, isLimit?: boolean}[]} series
 * @property {(value: number) => string} unit
 * @property {(point: T) => string} [describe]
 * @property {Marker[]} [markers]
 * @property {number} [maxGapMs] Points that lie further apart are not connected.
 */

/** The position is a fraction of the width. @type {{title: string, position: number} | null} */
let cursor = null;

/** Returns a round upper end for an axis. @param {number} highest @param {boolean} isBinary */
function roundUp(highest, isBinary) {
  if (highest <= 0) return 2;
  const base = isBinary ? 2 ** Math.floor(Math.log2(highest)) : 10 ** Math.floor(Math.log10(highest));
  return base * ((isBinary ? [1.5, 2] : [1.2, 2, 3, 4, 6, 8]).find((step) => step * base > highest) ?? 10);
}

/** @template T @param {Chart<T>} options */
export function chart({ title, points, time, series, unit, describe, markers = [], maxGapMs = Infinity }) {
  const caption = h("figcaption", {}, h("strong", {}, title), series.map((line, index) =>
    h("span.legend", { class: line.isLimit ? "limit" : `series-${index}` },
      describeValue(line, points.findLast((point) => line.value(point) != null)))));
  if (points.length < 2) return h("figure.chart", { key: title }, caption, h("p.no-plot", {}, "Waiting for samples"));

  const times = points.map(time);
  const [start, span] = [times[0], Math.max(times[times.length - 1] - times[0], 1)];
  const highest = Math.max(...series.flatMap((line) => points.map((point) => line.value(point) ?? 0)));
  const top = roundUp(highest, unit === format.bytes || unit === format.mebibytes);
  const toX = (/** @type {number} */ ms) => (100 * (ms - start)) / span;
  const toY = (/** @type {number} */ value) => 100 - (100 * Math.max(value, 0)) / top;
  const visibleMarkers = markers.filter((marker) => marker.time >= start && marker.time <= start + span);
  const isActive = cursor?.title === title;
  const current = findNearest(start + span * (cursor && isActive ? cursor.position : 1));
  const readout = [
    [format.clock(times[current]), describe?.(points[current])].filter(Boolean).join(" · "),
    ...series.map((line) => describeValue(line, points[current])),
    ...visibleMarkers.filter((marker) => Math.abs(findNearest(marker.time) - current) <= points.length / 100)
      .map((marker) => marker.label),
  ];

  /** @param {Chart<T>["series"][0]} line @param {T | undefined} point */
  function describeValue(line, point) {
    const value = point && line.value(point);
    return `${line.name} ${typeof value === "number" ? unit(value) : "–"}`;
  }

  /** @param {number} target */
  function findNearest(target) {
    return times.reduce((best, ms, at) => (Math.abs(ms - target) < Math.abs(times[best] - target) ? at : best), 0);
  }

  /** @param {number | null} position */
  function moveCursor(position) {
    cursor = position === null ? null : { title, position };
    redraw();
  }

  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    const index = { ArrowLeft: current - 1, ArrowRight: current + 1, Home: 0, End: points.length - 1 }[event.key];
    if (index === undefined) return;
    event.preventDefault();
    moveCursor(toX(times[index] ?? times[current]) / 100);
  }

  /** @param {PointerEvent & {currentTarget: Element}} event */
  function onpointermove(event) {
    const box = event.currentTarget.getBoundingClientRect();
    moveCursor((event.clientX - box.left) / box.width);
  }

  /** @param {Chart<T>["series"][0]} line @param {number} index */
  function draw(line, index) {
    /** @type {string[][][]} */
    const segments = [[]];
    points.forEach((point, at) => {
      const value = line.value(point);
      if (value == null || times[at] - times[at - 1] > maxGapMs) segments.push([]);
      if (value != null) segments.at(-1)?.push([toX(times[at]).toFixed(2), toY(value).toFixed(2)]);
    });
    return segments.filter((segment) => segment.length).map((segment) => [
      index === 0 && h("path.area.series-0", { d: `M${segment.join("L")}V100H${segment[0][0]}z` }),
      h("path.line", { class: line.isLimit ? "limit" : `series-${index}`, d: `M${segment.join("L")}h0` }),
    ]);
  }

  const x = toX(times[current]);
  const slider = {
    role: "slider", tabindex: 0, "aria-label": title, "aria-valuemin": 0, "aria-valuemax": points.length - 1,
    "aria-valuenow": current, "aria-valuetext": readout.join(", "), onkeydown, onpointermove,
    onfocus: () => isActive || moveCursor(1), onblur: () => moveCursor(null), onpointerleave: () => moveCursor(null),
  };
  return h("figure.chart", { key: title }, caption,
    h("div.y-axis", { "aria-hidden": "true" }, [unit(top), unit(top / 2), "0"].map((text) => h("span", {}, text))),
    h("div.plot", slider,
      h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
        h("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }), series.map(draw)),
      visibleMarkers.map((marker) => h("span.marker", { "--x": `${toX(marker.time)}%` })),
      isActive && [
        h("span.cursor", { "--x": `${x}%` }),
        h("div.readout", { class: x > 45 ? "left" : "right", "--x": `${x}%` },
          readout.map((text) => h("div", {}, text))),
      ]),
    h("div.x-axis", { "aria-hidden": "true" },
      [0, 0.5, 1].map((at) => h("span", {}, format.clock(start + at * span)))));
}
