// Streaming jobs: the list, and the page of one stream with its pipeline, charts, batches and rejected records.

import { actionButtons, countInput } from "../actions.js";
import { pollList, pollView } from "../api.js";
import { chart } from "../chart.js";
import {
  ago, badge, card, code, facts, heading, link, paragraph, prose, tabs, tile, whenLoaded,
} from "../components.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { fileViewer } from "../logs.js";
import { findCause, problemList } from "../problems.js";
import { toHref } from "../router.js";
import { list, table } from "../table.js";
import { DRIVER_ACTIONS, driverLog } from "./drivers.js";
import { streamRows } from "./rows.js";
import { taskList } from "./tasks.js";

/** @import { Batch, Stream, StreamDetail } from "../types.js" */

const STATES = ["running", "stalled", "queued", "backoff", "caught_up", "finished", "failed", "killed"];

/** A watermark that is older belongs to historical or generated input. The facts show its time. */
const MAX_SHOWN_LAG_MS = 7 * 24 * 3_600_000;

const MAX_SHOWN_EXECUTORS = 4;

/** Title, unit and series. @type {[string, (value: number) => string, Record<string, keyof Batch>][]} */
const CHARTS = [
  ["Records per batch", format.compact, { Records: "records" }],
  ["Batch duration", format.duration, { Processing: "ms", Commit: "commit_ms" }],
  ["Scheduling delay", format.duration, { Delay: "delay_ms" }],
  ["Backlog", format.compact, { Records: "ahead" }],
  ["Backlog size", format.bytes, { Unread: "ahead_bytes" }],
  ["Watermark lag", format.duration, { Lag: "watermark_lag_ms" }],
  ["State size", format.bytes, { State: "state_bytes" }],
];

/** @param {Stream} stream */
function stateBadge({ state, is_stopped }) {
  if (!is_stopped || state === "failed" || state === "killed") return badge(state);
  return badge(state === "finished" ? "stopped" : "stopping");
}

/** @param {Stream} stream */
function formatBacklog({ backlog_records: records, backlog_bytes: bytes }) {
  return records == null ? format.bytes(bytes) : format.count(records, "record");
}

/** @param {StreamDetail} stream */
function streamCharts({ batches, markers }) {
  const points = batches.map((batch) => ({
    ...batch,
    // The duration of a commit is recorded only with the next write.
    commit_ms: batch === batches.at(-1) ? batch.commit_ms || undefined : batch.commit_ms,
    watermark_lag_ms: (batch.watermark_lag_ms ?? 0) > MAX_SHOWN_LAG_MS ? undefined : batch.watermark_lag_ms,
  }));
  const measured = CHARTS.filter(([, , fields]) => points.some((batch) => batch[Object.values(fields)[0]] != null));
  return points.length > 0 && [
    h("div.charts", {}, measured.map(([title, unit, fields]) => chart({
      title, unit, points,
      time: (batch) => batch.at,
      describe: (batch) => `batch ${batch.batch}`,
      series: Object.entries(fields).map(([name, field]) =>
        ({ name, value: (/** @type {Batch} */ batch) => batch[field] })),
      markers: markers.map((marker) => ({ time: marker.at_ms, label: format.capitalize(marker.message) })),
    }))),
    markers.length > 0 && card("Driver and leader changes",
      table("changes", markers.toReversed(), (marker) => marker.at_ms, [
        ["Time", (marker) => format.date(marker.at_ms), { kind: "narrow" }],
        ["Change", (marker) => format.capitalize(marker.message), { kind: "text" }],
      ]), h("span.muted", {}, "Dashed lines in the charts")),
  ];
}

/** @param {StreamDetail} stream */
function pauseTable({ pauses }) {
  return pauses.recent.length > 0 && card("Recoveries",
    table("pauses", pauses.recent.toReversed(), (pause) => `${pause.cause} ${pause.started_at_ms}`, [
      ["Time", (pause) => format.date(pause.started_at_ms), { kind: "narrow" }],
      ["Lost", (pause) => format.capitalize(pause.cause), { kind: "text" }],
      ["Pause", (pause) => format.duration(pause.duration_ms), { kind: "number" }],
    ]), h("span.muted", {}, `Paused for ${format.duration(pauses.total_ms)} in total`));
}

