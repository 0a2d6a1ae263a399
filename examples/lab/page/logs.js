// Shows the logs, one below the other, so that the same indices can be compared.

import { fill, hue, html } from "./elements.js";
import { describe } from "./cluster.js";

const entryAt = (machine, index) => machine.entries[index - machine.first];
const lastIndex = (machine) => machine.first + machine.entries.length - 1;

function styleClasses(machine, index) {
  let classes = "entry";
  if (index > machine.durable) classes += " volatile";
  if (index <= machine.commit) classes += " committed";
  if (index <= machine.applied) classes += " applied";
  return classes;
}

function words(machine, index) {
  if (index <= machine.applied) return "applied";
  if (index <= machine.commit) return "committed";
  return index <= machine.durable ? "persisted, not committed as far as it knows" : "not persisted yet";
}

function sign(entry) {
  if (entry.text) return entry.text.replaceAll(" ", "");
  // The first entry of each leader repeats the configuration, but changes nothing.
  return entry.is_change ? "⚙" : "·";
}

function makeEntry(machine, index, onSelect) {
  const entry = entryAt(machine, index);
  if (!entry) {
    const isRemoved = index <= machine.base.index;
    return html("td", { class: isRemoved ? "removed" : "", title: isRemoved ? "only in the snapshot" : "" });
  }
  const text = sign(entry);
  return html("td", {}, html("button", {
    type: "button", class: `${styleClasses(machine, index)} ${text.length > 1 ? "long" : ""}`, style: hue(entry.term),
    "aria-label": `Entry ${index} of term ${entry.term} at replica ${machine.id}: ${text}, ${words(machine, index)}`,
    onclick: () => onSelect({ entry: { replica: machine.id, id: { term: entry.term, index } } }),
  }, text.length > 3 ? `${text.slice(0, 2)}…` : text));
}

/** As in `view.rs`. */
const MAX_ENTRIES = 24;
let columns = 12;
let shownLast = 0;

/**
 * Finds out how many entries fit beside each other. This costs a layout, so it is not done for each
 * state.
 */
export function measureLogs(root) {
  columns = Math.max(6, Math.min(16, Math.floor((root.clientWidth - 116) / 28)));
}

export function drawLogs(root, view, onSelect) {
  const last = Math.max(1, ...view.machines.map(lastIndex));
  const first = Math.max(1, last - MAX_ENTRIES + 1);
  const key = [first, columns, view.machines.map((machine) => [
    machine.id, machine.role, machine.term, machine.voted_for, machine.base, machine.entries, machine.durable,
    machine.commit, machine.applied, machine.state, machine.is_paused, machine.leader,
  ])];
  fill(root, key, () => {
    const indices = Array.from({ length: Math.max(columns, last - first + 1) }, (_, column) => first + column);
    const rows = view.machines.map((machine) => html(
      "tr", { class: machine.role },
      html("th", { scope: "row" }, html("button", {
        type: "button", style: hue(machine.term), onclick: () => onSelect({ replica: machine.id }),
        title: `Replica ${machine.id}: ${describe(machine)}`,
      }, String(machine.id))),
      html("td", { class: "number" }, String(machine.term)),
      html("td", { class: "number" }, machine.voted_for === null ? "–" : String(machine.voted_for)),
      ...indices.map((index) => makeEntry(machine, index, onSelect)),
    ));
    const head = html(
      "tr", {}, html("th", { scope: "col" }, "replica"), html("th", { scope: "col" }, "term"),
      html("th", { scope: "col" }, "vote"),
      ...indices.map((index) => html("th", { scope: "col", class: "index" }, String(index))),
    );
    return [html("table", {}, html("thead", {}, head), html("tbody", {}, ...rows))];
  });
  if (last !== shownLast) root.scrollLeft = root.scrollWidth;
  shownLast = last;
}
