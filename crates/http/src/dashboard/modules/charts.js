// The traffic of the last five minutes, and its charts.

import { make, makeSvg } from "./elements.js";
import { formatLatency, formatRate, known, sum } from "./format.js";
import { nodeTime, state } from "./state.js";

/** @import { Rates, Sample } from "./api.js" */
/** @typedef {{ name: string, figures: Rates | null }} Reporter */
/** It maps values to 0..1, and has the places and labels of its axis. @typedef {{ place: (value: number) => number, ticks: [number, string][] }} Scale */
/** @typedef {{ name: string, field: keyof Rates, legend: string }} Line */

const CHART_MS = 300_000;
const CHART_GAP_MS = 10_000;

/** @type {Rates} */
const NO_RATES = { reads: null, writes: null, errors: null, p50_us: null, p99_us: null };

/** Rates add up. Percentiles do not, so the cluster gets those of its slowest node. @param {Reporter[]} nodes */
export function ratesOfAll(nodes) {
  /**
   * @param {keyof Rates} field
   * @param {(values: number[]) => number} join
   */
  const combine = (field, join) => {
    const values = nodes.map((node) => node.figures?.[field] ?? null).filter((value) => value !== null);
    return values.length > 0 ? join(values) : null;
  };
  const slowest = (/** @type {number[]} */ values) => Math.max(...values);
  const [reads, writes, errors] = [combine("reads", sum), combine("writes", sum), combine("errors", sum)];
  return { reads, writes, errors, p50_us: combine("p50_us", slowest), p99_us: combine("p99_us", slowest) };
}

/** @param {Reporter[]} nodes */
export function addTraffic(nodes) {
  const now = nodeTime();
  /**
   * @param {Sample[]} samples
   * @param {Rates} rates
   */
  const add = (samples, rates) => [...samples.filter((sample) => now - sample.at_ms < CHART_MS), { ...rates, at_ms: now }];
  for (const { name, figures } of nodes) {
    if (figures !== null || state.traffic.has(name)) state.traffic.set(name, add(state.traffic.get(name) ?? [], figures ?? NO_RATES));
  }
  // Only the history of this node is known from before the page was opened.
  const ofOnlyNode = nodes.length === 1 ? state.traffic.get(nodes[0].name) : undefined;
  state.clusterTraffic = ofOnlyNode ?? add(state.clusterTraffic, ratesOfAll(nodes));
}

/** A chart of rates and one of latencies. Their time axis grows with the samples, from one minute to five. @param {Sample[]} points */
export function drawTraffic(points) {
  const last = points.at(-1);
  if (!last) return [make("p", { class: "muted" }, "Its traffic is unknown to this node.")];
  const spanMs = Math.min(CHART_MS, 60_000 * Math.max(1, Math.ceil((nodeTime() - points[0].at_ms) / 60_000)));
  const fields = /** @type {const} */ (["reads", "writes", "errors"]);
  const rateMax = Math.max(10, ...points.flatMap((point) => fields.map((field) => point[field] ?? 0)));
  const latencyMax = Math.max(10_000, ...points.map((point) => point.p99_us ?? 0));
  const rates = fields.map((field) => ({ name: field, field, legend: `${known(last[field], formatRate)} ${field}/s` }));
  /** @type {Line[]} */
  const times = [
    { name: "p50", field: "p50_us", legend: `median ${known(last.p50_us, formatLatency)}` },
    { name: "p99", field: "p99_us", legend: `99th percentile ${known(last.p99_us, formatLatency)}` },
  ];
  return [chart(rates, points, linearScale(rateMax), spanMs), chart(times, points, latencyScale(latencyMax), spanMs)];
}

/**
 * It ends at 1, 2 or 5 times a power of ten.
 * @param {number} highest
 * @returns {Scale}
 */
function linearScale(highest) {
  const power = 10 ** Math.floor(Math.log10(highest));
  const max = power * ([1, 2, 5].find((step) => step * power >= highest) ?? 10);
  return { place: (value) => value / max, ticks: [0, max / 2, max].map((value) => [value / max, formatRate(value)]) };
}

/**
 * Logarithmic, starting at 100 µs.
 * @param {number} highest
 * @returns {Scale}
 */
function latencyScale(highest) {
  const [decadeMin, decadeMax] = [2, Math.ceil(Math.log10(highest))];
  const place = (/** @type {number} */ micros) => Math.max(0, (Math.log10(Math.max(micros, 1)) - decadeMin) / (decadeMax - decadeMin));
  const decades = Array.from({ length: decadeMax - decadeMin + 1 }, (_, at) => 10 ** (decadeMin + at));
  return { place, ticks: decades.map((micros) => [place(micros), formatLatency(micros)]) };
}

/**
 * @param {Line[]} lines
 * @param {Sample[]} points
 * @param {Scale} scale
 * @param {number} spanMs
 */
function chart(lines, points, scale, spanMs) {
  const isCurrent = points.at(-1)?.reads !== null;
  const words = isCurrent ? lines.map((line) => line.legend).join(", ") : "no current data";
  const legend = lines.map((line) => make("span", null, make("span", { class: `stroke ${line.name}` }), ` ${line.legend}`));
  const svg = makeSvg("svg", { viewBox: "0 0 300 100", preserveAspectRatio: "none", role: "img", "aria-label": words });
  svg.append(...scale.ticks.map(([place]) => makeSvg("line", { x1: 0, x2: 300, y1: 100 - 100 * place, y2: 100 - 100 * place })));
  svg.append(...lines.map(({ name, field }) => makeSvg("path", { class: name, d: linePath(points, field, scale, spanMs) })));
  const labels = scale.ticks.map(([place, text]) => {
    const label = make("span", null, text);
    label.style.bottom = `${100 * place}%`;
    return label;
  });
  return make("figure", { class: "card" },
    make("figcaption", null, ...(isCurrent ? legend : [words])),
    make("div", { class: "plot" }, make("div", { class: "ticks", "aria-hidden": "true" }, ...labels), svg),
    make("p", { class: "times muted", "aria-hidden": "true" }, make("span", null, `${spanMs / 60_000} min ago`), make("span", null, "now")));
}

/**
 * A line with gaps where samples are missing or have no value.
 * @param {Sample[]} points
 * @param {keyof Rates} field
 * @param {Scale} scale
 * @param {number} spanMs
 */
function linePath(points, field, { place }, spanMs) {
  const end = nodeTime();
  let pen = "M";
  return points.map((point, at) => {
    if (at > 0 && point.at_ms - points[at - 1].at_ms > CHART_GAP_MS) pen = "M";
    const value = point[field];
    if (value === null || end - point.at_ms > spanMs) {
      pen = "M";
      return "";
    }
    const x = 300 * (1 - (end - point.at_ms) / spanMs);
    // The short line makes single samples visible as dots.
    const step = `${pen} ${x.toFixed(1)} ${(100 - 100 * place(value)).toFixed(1)}${pen === "M" ? " h 0.01" : ""}`;
    pen = "L";
    return step;
  }).join(" ");
}