/** @param {StreamDetail} stream */
function scalingTable({ scaling }) {
  const unplaced = scaling.unplaced > 0 ? `; no agent or quota has room for ${scaling.unplaced} more` : "";
  return scaling.recent.length > 0 && card("Scaling",
    table("scaling", scaling.recent.toReversed(), (decision) => `${decision.at_ms} ${decision.to}`, [
      ["Time", (decision) => format.date(decision.at_ms), { kind: "narrow" }],
      ["Reason", (decision) => format.capitalize(decision.reason), { kind: "text" }],
      ["Executors", (decision) => `${decision.from} to ${decision.to}`, { kind: "number" }],
    ]), h("span.muted", {}, `Between ${scaling.min} and ${scaling.max} executors${unplaced}`));
}

/** @param {StreamDetail} stream */
function lookupTables({ tables = [] }) {
  return tables.length > 0 && card("Lookup tables",
    table("lookup-tables", tables, (lookup) => lookup.name, [
      ["Name", (lookup) => lookup.name, { kind: "text" }],
      ["Rows", (lookup) => format.number(lookup.rows), { kind: "number" }],
      ["Size", (lookup) => format.bytes(lookup.bytes), { kind: "number" }],
      ["Last read", (lookup) => ago(lookup.read_at_ms), { kind: "number" }],
    ]));
}

/** @param {StreamDetail} stream */
function streamChain({ name: own, chain = [] }) {
  return chain.length > 0 && card("Chain",
    h("ol.pipeline.chain", { tabindex: 0, "aria-label": "Stages" }, chain.map((stages) =>
      h("li", { class: stages.some((stage) => stage.is_blocking) && "bad" },
        stages.map(({ name, state, is_blocking }) => h("div", {},
          name === own ? h("strong", {}, name) : link(name ?? "A missing or hidden stream", "streams", name),
          " ", badge(state), is_blocking && h("strong", {}, " (holds up the chain)")))))));
}

/** @param {StreamDetail["pipeline"][0]} step */
function stepCounts({ records_in, records_out }) {
  const counts = Object.entries({ In: records_in, Out: records_out });
  return h("div.row", {}, counts.map(([label, count]) =>
    count != null && h("span", {}, h("span.muted", {}, `${label} `), format.number(count))));
}

/** What functions print goes to the standard error of their executors. @param {string} framework_id */
function functionOutput(framework_id) {
  return whenLoaded(pollList("tasks", { framework_id, limit: MAX_SHOWN_EXECUTORS }), ({ items, total }) => [
    total === 0 && h("p.card.empty", {}, "No executor has been launched yet."),
    h("div.logs", {}, items.map((task) => fileViewer(task, "stderr", `Executor ${task.task_id}`))),
    total > items.length && h("p.muted", {}, `The tab Executors leads to all ${format.number(total)}.`),
  ]);
}

/** @param {StreamDetail} stream */
function streamOverview(stream) {
  const href = toHref(["streams", stream.name], { tab: "rejected records" });
  const blocked = stream.waiting_cause;
  return [
    h("div.tiles", {},
      tile("Records per second", format.number(stream.records_per_second), `${format.compact(stream.records)} so far`),
      tile("Backlog", formatBacklog(stream), "at the last commit"),
      tile("Last commit", ago(stream.last_commit_ms) ?? "none", format.count(stream.output_rows, "output row"),
        { href: toHref(["streams", stream.name], { tab: "rows" }) }),
      tile("Late records", format.number(stream.late_records), "behind the watermark", { href }),
      tile("Bad records", format.number(stream.bad_records), "could not be processed", { href })),
    streamChain(stream),
    stream.pipeline.length > 0 && card("Pipeline",
      h("ol.pipeline", { tabindex: 0, "aria-label": "Steps" }, stream.pipeline.map((step) =>
        h("li", { class: step.kind === blocked && "bad" },
          h("strong", {}, format.capitalize(step.kind), step.kind === blocked && " (blocked)"),
          stepCounts(step), paragraph(step.description))))),
    lookupTables(stream),
    streamCharts(stream),
    pauseTable(stream),
    scalingTable(stream),
    facts({
      Driver: link(`${stream.name}, generation ${stream.generation}`, "drivers", stream.name),
      Executors: stream.executors,
      Watermark: format.eventTime(stream.watermark_ms),
      "State size": format.bytes(stream.state_bytes),
      Guarantee: stream.guarantee,
      Position: paragraph(stream.position),
      "Waiting for": paragraph(prose(stream.waiting_for)),
      "Last error": paragraph(prose(stream.last_error)),
      Warning: paragraph(prose(stream.warning)),
      Notes: stream.notes.map((note) => paragraph(prose(note))),
    }),
  ];
}

