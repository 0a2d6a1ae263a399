// Connects the simulation, what is shown of it, and the controls.

import { Cluster } from "./cluster.js";
import { html, setText } from "./elements.js";
import { drawLogs, measureLogs } from "./logs.js";
import { drawAnswers, drawClock, drawDetails, drawLesson, drawMembers, drawNotes } from "./panels.js";
import { request } from "./simulation.js";

const element = (id) => document.getElementById(id);
const MAX_REPLICAS = 7;
const PLAY = "M8 5v14l11-7z";
const PAUSE = "M8 5v14M16 5v14";

let view = null;
let now = 0;
let isPlaying = true;
/** Where to stop, while one step is shown. */
let stopAt = null;
let selection = null;
let lastFrame = null;
let timeDrawn = 0;
/** How many letters the page still writes by itself, so that a new cluster shows something. */
let lettersToWrite = 0;

/** How much slower than real time the cluster runs, from 200 times to not at all. */
const slowness = () => 200 ** (1 - element("speed").value / 100);

function show(answer) {
  if (answer.kind === "now") {
    now = answer.value;
    return;
  }
  const before = view?.lesson;
  view = answer.value;
  now = view.now;
  const { lesson } = view;
  if (lesson && (before?.name !== lesson.name || before.step !== lesson.step)) {
    // Each step begins with a pause, so that its text can be read. Only the last one goes on.
    isPlaying = lesson.step + 1 === lesson.steps;
    stopAt = null;
  }
  draw();
  writeFirstLetters();
}

function writeFirstLetters() {
  if (lettersToWrite === 0 || !isPlaying) return;
  const leader = leading();
  const isIdle = leader && leader.commit === leader.first + leader.entries.length - 1;
  if (isIdle) {
    lettersToWrite -= 1;
    ask({ do: "act", action: `write.${leader.id}` });
  }
}

/** Sends a request, and returns the answer. If there is an error, shows it, and returns nothing. */
function send(content) {
  try {
    return request(content);
  } catch (error) {
    if (error instanceof WebAssembly.RuntimeError) stop(error);
    else say(`${error.message[0].toUpperCase()}${error.message.slice(1)}.`);
    return null;
  }
}

/** Sends a request, and shows the new state. Returns whether there is one. */
function ask(content) {
  const answer = send(content);
  if (answer) show(answer);
  return answer !== null;
}

/** The simulation has panicked, and cannot go on. A link to this moment helps to find the bug. */
function stop(error) {
  isPlaying = false;
  stopAt = null;
  hasStopped = true;
  history.replaceState(null, "", `#${view?.moment ?? ""}`);
  say("The simulation has stopped because of a bug in it. Please report it with the address of this page.");
  console.error(error);
}
let hasStopped = false;

function draw() {
  cluster.update(view, selection, isPlaying);
  drawLogs(element("logs"), view, lab.select);
  drawMembers(element("members"), view);
  drawDetails(element("details"), view, selection, lab);
  drawAnswers(element("answers"), view);
  drawNotes(element("notes"), view, lab);
  drawLesson(element("lesson"), view, isPlaying, lab);
  element("intro").hidden = Boolean(view.lesson);
  element("new").hidden = Boolean(view.lesson);
  drawControls();
  if (!isPlaying) drawTime();
}

function drawControls() {
  const leader = leading();
  const isAnyDown = view.machines.some((machine) => machine.role === "down");
  element("crash").disabled = !leader;
  element("write").disabled = !leader;
  element("read").disabled = !leader;
  element("heal").disabled = !isAnyDown && !view.links.length && !view.machines.some((machine) => machine.is_paused);
  element("transport").dataset.state = isPlaying ? "playing" : stopAt === null ? "paused" : "stepping";
  // A leader changes no members before its first entry is committed.
  const isReady = leader && leader.commit >= leader.term_start;
  element("replicas").value = view.machines.length;
  element("add").disabled = !isReady || view.machines.length === MAX_REPLICAS;
  element("play-icon").setAttribute("d", isPlaying ? PAUSE : PLAY);
  element("play").setAttribute("aria-label", isPlaying ? "Pause" : "Go on");
  element("back").disabled = now === 0;
}

/** The leader of the latest term. */
function leading() {
  const leaders = view.machines.filter((machine) => machine.role === "leader");
  return leaders.sort((one, other) => other.term - one.term)[0];
}

let toastTimer = 0;
function say(text) {
  const toast = element("toast");
  setText(toast, text);
  toast.hidden = false;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => { toast.hidden = !hasStopped; }, 5000);
}

