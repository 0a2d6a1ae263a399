// The texts beside the cluster: what is selected, answers, what has happened, and lessons.

import { describe } from "./cluster.js";
import { fill, html } from "./elements.js";

export const seconds = (time) => `${(time / 1e6).toFixed(3)} s`;
const button = (text, onclick, properties = {}) => html("button", { type: "button", onclick, ...properties }, text);

/** An explanation: its paragraphs, and the section of the paper. */
function explanation({ text, section }) {
  return [...text.map((part) => html("p", {}, part)), section ? html("p", { class: "section" }, sectionName(section)) : ""];
}

function sectionName(section) {
  const isThesis = section.startsWith("thesis");
  const link = isThesis ? "https://github.com/ongardie/dissertation" : "https://raft.github.io/raft.pdf";
  return html("a", { href: link, target: "_blank", rel: "noopener" }, isThesis ? section : `Raft paper ${section}`);
}

/** Shows what is selected, and what can be done with it. */
export function drawDetails(root, view, selection, lab) {
  root.hidden = !selection;
  if (!selection) return;
  const [facts, controls, more] = ["#facts", "#controls", "#more"].map((id) => root.querySelector(id));
  const machine = view.machines.find((machine) => machine.id === selection.replica);
  const { title, text, section } = machine ? aboutReplica(machine, view.now) : about(selection, view, lab);
  fill(facts, [title, text], () => [html("h2", {}, title), ...explanation({ text, section })]);
  more.hidden = !machine;
  if (machine) {
    const { id, role, is_paused, will_crash, timer } = machine;
    const leader = view.machines.find((other) => other.id === view.leader);
    const others = view.machines.map((other) => other.id).filter((other) => other !== id);
    const key = [id, role === "down", is_paused, will_crash, timer === null, leader?.id, leader?.members];
    fill(controls, key, () => [...replicaControls(machine, lab), ...membership(leader, machine, lab)]);
    fill(more.lastChild, [id, others, view.links], () => others.map((other) => linkChoice(view, id, other, lab)));
  } else if (selection.link) {
    fill(controls, [selection, view.links], () => [linkChoice(view, ...selection.link, lab)]);
  } else {
    const message = view.messages.find((message) => message.number === selection.message && !message.is_lost);
    fill(controls, [message?.number], () => (message ? [html(
      "p", { class: "buttons" },
      button("Let it arrive now", () => lab.act(`deliver.${message.number}`)),
      button("Lose it", () => lab.act(`lose.${message.number}`)),
    )] : []));
  }
}

function about({ link, entry, message }, view, lab) {
  if (link) return { title: `Between replicas ${link[0]} and ${link[1]}`, text: [] };
  if (entry) return lab.explain({ do: "entry", ...entry });
  if (view.messages.some(({ number }) => number === message)) return lab.explain({ do: "message", number: message });
  return { title: "A message", text: ["It is not in flight at this moment."] };
}

function aboutReplica(machine, now) {
  const words = describe(machine);
  const sentences = [
    `${words[0].toUpperCase()}${words.slice(1)}, in term ${machine.term}.`,
    machine.voted_for === null ? "It has not voted in this term." : `It has voted for replica ${machine.voted_for}.`,
    machine.state && `Its state is ${machine.state}.`,
    machine.timer !== null && `Its election timer ends in ${seconds(Math.max(0, machine.timer - now))}.`,
    machine.will_crash && "It will crash at its next fsync.",
    machine.role === "down" && "What you see is on its disk.",
  ];
  return { title: `Replica ${machine.id}`, text: [sentences.filter(Boolean).join(" ")] };
}

function replicaControls(machine, lab) {
  const act = (name) => () => lab.act(`${name}.${machine.id}`);
  if (machine.role === "down") {
    return [html("p", { class: "buttons" }, button("Start it again", act("restart"), { class: "primary" }))];
  }
  const buttons = [
    button("Write here", act("write")), button("Read here", act("read")),
    machine.is_paused ? button("Let it go on", act("resume")) : button("Pause it", act("pause")),
  ];
  if (machine.timer !== null) buttons.push(button("End its timer", act("timeout")));
  const crashes = [
    "Crash it:", button("now", act("crash")),
    button("before its next fsync", act("crash-before-fsync"), { disabled: machine.will_crash }),
    button("after it", act("crash-after-fsync"), { disabled: machine.will_crash }),
  ];
  return [html("p", { class: "buttons" }, ...buttons), html("p", { class: "buttons" }, ...crashes)];
}