/** @param {StreamDetail} stream */
function batchTable(stream) {
  const kind = "number";
  return h("div.card", {}, table("batches", stream.batches.toReversed(), (batch) => batch.batch, [
    ["Batch", (batch) => batch.batch],
    ["Committed", (batch) => format.date(batch.at)],
    ["Records", (batch) => format.number(batch.records), { kind }],
    ["Scheduling delay", (batch) => format.duration(batch.delay_ms), { kind }],
    ["Processing", (batch) => format.duration(batch.ms), { kind }],
    ["Commit", (batch) => format.duration(batch.commit_ms || null), { kind }],
    ["Generation", (batch) => batch.generation, { kind }],
  ]));
}

/** @param {StreamDetail} stream */
function sampleTable({ samples, late_records, bad_records }) {
  return card("Samples", table("samples", samples, (sample) => `${sample.kind} ${sample.batch}`, [
    ["Kind", (sample) => badge(sample.kind), { kind: "narrow" }],
    ["Batch", (sample) => sample.batch, { kind: "narrow" }],
    ["Reason", (sample) => paragraph(sample.reason), { kind: "text" }],
    ["Record", (sample) => code(sample.record), { kind: "text" }],
  ]), h("span.muted", {}, `${format.number(late_records)} late and ${format.number(bad_records)} bad in total`));
}

/** @param {StreamDetail} stream */
function streamDetail(stream) {
  const { name: id, framework_id } = stream;
  const actions = actionButtons({ kind: "stream", id }, stream.actions, {
    scale: {
      label: "Scale",
      effect: "The stream continues from its last commit with this many executors.",
      input: countInput("Executors", stream.executors || 1, 1),
    },
    savepoint: {
      label: "Take savepoint",
      title: `Take a savepoint of stream ${id}?`,
      effect: "The last committed state is copied to a new directory, from which another job can start.",
      input: { label: "Absolute path, as the driver sees it", props: { name: "path" } },
    },
    stop: {
      label: "Stop",
      effect: "The stream publishes its committed output and ends. It keeps its position, and its owner can resume it.",
    },
    resume: { label: "Resume", effect: "The stream continues from its last commit, as it was last submitted." },
    ...DRIVER_ACTIONS,
  });
  const hasFunctions = stream.pipeline.some((step) => step.kind === "call");
  return [
    heading(id, stateBadge(stream), actions),
    problemList(stream.problems),
    tabs({
      overview: () => streamOverview(stream),
      rows: () => streamRows(id),
      log: () => whenLoaded(pollView("driver", { id }), driverLog),
      ...(framework_id && hasFunctions && { "function output": () => functionOutput(framework_id) }),
      batches: () => batchTable(stream),
      "rejected records": () => sampleTable(stream),
      ...(framework_id && { executors: () => taskList({ framework_id }) }),
    }),
  ];
}

/** A Flink job has no page but that of its driver, which leads to Flink's web UI. @param {Stream} stream */
const findKind = (stream) => (stream.engine === "flink" ? "driver" : "stream");

/** @param {Stream} stream @param {number} count */
const formatCount = (stream, count) => format.number(stream.has_counts ? count : undefined);

/** @param {string} [id] */
export function streamsPage(id) {
  if (id) return whenLoaded(pollView("stream", { id }), streamDetail);
  const kind = "number";
  return [heading("Streams"), list("streams", { filters: { state: STATES } }, (stream) => stream.name, [
    ["Name", (stream) => link(stream.name, `${findKind(stream)}s`, stream.name), { sort: "name" }],
    ["Engine", (stream) => format.capitalize(stream.engine), { sort: "engine" }],
    ["State", stateBadge, { sort: "state" }],
    ["Status", (stream) => prose(findCause({ kind: findKind(stream), id: stream.name }) ?? stream.last_error),
      { kind: "text" }],
    ["Records/s", (stream) => format.number(stream.records_per_second), { sort: "records_per_second", kind }],
    ["Records", (stream) => formatCount(stream, stream.records), { sort: "records", kind }],
    ["Backlog", formatBacklog, { kind }],
    ["Late", (stream) => formatCount(stream, stream.late_records), { sort: "late_records", kind }],
    ["Bad", (stream) => format.number(stream.engine === "flink" ? undefined : stream.bad_records),
      { sort: "bad_records", kind }],
    ["Last checkpoint", (stream) => ago(stream.last_commit_ms), { sort: "last_commit_ms", kind }],
  ])];
}
