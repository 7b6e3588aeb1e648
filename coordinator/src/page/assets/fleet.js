// A card for each machine, with its share of the batch, and each device's ranks in a cell, or its images if the run is elastic.
// An open card has a table of devices.

import { byId, element, fillTable, say } from "./elements.js";
import { mayOrder, orderButton } from "./orders.js";
import { ago, counted, health, percent, ranges, span, whole } from "./words.js";

/** Share of the time spent waiting for data above which a device is marked. */
const WAITS = 0.2;

/** Most devices whose cells show their ranks while the card is closed. */
const MAX_NUMBERED = 32;
/** Most slow devices that the summary names. */
const MAX_NAMED = 4;

const cards = new Map();

const imagesOf = ({ shard }) => shard.end - shard.start;

function cellOf(machine, device) {
  const ofMachine = health(machine);
  if (machine.isLost) return ofMachine;
  if (ofMachine === "bad" || device.is_quarantined) return "bad";
  if (imagesOf(device) === 0) return "idle";
  if (ofMachine === "warn" || device.data_wait > WAITS || device.slow_files || device.slowdown) return "warn";
  return "good";
}

function inWords(device) {
  if (device.is_quarantined) return `device ${device.index} (${device.kind}): in quarantine`;
  const ranks = device.ranks.length === 0 ? "" : `rank ${ranges(device.ranks)}, `;
  const waits = device.bottleneck ? `, waits for data ${percent(device.data_wait)} of the time (${device.bottleneck})` : "";
  return `device ${device.index} (${device.kind}): ${ranks}${counted(imagesOf(device), "image")}, step ${whole(device.step)}${waits}${device.slowdown ? `; ${holdsBack(device)}` : ""}`;
}

function holdsBack(device) {
  return `holds the group back: it needs ${device.slowdown.toFixed(1)} times as long as the others`;
}

function milliseconds(seconds) {
  return seconds === undefined ? "" : `${whole(Math.round(seconds * 1000))} ms`;
}

function makeCard(machine) {
  const name = element("span", {}, machine.name);
  const share = element("span", { class: "share", title: "Share of each batch" });
  const state = element("span", { class: "state" });
  const cells = element("span", { class: "cells" });
  const table = element("table");
  const drain = orderButton("Drain this machine", { order: "drain", machine: machine.name }, `Drain ${machine.name}? It leaves after the current step and its worker exits. The other machines continue, and no step is lost.`);
  const readmit = orderButton("Readmit this machine", { order: "readmit", machine: machine.name });
  const dismiss = orderButton("Dismiss this machine", { order: "dismiss", machine: machine.name });
  const root = element(
    "details",
    { class: "machine" },
    element("summary", {}, element("span", { class: "name" }, name, share, element("span", { "aria-hidden": "true" })), state, cells),
    element("div", { class: "scroll" }, table),
    element("div", { class: "orders" }, dismiss, drain, readmit),
  );
  const card = { root, share, state, cells, table, dismiss, drain, readmit, machine };
  root.addEventListener("toggle", () => fillCard(card));
  return card;
}

const COLUMNS = [
  { title: "Device", number: true, cell: (device) => String(device.index) },
  { title: "Kind", cell: (device) => device.kind },
  { title: "Ranks", cell: (device) => ranges(device.ranks) || (device.is_quarantined ? "in quarantine" : "none") },
  { title: "Batch positions", cell: (device) => (imagesOf(device) ? `${device.shard.start}–${device.shard.end - 1}` : "") },
  { title: "Step", number: true, cell: (device) => whole(device.step) },
  { title: "Compute", number: true, cell: (device) => milliseconds(device.times?.compute) },
  { title: "Data", number: true, cell: (device) => milliseconds(device.times?.data) },
  { title: "Peers", number: true, cell: (device) => milliseconds(device.times?.peers) },
  { title: "Waits for data", number: true, cell: (device) => percent(device.data_wait) },
  { title: "Bottleneck", wide: true, cell: (device) => [device.bottleneck, ...(device.slow_files ?? [])].filter(Boolean).join(": ") },
];

