// Replica placement and ISR membership.
import { h } from "./dom.js";

const ROLE_LABELS = {
  leads: "leader",
  synced: "in sync",
  copying: "being added",
  out: "out of sync",
  none: "no replica",
};

export function role(partition, broker) {
  if (partition.leader === broker) return "leads";
  if (!partition.replicas.includes(broker)) return "none";
  if (partition.isr.includes(broker)) return "synced";
  return partition.adding?.includes(broker) ? "copying" : "out";
}

/** Render a partition's replicas, ordered by broker ID. */
export const replicas = (partition) =>
  h(
    "span",
    { class: "replicas" },
    [...partition.replicas].sort((a, b) => a - b).map((broker) => {
      const roleName = role(partition, broker);
      return h(
        "span",
        { class: `replica ${roleName}`, title: `broker ${broker} ${ROLE_LABELS[roleName]}` },
        String(broker),
        h("span", { class: "unseen" }, ` ${ROLE_LABELS[roleName]}`),
      );
    }),
  );

/** Render a broker's role in each partition as a square, or as counts if there are many partitions. */
export function cells(partitions, broker, maxCells = 24) {
  const roles = partitions.map((partition) => role(partition, broker));
  const countOf = (roleName) => roles.filter((other) => other === roleName).length;
  const present = ["leads", "synced", "copying", "out"].filter(countOf);
  const summary = present.map((roleName) => `${countOf(roleName)} ${ROLE_LABELS[roleName]}`).join(", ") ||
    "no replicas";
  if (partitions.length > maxCells) return h("span", { class: countOf("out") ? "state bad" : "" }, summary);
  return h(
    "span",
    { class: "cells", role: "img", "aria-label": summary, title: summary },
    roles.map((roleName) => h("i", { class: `cell ${roleName}` })),
  );
}

export function legend() {
  const roles = Object.entries(ROLE_LABELS).filter(([roleName]) => roleName !== "none");
  const entries = roles.map(([roleName, label]) => h("span", {}, h("i", { class: `cell ${roleName}` }), label));
  return h("div", { class: "key" }, entries);
}
