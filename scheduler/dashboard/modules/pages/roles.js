// Roles: shares and quotas, and the page of one role.

import { pollView } from "../api.js";
import { card, facts, heading, link, meter, tabs, whenLoaded } from "../components.js";
import * as format from "../format.js";
import { problemList } from "../problems.js";
import { list, table } from "../table.js";
import { frameworkList } from "./frameworks.js";
import { offerTable, reservationList } from "./holdings.js";
import { taskList } from "./tasks.js";

/** @param {import("../types.js").RoleDetail} role */
function roleDetail(role) {
  const resources = Object.keys({ ...role.allocated, ...role.reserved, ...role.guarantees, ...role.limits }).sort();
  return [
    heading(role.name === "*" ? "* (default role)" : role.name),
    problemList(role.problems),
    facts({ "Dominant share": format.percent(role.share), Weight: role.weight, Frameworks: role.frameworks }),
    card("Resources and quota", table("resources or quota", resources, String, [
      ["Resource", String],
      ["Allocated", (name) => meter(name, role.allocated[name], role.limits[name])],
      ["Reserved", (name) => format.amount(name, role.reserved[name]), { kind: "number" }],
      ["Guarantee", (name) => format.amount(name, role.guarantees[name]), { kind: "number" }],
      ["Limit", (name) => format.amount(name, role.limits[name]), { kind: "number" }],
    ])),
    tabs({
      frameworks: () => frameworkList({ role: role.name }),
      tasks: () => taskList({ role: role.name }),
      reservations: () => reservationList({ role: role.name }),
      offers: () => offerTable(role.offers),
    }),
  ];
}

/** @param {string} [id] */
export function rolesPage(id) {
  if (id) return whenLoaded(pollView("role", { id }), roleDetail);
  return [heading("Roles"), list("roles", {}, (role) => role.name, [
    ["Name", ({ name }) => link(name === "*" ? "* (default)" : name, "roles", name), { sort: "name" }],
    ["CPUs / limit", (role) => meter("cpus", role.allocated.cpus, role.limits.cpus)],
    ["Memory / limit", (role) => meter("mem", role.allocated.mem, role.limits.mem)],
    ["Guarantee", (role) => format.resources(role.guarantees)],
    ["Reserved", (role) => format.resources(role.reserved)],
    ["Dominant share", (role) => format.percent(role.share), { sort: "share", kind: "number" }],
    ["Weight", (role) => format.number(role.weight), { sort: "weight", kind: "number" }],
    ["Frameworks", (role) => format.number(role.frameworks), { sort: "frameworks", kind: "number" }],
  ])];
}
