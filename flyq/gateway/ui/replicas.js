// Replica placement and ISR membership.
import { h } from "./dom.js";

const SAYS = { leads: "leader", synced: "in sync", copying: "being added", out: "out of sync", none: "no replica" };

export function role(partition, broker) {
  if (partition.leader === broker) return "leads";
  if (!partition.replicas.includes(broker)) return "none";
  if (partition.isr.includes(broker)) return "synced";
  return partition.adding?.includes(broker) ? "copying" : "out";
}

/** The brokers of one partition, by their numbers. */
export const replicas = (partition) => h("span", { class: "replicas" }, [...partition.replicas].sort((a, b) => a - b).map((broker) => {
  const is = role(partition, broker);
  return h("span", { class: `replica ${is}`, title: `broker ${broker} ${SAYS[is]}` }, String(broker), h("span", { class: "unseen" }, ` ${SAYS[is]}`));
}));

/** One broker's part in many partitions. */
export function cells(partitions, broker, most = 24) {
  const roles = partitions.map((partition) => role(partition, broker));
  const number = (is) => roles.filter((one) => one === is).length;
  const words = ["leads", "synced", "copying", "out"].filter(number).map((is) => `${number(is)} ${SAYS[is]}`).join(", ") || "no replicas";
  if (partitions.length > most) return h("span", { class: number("out") ? "state bad" : "" }, words);
  return h("span", { class: "cells", role: "img", "aria-label": words, title: words }, roles.map((is) => h("i", { class: `cell ${is}` })));
}

export const legend = () => h("div", { class: "key" }, Object.entries(SAYS).filter(([is]) => is !== "none").map(([is, says]) => h("span", {}, h("i", { class: `cell ${is}` }), says)));
