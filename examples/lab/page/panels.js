// The texts beside the cluster: what is selected, answers, what has happened, and lessons.

import { describe } from "./cluster.js";
import { fill, html, setText } from "./elements.js";

const seconds = (time) => `${(time / 1e6).toFixed(3)} s`;
const button = (text, onclick, properties = {}) => html("button", { type: "button", onclick, ...properties }, text);

/** An explanation: a title, paragraphs, and the section of the paper. */
function explanation({ text, section }) {
  return [...text.map((part) => html("p", {}, part)), html("p", { class: "section" }, sectionName(section))];
}

function sectionName(section) {
  const isThesis = section.startsWith("thesis");
  const link = isThesis ? "https://github.com/ongardie/dissertation" : "https://raft.github.io/raft.pdf";
  return html("a", { href: link, target: "_blank", rel: "noopener" }, isThesis ? section : `Raft paper ${section}`);
}

/** Shows what is selected, and what can be done with it. */
export function drawDetails(root, view, selection, lab) {
  root.hidden = !selection;
  if (!selection) return fill(root, null, () => []);
  const close = button("×", () => lab.select(null), { class: "close", "aria-label": "Close" });
  const part = (title, ...children) => [close, html("h2", {}, title), ...children];
  if (selection.replica !== undefined) {
    const machine = view.machines.find((machine) => machine.id === selection.replica);
    if (!machine) return lab.select(null);
    fill(root, replicaKey(view, machine), () => part(`Replica ${machine.id}`, ...replica(view, machine, lab)));
  } else if (selection.link) {
    const [one, other] = selection.link;
    fill(root, [selection, view.links], () => part(
      `Between replicas ${one} and ${other}`, linkChoice(view, one, other, lab),
    ));
  } else if (selection.explanation) {
    const number = selection.message;
    const isOnItsWay = view.messages.some((message) => message.number === number);
    fill(root, [selection.explanation, isOnItsWay], () => part(
      selection.explanation.title,
      selection.heading ? html("p", { class: "heading" }, selection.heading) : "",
      ...explanation(selection.explanation),
      number && isOnItsWay ? html(
        "p", { class: "buttons" },
        button("Let it arrive now", () => lab.act(`deliver.${number}`)),
        button("Lose it", () => lab.act(`lose.${number}`)),
      ) : "",
    ));
  }
}

function replicaKey(view, machine) {
  const { id, role, term, voted_for, leader, is_paused, will_crash, state, members } = machine;
  const leading = view.machines.find((other) => other.role === "leader" && other.id === leader);
  return [
    id, role, term, voted_for, leader, is_paused, will_crash, state, members, view.links, view.machines.length,
    leading?.members, machine.transferee,
  ];
}

function replica(view, machine, lab) {
  const { id } = machine;
  const words = describe(machine);
  const vote = machine.voted_for === null ? "It has not voted in this term" : `It voted for replica ${machine.voted_for}`;
  const facts = html(
    "p", {}, `${words[0].toUpperCase()}${words.slice(1)}, in term ${machine.term}. ${vote}. `,
    machine.state ? `Its state is ${machine.state}. ` : "", html("span", { id: "until" }),
  );
  const act = (name) => () => lab.act(`${name}.${id}`);
  if (machine.role === "down") {
    return [
      facts, html("p", {}, "What you see is on its disk."),
      html("p", { class: "buttons" }, button("Start it again", act("restart"), { class: "primary" })),
    ];
  }
  const buttons = [
    button("Write here", act("write")), button("Read here", act("read")),
    machine.is_paused ? button("Let it go on", act("resume")) : button("Pause it", act("pause")),
  ];
  if (machine.role !== "leader") buttons.push(button("End its timer", act("timeout")));
  const crashes = [
    "Crash it:", button("now", act("crash")),
    button("before its next fsync", act("crash-before-fsync"), { disabled: machine.will_crash }),
    button("after its next fsync", act("crash-after-fsync"), { disabled: machine.will_crash }),
  ];
  const links = view.machines.filter((other) => other.id !== id).map((other) => linkChoice(view, id, other.id, lab));
  return [
    facts, html("p", { class: "buttons" }, ...buttons),
    html("p", { class: "buttons" }, ...crashes), ...membership(view, machine, lab),
    html("details", {}, html("summary", {}, "Links"), ...links),
  ];
}

/** What the leader can be asked to do with a replica. */
function membership(view, machine, lab) {
  const leader = view.machines.filter((other) => other.role === "leader").sort((a, b) => b.term - a.term)[0];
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

/** "1, 2 and 3" */
const list = (ids) => ids.join(", ").replace(/, (\d+)$/, " and $1");

/** Says which replicas vote, according to the latest configuration that a replica knows. */
export function drawMembers(node, view) {
  const latest = [...view.machines].sort((one, other) => other.term - one.term || (other.role === "leader") - (one.role === "leader"))[0];
  const { voters, outgoing, learners } = latest.members;
  const texts = [`Voters: ${list(voters)}.`];
  if (outgoing.length) {
    texts.push(`They are being changed: until that is complete, a majority of the former voters ${list(outgoing)} is needed too.`);
  }
  if (learners.length) texts.push(`Learners: ${list(learners)}.`);
  setText(node, texts.join(" "));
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
  const notes = view.notes.slice(-12).reverse();
  fill(root, notes, () => notes.map((note) => html(
    "li", {}, button(seconds(note.at), () => lab.go(note.at), { title: "Go back to this moment" }),
    html("span", {}, note.text),
  )));
}

/** Shows the text of a lesson. */
export function drawLesson(root, view, isPlaying, lab) {
  const { lesson } = view;
  root.hidden = !lesson;
  fill(root, [lesson, isPlaying], () => {
    if (!lesson) return [];
    const isLast = lesson.step + 1 === lesson.steps;
    const next = isLast
      ? button("Next lesson", () => lab.nextLesson(), { class: "primary" })
      : button("Go on", () => lab.play(), { class: "primary", disabled: isPlaying });
    return [
      html("p", { class: "heading" }, `${lesson.title} `, html("span", {}, `${lesson.step + 1} of ${lesson.steps}`)),
      html("p", { class: "text" }, lesson.text),
      html("p", { class: "buttons" }, next, button("Leave the lesson", () => lab.begin()), sectionName(lesson.section)),
    ];
  });
}

/** Shows the time, and the time until the selected replica campaigns. */
export function drawClock(node, view, selection, now) {
  setText(node, seconds(now));
  const until = document.getElementById("until");
  const machine = until && view.machines.find((machine) => machine.id === selection?.replica);
  if (!machine) return;
  const isWaiting = machine.timer !== null && machine.role !== "leader" && !machine.is_paused;
  const left = Math.max(0, machine.timer - now);
  setText(until, isWaiting ? `Without a leader, it stands for election in ${seconds(left)}.` : "");
}