/** What the leader can be asked to do with a replica. */
function membership(leader, machine, lab) {
  if (!leader) return [];
  const { id } = machine;
  const { voters, learners } = leader.members;
  const without = (ids) => ids.filter((other) => other !== id);
  const ask = (newVoters, newLearners) => () =>
    lab.act(`members.${newVoters.join("+")}.${newLearners.join("+")}`);
  const buttons = [];
  if (voters.includes(id) && leader.id !== id) buttons.push(button("Make it the leader", () => lab.act(`transfer.${id}`)));
  if (!voters.includes(id)) buttons.push(button("Make it a voter", ask([...voters, id], without(learners))));
  if (!learners.includes(id) && without(voters).length) {
    buttons.push(button("Make it a learner", ask(without(voters), [...learners, id])));
  }
  if ([...voters, ...learners].includes(id) && without(voters).length) {
    buttons.push(button("Remove it from the cluster", ask(without(voters), without(learners))));
  }
  return [html("p", { class: "buttons" }, ...buttons)];
}

function linkChoice(view, one, other, lab) {
  const state = (from, to) => {
    const link = view.links.find((link) => link.from === from && link.to === to);
    if (!link) return "join";
    return link.is_cut ? "cut" : "slow";
  };
  const choices = [
    ["join", "join", "works"], ["cut", "cut", "is cut"],
    ["cut", "join", `loses what ${one} sends`], ["join", "cut", `loses what ${other} sends`],
    ["slow", "slow", "is slow"],
  ];
  const now = [state(one, other), state(other, one)].join("-");
  const choose = (event) => {
    const [there, back] = event.target.value.split("-");
    lab.act(`${there}.${one}.${other}`, `${back}.${other}.${one}`);
  };
  const options = choices.map(([there, back, text]) =>
    html("option", { value: `${there}-${back}`, selected: now === `${there}-${back}` }, text));
  if (!choices.some(([there, back]) => now === `${there}-${back}`)) {
    options.push(html("option", { value: now, selected: true }, "is slow in one direction"));
  }
  return html("label", { class: "link-choice" }, `The link between ${one} and ${other} `,
    html("select", { onchange: choose }, ...options));
}

const answers = new Map();

/** Shows the questions. An answer that is open stays open while it changes. */
export function drawAnswers(root, view) {
  const titles = new Set();
  view.answers.forEach((answer, index) => {
    titles.add(answer.title);
    let shown = answers.get(answer.title);
    if (!shown) {
      const body = html("div");
      shown = { body, node: html("details", {}, html("summary", {}, answer.title), body) };
      answers.set(answer.title, shown);
    }
    fill(shown.body, answer, () => explanation(answer));
    if (root.children[index] !== shown.node) root.insertBefore(shown.node, root.children[index] ?? null);
  });
  for (const [title, { node }] of answers) {
    if (!titles.has(title)) {
      node.remove();
      answers.delete(title);
    }
  }
}

/** Shows the latest events. A click leads back to one. */
export function drawNotes(root, view, lab) {
  fill(root, view.notes, () => view.notes.map((note) => html(
    "li", {}, button(seconds(note.at), () => lab.go(note.at), { title: "Go back to this moment" }),
    html("span", {}, note.text),
  )));
}

export const isLastStep = (lesson) => lesson.step + 1 === lesson.steps;

/** Shows the text of a lesson. */
export function drawLesson(root, view, isPlaying, lab) {
  const { lesson } = view;
  root.hidden = !lesson;
  fill(root, [lesson, isPlaying], () => {
    if (!lesson) return [];
    const isLast = isLastStep(lesson);
    const next = isLast && lab.lessonAfter(lesson.name);
    const buttons = [];
    if (next) buttons.push(button("Next lesson", () => lab.lesson(next)));
    if (isLast || !lesson.is_disturbed) buttons.push(button(isPlaying ? "Pause" : "Go on", lab.toggle));
    if (lesson.is_disturbed) buttons.push(button("Start this step again", lab.repeat));
    buttons[0].classList.add("primary");
    return [
      html("p", { class: "heading" }, `${lesson.title} `, html("span", {}, `${lesson.step + 1} of ${lesson.steps}`)),
      html("p", { class: "text" }, lesson.text ?? "", " ", html("span", {}, lesson.next)),
      html("p", { class: "buttons" }, ...buttons, button("Leave", () => lab.begin(5)), sectionName(lesson.section)),
    ];
  });
}
