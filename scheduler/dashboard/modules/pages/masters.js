// Masters: their replication state, failovers, and the transfer of leadership.

import { actionButtons } from "../actions.js";
import { pollCluster } from "../api.js";
import { ago, badge, card, code, facts, heading, masterLink, whenLoaded } from "../components.js";
import * as format from "../format.js";
import { problemList } from "../problems.js";
import { table } from "../table.js";
import { eventList } from "./events.js";

/** @param {number} nodeId @param {string[]} allowed */
function transferButton(nodeId, allowed) {
  return actionButtons({ kind: "master", id: String(nodeId) }, allowed, {
    transfer: {
      label: "Make leader",
      title: `Transfer leadership to master ${nodeId}?`,
      effect: "Agents and frameworks reconnect to the new leader. Running tasks continue.",
    },
  });
}

export function mastersPage() {
  return [heading("Masters"), whenLoaded(pollCluster(), (cluster) => [
    problemList(cluster.problems.filter(({ object }) => object.kind === "master" || object.kind === "cluster")),
    card("Members", table("masters", cluster.masters, (master) => master.node_id, [
      ["Master", ({ node_id }) => `Master ${node_id}${node_id === cluster.node_id ? " (this one)" : ""}`],
      ["State", (master) => badge(master.unreachable ? "unreachable" : master.state)],
      ["Address", (master) => masterLink(master.api)],
      ["Log index", (master) => format.number(master.matched_index), { kind: "number" }],
      ["Entries behind", (master) => format.number(master.lag), { kind: "number" }],
      ["Last contact", (master) => format.duration(master.heard_ms_ago), { kind: "number" }],
      ["Actions", (master) => master.state === "standby" && transferButton(master.node_id, cluster.actions),
        { kind: "number" }],
    ])),
    facts({ "Leader elected": ago(cluster.elected_ms), Epoch: cluster.epoch, "Cluster ID": code(cluster.cluster_id) }),
    eventList({ kind: "master" }),
  ])];
}
