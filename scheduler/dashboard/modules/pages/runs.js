// The recent runs of scheduled jobs: a grid of jobs and scheduled times for each pipeline.

import { pollList } from "../api.js";
import { card, link, whenLoaded } from "../components.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { toHref } from "../router.js";

/** @import { Job } from "../types.js" */

const MAX_JOBS = 200;
const MAX_COLUMNS = 28;
const TONES = new Map([["succeeded", "good"], ["failed", "bad"], ["skipped", "warn"], ["stopped", "warn"]]);

/** @param {Job} job @param {Job} other */
const startsAfter = (job, other) => job.driver === other.driver && job.after?.includes(other.name);

/** Groups the jobs that `after` connects, each after its dependencies. @param {Job[]} jobs */
function groupPipelines(jobs) {
  const unvisited = new Set(jobs);
  const pipelines = [];
  for (const first of unvisited) {
    const members = new Set([first]);
    for (const job of members) {
      for (const other of jobs) if (startsAfter(job, other) || startsAfter(other, job)) members.add(other);
    }

    /** @type {Job[]} */
    const sorted = [];
    const visit = (/** @type {Job} */ job) => {
      if (!unvisited.delete(job)) return;
      for (const other of members) if (startsAfter(job, other)) visit(other);
      sorted.push(job);
    };
    members.forEach(visit);
    pipelines.push(sorted);
  }
  return pipelines;
}

/** @param {Job} job @param {number} time */
function cell(job, time) {
  const state = job.recent_runs?.find((run) => run.at_ms === time)?.state;
  const href = toHref(["jobs", job.driver, job.name], { tab: state === "skipped" ? "events" : "runs" });
  return h("td", { key: time }, state && h("a", { href }, h("span.badge", { class: TONES.get(state) }, state)));
}

/** @param {Job[]} jobs */
function grid(jobs) {
  const all = new Set(jobs.flatMap((job) => job.recent_runs ?? []).map((run) => run.at_ms));
  const times = [...all].sort((left, right) => right - left).slice(0, MAX_COLUMNS);
  const header = (/** @type {number} */ time) =>
    h("th", { key: time, scope: "col" }, format.scheduledTime(time).split(" ").map((part) => h("div", {}, part)));

  const [{ name, driver, role }] = jobs;
  return card(name, h("div.scroll", { role: "region", "aria-label": `Runs of ${name} in ${driver}`, tabindex: 0 },
    h("table", {},
      h("thead", {}, h("tr", {}, h("th", { scope: "col" }, "Job"), times.map(header))),
      h("tbody", {}, jobs.map((job) => h("tr", { key: job.name },
        h("th", { scope: "row" }, link(job.name, "jobs", job.driver, job.name)),
        times.map((time) => cell(job, time))))))), h("span.muted", {}, `Role ${role}`));
}

export function runGrids() {
  const query = { kind: "batch", sort: "last_run_at_ms", order: "desc", limit: MAX_JOBS };
  return whenLoaded(pollList("jobs", query), ({ items }) => {
    const jobs = items.filter((job) => job.recent_runs?.length);
    if (jobs.length === 0) return h("p.empty", {}, "No scheduled job has run yet.");

    jobs.sort((left, right) => left.name.localeCompare(right.name) || left.driver.localeCompare(right.driver));
    return [
      groupPipelines(jobs).map(grid),
      jobs.length === MAX_JOBS && h("p.muted", {}, `These are the ${MAX_JOBS} jobs with the latest runs.`),
    ];
  });
}
