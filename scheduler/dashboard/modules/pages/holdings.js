// Tables of reservations and offers, for the pages of agents, frameworks and roles.

import { agentLink, link } from "../components.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { list, table } from "../table.js";

/** @import { Holding } from "../types.js" */

const MAX_OFFERS = 100;

/** @type {import("../table.js").Column<Holding>[]} */
const COLUMNS = [
  ["Agent", agentLink],
  ["Role", (row) => link(row.role, "roles", row.role)],
  ["Resources", (row) => row.text ?? format.resources(row.resources), { kind: "text" }],
];

/** @param {import("../router.js").Query} scope */
export const reservationList = (scope) => list("reservations", { scope }, (row) => row.agent_id, COLUMNS);

/** @param {Holding[] | undefined} rows */
export function offerTable(rows) {
  if (!rows) return h("p.card.empty", {}, "Only the leader knows the offers, and it cannot be reached.");
  return h("div.card", {}, table("outstanding offers", rows, (row) => row.agent_id,
    [["Framework", (row) => link(row.framework_name, "frameworks", row.framework_id)], ...COLUMNS]),
  rows.length >= MAX_OFFERS && h("p.pager.muted", {}, `Only the first ${MAX_OFFERS} offers are listed.`));
}