/** The actions of the panels, the buttons and the keyboard. */
const lab = {
  act(...actions) {
    lettersToWrite = 0;
    for (const action of actions) ask({ do: "act", action });
  },
  select(chosen) {
    selection = chosen;
    if (chosen?.message) {
      const { number, from, to } = chosen.message;
      const answer = send({ do: "message", number });
      const heading = `From replica ${from} to replica ${to}`;
      selection = answer && { message: number, heading, explanation: answer.value };
      return lab.pause();
    }
    if (chosen?.entry) {
      const [replica, index] = chosen.entry;
      const answer = send({ do: "entry", replica, index });
      selection = answer && { explanation: answer.value };
    }
    draw();
  },
  play() {
    isPlaying = true;
    stopAt = null;
    draw();
  },
  pause() {
    isPlaying = false;
    stopAt = null;
    draw();
  },
  go(to) {
    isPlaying = false;
    ask({ do: "go", to });
  },
  back() {
    isPlaying = false;
    stopAt = null;
    ask({ do: "back" });
  },
  step() {
    isPlaying = false;
    stopAt = view.next;
    draw();
  },
  begin() {
    const seed = Math.floor(Math.random() * 1e6);
    selection = null;
    isPlaying = true;
    lettersToWrite = 3;
    element("lessons").value = "";
    ask({ do: "begin", replicas: Number(element("replicas").value), seed });
  },
  lesson(name) {
    selection = null;
    lettersToWrite = 0;
    if (ask({ do: "lesson", name })) element("lessons").value = name;
  },
  nextLesson() {
    const names = [...element("lessons").options].map((option) => option.value);
    lab.lesson(names[names.indexOf(view.lesson.name) + 1] || names[1]);
  },
  crash() {
    const leader = leading();
    if (leader) lab.act(`crash.${leader.id}`);
  },
  ask(name) {
    const leader = leading();
    if (leader) lab.act(`${name}.${leader.id}`);
  },
  repair() {
    lab.act("heal");
    for (const machine of view.machines) {
      if (machine.role === "down") lab.act(`restart.${machine.id}`);
      else if (machine.is_paused) lab.act(`resume.${machine.id}`);
    }
  },
  async share() {
    const link = new URL(location.href);
    link.hash = view.moment;
    history.replaceState(null, "", link);
    try {
      await navigator.clipboard.writeText(link.href);
      say("The link to this moment is copied.");
    } catch {
      say("The link could not be copied. Copy it from the address line.");
    }
  },
};

const cluster = new Cluster(element("cluster"), lab.select);

function frame(time) {
  const elapsed = Math.min(100, time - (lastFrame ?? time));
  lastFrame = time;
  if (isPlaying || stopAt !== null) {
    let to = now + (elapsed * 1000) / slowness();
    if (stopAt !== null) {
      // A step that takes long is shown faster.
      to = Math.min(stopAt, Math.max(to, now + ((stopAt - now) * elapsed) / 250));
      if (stopAt - to < 1) to = stopAt;
    }
    ask({ do: "advance", to: Math.floor(to) });
    if (now === Math.floor(to)) now = to;
    if (stopAt !== null && now >= stopAt) {
      stopAt = null;
      draw();
    }
    cluster.frame(now);
    // The clock changes only ten times a second, so that it can be read.
    if (time >= timeDrawn + 100) {
      timeDrawn = time;
      drawTime();
    }
  }
  requestAnimationFrame(frame);
}

function drawTime() {
  drawClock(element("clock"), view, selection, now);
  const timeline = element("timeline");
  timeline.max = Math.max(view.end, now);
  timeline.value = now;
}

function drawSpeed() {
  const factor = slowness();
  setText(element("speed-text"), factor < 1.5 ? "real speed" : `${Math.round(factor)}× slower`);
}

const KEYS = {
  " ": () => (isPlaying ? lab.pause() : lab.play()),
  ArrowLeft: lab.back, ArrowRight: lab.step, w: () => lab.ask("write"), r: () => lab.ask("read"), c: lab.crash,
  h: lab.repair, Escape: () => lab.select(null),
};

function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  const isControl = event.target.closest?.("input, select, textarea, summary");
  const isButton = event.target.closest?.("button") && event.key === " ";
  if (isControl || isButton) return;
  const number = Number(event.key);
  if (number >= 1 && number <= view.machines.length) lab.select({ replica: number });
  else if (KEYS[event.key]) KEYS[event.key]();
  else return;
  event.preventDefault();
}

function connect() {
  const on = (id, event, action) => element(id).addEventListener(event, action);
  on("write", "click", () => lab.ask("write"));
  on("read", "click", () => lab.ask("read"));
  on("crash", "click", lab.crash);
  on("heal", "click", lab.repair);
  on("add", "click", () => lab.act("add"));
  on("first-lesson", "click", () => lab.lesson(element("lessons").options[1].value));
  on("play", "click", () => (isPlaying ? lab.pause() : lab.play()));
  on("back", "click", lab.back);
  on("step", "click", lab.step);
  on("share", "click", lab.share);
  on("speed", "input", drawSpeed);
  on("timeline", "input", (event) => lab.go(Number(event.target.value)));
  on("replicas", "change", lab.begin);
  on("lessons", "change", (event) => (event.target.value ? lab.lesson(event.target.value) : lab.begin()));
  addEventListener("keydown", onKey);
  addEventListener("resize", () => {
    measureLogs(element("logs"));
    draw();
  });
  addEventListener("hashchange", openLink);
}

/** Opens the moment in the address, if there is one. */
function openLink() {
  // Some programs encode these two characters in a link.
  const moment = location.hash.slice(1).replaceAll("%7E", "~").replaceAll("%40", "@");
  if (!moment) return false;
  isPlaying = false;
  lettersToWrite = 0;
  return ask({ do: "open", moment });
}

for (const lesson of request({ do: "lessons" }).value) {
  element("lessons").append(html("option", { value: lesson.name }, lesson.title));
}
element("loading").remove();
connect();
measureLogs(element("logs"));
drawSpeed();
if (!openLink()) lab.begin();
requestAnimationFrame(frame);