function fillCard({ root, table, machine }) {
  table.hidden = machine.isLost === true;
  if (root.open && !table.hidden) fillTable(table, COLUMNS, machine.devices, "No devices.");
}

function fill(card, machine, status) {
  card.machine = machine;
  const ofMachine = health(machine);
  const isTroubled = machine.state.includes(";") || machine.devices.some((device) => cellOf(machine, device) === "warn");
  card.root.className = `machine ${ofMachine}${isTroubled ? " troubled" : ""}`;
  const silent = machine.silent_for;
  const since = silent > 2 ? `, silent for ${span(silent)}` : "";
  say(card.state, `${machine.state}${since}`);
  card.root.title = `${machine.name}${machine.isLost ? "" : ` at ${machine.address}`}: ${machine.state}`;
  const devices = machine.devices;
  const images = devices.reduce((sum, device) => sum + imagesOf(device), 0);
  say(card.share, images === 0 ? "" : percent(images / (status.world * status.batch_per_rank)));

  while (card.cells.childElementCount > devices.length) card.cells.lastElementChild.remove();
  devices.forEach((device, i) => {
    const cell = card.cells.children[i] ?? card.cells.appendChild(element("span"));
    cell.className = `cell ${cellOf(machine, device)}`;
    cell.title = machine.isLost ? "" : inWords(device);
    say(cell, String((status.is_elastic ? imagesOf(device) : ranges(device.ranks)) || "–"));
  });

  const isExcluded = machine.activity === "set_aside" || devices.some((device) => device.is_quarantined);
  card.readmit.hidden = !mayOrder() || !isExcluded;
  card.drain.hidden = !mayOrder() || machine.isLost === true;
  card.dismiss.hidden = !mayOrder() || !machine.isLost;
  fillCard(card);
}

/** Describes a lost machine as the status describes an attached one. */
function asMachine({ name, at, cause, n_devices: length, has_left: hasLeft }, now) {
  return {
    name,
    isLost: true,
    activity: hasLeft ? "leaving" : "connection_lost",
    state: `lost ${ago(now - at)}: ${cause}`,
    devices: Array.from({ length }, () => ({ ranks: [], shard: { start: 0, end: 0 } })),
  };
}

/** Updates the cards in place, so that open ones stay open. */
export function showFleet(status) {
  const fleet = byId("fleet");
  const lost = (status.lost_machines ?? []).map((machine) => asMachine(machine, status.at));
  const machines = [...lost, ...status.machines];
  const names = new Set(machines.map((machine) => machine.name));
  for (const [name, card] of cards) {
    if (!names.has(name)) {
      card.root.remove();
      cards.delete(name);
    }
  }
  machines.forEach((machine, i) => {
    if (!cards.has(machine.name)) cards.set(machine.name, makeCard(machine));
    const card = cards.get(machine.name);
    if (fleet.children[i] !== card.root) fleet.insertBefore(card.root, fleet.children[i] ?? null);
    fill(card, machine, status);
  });
  const devices = status.machines.flatMap((machine) => machine.devices);
  fleet.classList.toggle("dense", devices.length > MAX_NUMBERED);
  const hosting = devices.filter((device) => imagesOf(device) > 0).length;
  const several = devices.some((device) => device.ranks.length > 1) ? "; some host several ranks" : "";
  const ranks = status.world ? `host the ${status.world} ranks${several}` : "train";
  const work = status.is_elastic ? "share elastic batches" : ranks;
  say(byId("legend-training"), status.is_elastic ? "images per step" : "training these ranks");

  const slow = status.machines.flatMap((machine) => machine.devices
    .filter((device) => device.slowdown)
    .map((device) => `; device ${machine.name}:${device.index} ${holdsBack(device)}`));
  if (slow.length > MAX_NAMED) slow.splice(MAX_NAMED, Infinity, `; and ${slow.length - MAX_NAMED} more`);
  say(byId("fleet-summary"), devices.length === 0
    ? "No machine is attached. Start m2t-worker on each machine."
    : `${counted(status.machines.length, "machine")}${lost.length ? ` and ${lost.length} lost` : ""}, ${hosting} of ${devices.length} devices ${work}${slow.join("")}`);
}
