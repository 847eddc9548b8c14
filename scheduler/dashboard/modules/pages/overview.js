// Overview: what needs attention, then capacity, its history and the latest events.

import { pollCluster, pollList, pollView } from "../api.js";
import { chart } from "../chart.js";
import { card, heading, link, tile, whenLoaded } from "../components.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { problemList } from "../problems.js";
import { table } from "../table.js";
import { EVENT_COLUMNS, getEventKey } from "./events.js";

/** @import { Cluster, Overview } from "../types.js" */

/** A longer gap in the history means that this master was down. */
const MAX_GAP_MS = 180_000;

/** @param {Cluster} cluster @param {Overview} overview */
function summary({ masters, leader }, { agents, active_agents, tasks, running_tasks, total, allocated }) {
  const up = masters.filter(({ state }) => !["down", "impaired", "unknown"].includes(state)).length;
  return h("div.tiles", {},
    tile("Masters", `${up} of ${masters.length}`, leader == null ? "no leader" : `master ${leader} leads`,
      { href: "#/masters", tone: up < masters.length && "bad" }),
    tile("Agents", `${format.number(active_agents)} of ${format.number(agents)}`,
      leader == null ? "as last known" : "accept tasks",
      { href: "#/agents", tone: active_agents < agents && "warn" }),
    tile("Running tasks", format.number(running_tasks), `of ${format.number(tasks)} active`,
      { href: "#/tasks?state=active" }),
    Object.entries({ cpus: "CPUs", mem: "Memory", disk: "Disk", gpus: "GPUs" }).map(([name, label]) =>
      total[name] > 0 && tile(`${label} allocated`, format.percent((allocated[name] ?? 0) / total[name]),
        `${format.amount(name, allocated[name] ?? 0)} of ${format.amount(name, total[name])}`, { href: "#/roles" })));
}

/** @param {Overview["history"]} points */
function capacityCharts(points) {
  const shared = { points, time: (/** @type {(typeof points)[0]} */ point) => point.at_ms, maxGapMs: MAX_GAP_MS };
  return h("div.charts", {},
    Object.entries({ cpus: "CPUs", mem: "Memory" }).map(([name, title]) => chart({
      ...shared, title, unit: name === "mem" ? format.mebibytes : format.compact,
      series: [
        { name: "Allocated", value: (point) => point.allocated[name] ?? 0 },
        { name: "Total", value: (point) => point.total[name] ?? 0, isLimit: true },
      ],
    })),
    chart({ ...shared, title: "Tasks", unit: format.compact, series: [{ name: "Active", value: (at) => at.tasks }] }));
}

export function overviewPage() {
  const [overview, events] = [pollView("overview"), pollList("events", { limit: 8 })];
  return [heading("Overview"), whenLoaded(pollCluster(), (cluster) => [
    problemList(cluster.problems, cluster.problems_omitted)
      || (!pollCluster().error && h("p.banner.good", {}, "Nothing needs attention.")),
    whenLoaded(overview, (data) => [summary(cluster, data), capacityCharts(data.history)]),
    card("Recent events", whenLoaded(events, ({ items }) => table("events", items, getEventKey, EVENT_COLUMNS)),
      link("All events", "events")),
  ])];
}
