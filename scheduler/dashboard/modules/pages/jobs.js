// Services and batch jobs: the list, and the page of one job.

import { actionButtons, countInput } from "../actions.js";
import { now, pollList, pollView } from "../api.js";
import { ago, badge, code, facts, heading, link, meter, paragraph, tabs, whenLoaded } from "../components.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { findCause, problemList } from "../problems.js";
import { list, table } from "../table.js";
import { runGrids } from "./runs.js";
import { logLinks } from "./tasks.js";

/** @import { Job, JobDetail } from "../types.js" */

const FILTERS = {
  state: ["pending", "running", "updating", "scheduled", "succeeded", "failed", "stopping", "stopped"],
  kind: ["service", "batch"],
};

/** @param {Job} job */
const progress = ({ kind, counts }) =>
  meter("", kind === "service" ? counts.healthy : counts.succeeded, counts.desired);

/** @param {JobDetail} job */
function jobTabs(job) {
  // The job's driver reports a task that fails its health check as running.
  const query = { framework_id: job.framework_id, q: job.name, state: "unhealthy", limit: 200 };
  const unhealthy = new Set(pollList("tasks", query).data?.items.map((task) => task.task_id));
  const tasks = () => h("div.card", {}, table("tasks", job.tasks?.toReversed() ?? [], (task) => task.task_id, [
    ["Task", (task) => link(task.task_id, "tasks", job.framework_id, task.task_id)],
    ["State", (task) => badge(unhealthy.has(task.task_id) ? "unhealthy" : task.state)],
    ["Agent", (task) => link(task.host, "agents", task.agent_id)],
    ["Index", (task) => task.index, { kind: "number" }],
    ["Attempt", (task) => task.attempt, { kind: "number" }],
    ["Version", (task) => task.version, { kind: "number" }],
    ["Message", (task) => task.message, { kind: "text" }],
    ["Logs", (task) => logLinks(job.framework_id, task.task_id)],
  ]));
  const endpoints = () => h("div.card", {}, table("healthy endpoints", job.endpoints ?? [], (row) => row.index, [
    ["Address", (row) => code(format.address(row.host, row.port))],
    ["Port name", (row) => row.name],
    ["Instance", (row) => row.index, { kind: "number" }],
  ]));
  const runs = () => h("div.card", {}, table("runs", job.runs?.toReversed() ?? [], (run) => run.run, [
    ["Run", (run) => run.run],
    ["State", (run) => badge(run.state)],
    ["Scheduled for", (run) => format.scheduledTime(run.scheduled_at_ms)],
    ["Version", (run) => run.version, { kind: "number" }],
    ["Succeeded", (run) => meter("", run.counts.succeeded, run.counts.desired)],
    ["Failed indexes", (run) => run.failed_indexes, { kind: "text" }],
    ["Started", (run) => ago(run.started_at_ms)],
    ["Duration", (run) => format.duration((run.finished_at_ms ?? now()) - run.started_at_ms), { kind: "number" }],
  ]));
  const events = () => h("div.card", {}, table("events", job.events?.toReversed() ?? [], (event) => event.at_ms, [
    ["Time", (event) => format.date(event.at_ms), { kind: "narrow" }],
    ["Event", (event) => event.message, { kind: "text" }],
  ]));
  return tabs(job.kind === "service" ? { tasks, endpoints, events } : { tasks, runs, events });
}

/** @param {JobDetail} job */
function jobDetail(job) {
  const actions = actionButtons({ kind: "job", id: job.name, parent: job.driver }, job.actions, {
    scale: {
      label: "Scale",
      effect: "Instances are started or stopped. Running the job file again resets the count.",
      input: countInput("Instances", job.counts.desired, 0),
    },
    rollback: { label: "Roll back", effect: "The service returns to its previous healthy version." },
    stop: { label: "Stop", effect: "All tasks of the job are stopped, and so is its schedule.", isDestructive: true },
  });
  return [
    heading(job.name, badge(job.state), actions),
    problemList(job.problems),
    facts({
      [job.kind === "service" ? "Healthy instances" : "Succeeded tasks"]: progress(job),
      Tasks: `${job.counts.active} active, ${job.counts.waiting} waiting, ${job.counts.failed} failed`,
      Kind: job.kind,
      Version: [job.version, job.failed_version != null && ` (version ${job.failed_version} failed)`],
      "Next run": format.scheduledTime(job.next_run_at_ms),
      Role: link(job.role, "roles", job.role),
      Owner: job.owner,
      Driver: link(job.driver, "drivers", job.driver),
      "Why tasks wait": paragraph(job.waiting_reason),
    }),
    job.error ? h("p.banner.warn", {}, format.capitalize(job.error)) : jobTabs(job),
  ];
}

/** @param {string} [parent] @param {string} [id] */
export function jobsPage(parent, id) {
  if (id) return whenLoaded(pollView("job", { parent, id }), jobDetail);
  return [heading("Jobs"), tabs({ all: jobList, runs: runGrids })];
}

function jobList() {
  return list("jobs", { filters: FILTERS }, (job) => `${job.driver}/${job.name}`, [
    ["Name", (job) => link(job.name, "jobs", job.driver, job.name), { sort: "name" }],
    ["State", (job) => badge(job.state), { sort: "state" }],
    ["Kind", (job) => job.kind, { sort: "kind" }],
    ["Healthy or done", progress],
    ["Role", (job) => [link(job.role, "roles", job.role), h("small", {}, job.owner)], { sort: "role" }],
    ["Status", (job) => findCause({ kind: "job", id: job.name, parent: job.driver }) ?? job.waiting_reason
      ?? (job.next_run_at_ms && `Next run at ${format.scheduledTime(job.next_run_at_ms)}`), { kind: "text" }],
    ["Version", (job) => job.version, { kind: "number" }],
  ]);
}
