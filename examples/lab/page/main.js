// Connects the simulation, what is shown of it, and the controls.

import { Cluster } from "./cluster.js";
import { html, setText } from "./elements.js";
import { drawLogs, measureLogs } from "./logs.js";
import { drawAnswers, drawDetails, drawLesson, drawNotes, isLastStep, seconds } from "./panels.js";
import { request } from "./simulation.js";

const element = (id) => document.getElementById(id);
const MAX_REPLICAS = 7;
/** The name and the title of each lesson. */
const lessons = request({ do: "lessons" });
const PLAY = "M8 5v14l11-7z";
const PAUSE = "M8 5v14M16 5v14";

/** The moment that is shown. All that the page says comes from here. */
let view = null;
let isPlaying = true;
/** Where to stop, while one step is shown. */
let stopAt = null;
let selection = null;
let lastFrame = null;
/** How many letters the page still writes by itself, so that a new cluster shows something. */
let lettersToWrite = 0;
/** The ID of the current entry in the browser's history. */
let historyId = null;
/**
 * The run that we last showed for each `historyId`. We only hear of Back or Forward once the browser
 * has left an entry, which is too late to save the run in that entry's address.
 */
const savedRuns = new Map();

/** How much slower than real time the cluster runs, from 200 times to not at all. */
const slowness = () => 200 ** (1 - element("speed").value / 100);

function writeFirstLetters() {
  const leader = leading();
  if (lettersToWrite > 0 && leader && leader.commit === leader.first + leader.entries.length - 1) {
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
  view = answer ?? view;
  if (answer) draw();
  return answer !== null;
}

/** The simulation has panicked, and cannot go on. A link to this moment helps to find the bug. */
function stop(error) {
  isPlaying = false;
  stopAt = null;
  hasStopped = true;
  setAddress(view?.moment ?? "");
  say("The simulation has stopped because of a bug in it. Please report it with the address of this page.");
  console.error(error);
}
let hasStopped = false;

function draw() {
  // A step back in time can take us to before the selected replica was added.
  const ids = [selection?.replica, selection?.entry?.replica, ...selection?.link ?? []];
  if (ids.some((id) => id > view.machines.length)) selection = null;
  cluster.update(view, selection, isPlaying);
  drawLogs(element("logs"), view, lab.select);
  setText(element("members"), view.members);
  drawDetails(element("details"), view, selection, lab);
  drawAnswers(element("answers"), view);
  drawNotes(element("notes"), view, lab);
  setText(element("latest"), view.notes.slice(0, 2).map((note) => `${seconds(note.at)}: ${note.text}`).join("\n"));
  drawLesson(element("lesson"), view, isPlaying, lab);
  element("intro").hidden = Boolean(view.lesson);
  drawControls();
}

function drawControls() {
  const leader = leading();
  const uses = {
    crash: leader, write: leader, read: leader, heal: repairs().length, add: view.can_add, back: view.now, step: view.next,
  };
  // Unlike `disabled`, this leaves the focus where it is.
  for (const [id, use] of Object.entries(uses)) element(id).ariaDisabled = String(!use);
  element("transport").dataset.state = isPlaying ? "playing" : stopAt === null ? "paused" : "stepping";
  element("play-icon").setAttribute("d", isPlaying ? PAUSE : PLAY);
  element("play").ariaLabel = isPlaying ? "Pause" : "Go on";
  setText(element("clock"), seconds(view.now));
  // The slider only stops at whole steps, so rounding down would put the last action out of reach.
  const timeline = element("timeline");
  const roundUp = (time) => Math.ceil(time / timeline.step) * timeline.step;
  timeline.max = roundUp(view.end);
  timeline.value = roundUp(view.now);
}

/** The actions that undo every fault. */
function repairs() {
  const actions = view.links.length ? ["heal"] : [];
  for (const { id, role, will_crash, is_paused } of view.machines) {
    if (role === "down") actions.push(`restart.${id}`);
    if (will_crash) actions.push(`cancel-crash.${id}`);
    if (is_paused) actions.push(`resume.${id}`);
  }
  return actions;
}

const leading = () => view.machines.find((machine) => machine.id === view.leader);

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
    keepFuture();
    // A lesson ends paused, and invites the visitor to try something, which takes time to show.
    if (view.lesson && isLastStep(view.lesson) && !view.lesson.is_disturbed) {
      isPlaying = true;
      stopAt = null;
    }
    for (const action of actions) ask({ do: "act", action });
  },
  explain: send,
  select(chosen) {
    selection = chosen;
    if (chosen?.message) lab.pause();
    draw();
    element("details").scrollIntoView({ block: "nearest" });
  },
  toggle() {
    isPlaying = !isPlaying;
    stopAt = null;
    draw();
  },
  /** Pauses, and then sends this request, if there is one. */
  pause(content) {
    isPlaying = false;
    stopAt = null;
    lettersToWrite = 0;
    return content ? ask(content) : draw();
  },
  go: (to) => lab.pause({ do: "go", to }),
  back() {
    finishStep();
    lab.pause({ do: "back" });
  },
  repeat: () => lab.pause({ do: "repeat" }),
  step() {
    finishStep();
    lab.pause();
    stopAt = view.next;
    draw();
  },
  begin(replicas) {
    leaveRun();
    isPlaying = true;
    lettersToWrite = 3;
    ask({ do: "begin", replicas, seed: Math.floor(Math.random() * 1e6) });
  },
  lesson(name) {
    leaveRun();
    lab.pause({ do: "lesson", name });
    setAddress(view.moment);
    element("lesson").querySelector("button").focus();
  },
  /** The name of the lesson after this one, unless it is the last. */
  lessonAfter(name) {
    const names = lessons.map(([name]) => name);
    return names[names.indexOf(name) + 1];
  },
  async share() {
    lab.pause();
    setAddress(view.moment);
    try {
      await navigator.clipboard.writeText(location.href);
      say("The link to this moment is copied.");
    } catch {
      say("The link could not be copied. Copy it from the address line.");
    }
  },
};

const cluster = new Cluster(element("cluster"), lab.select);

/** Skips the rest of a step's animation, so that a quick second key press counts from its end. */
function finishStep() {
  if (stopAt !== null) ask({ do: "advance", to: stopAt });
}

function setAddress(moment) {
  history.replaceState(historyId, "", `#${moment}`);
}

/** Saves the run for the history entry that we have left, and gives the current entry an ID. */
function switchHistoryEntry() {
  if (view) savedRuns.set(historyId, view.moment_with_future);
  // A counter would start over after a reload, and repeat the IDs of older entries.
  historyId = history.state ?? Math.random();
  history.replaceState(historyId, "");
}

/** Keeps the run in the browser's history, so that its Back button returns there. */
function keepRun() {
  setAddress(view.moment_with_future);
  history.pushState(null, "", location.pathname);
  switchHistoryEntry();
}

function leaveRun() {
  selection = null;
  stopAt = null;
  if (view) keepRun();
}

/** An action in the past takes the place of all later ones. */
function keepFuture() {
  if (view.moment_with_future === view.moment) return;
  keepRun();
  say("The run goes on from here, without what you did later. The browser's Back button restores that.");
}

function frame(time) {
  const elapsed = Math.min(100, time - (lastFrame ?? time));
  lastFrame = time;
  if (isPlaying || stopAt !== null) {
    let to = view.now + Math.round((elapsed * 1000) / slowness());
    // A step that takes long is shown faster.
    if (stopAt !== null) to = Math.min(stopAt, Math.max(to, view.now + Math.round(((stopAt - view.now) * elapsed) / 250)));
    const step = view.lesson?.step;
    ask({ do: "advance", to });
    // Each step of a lesson begins with a pause, so that its text can be read.
    if (view.now === stopAt || view.now < to || view.lesson?.step !== step) lab.pause();
    if (view.lesson?.step !== step) element("lesson").scrollIntoView({ block: "nearest" });
    writeFirstLetters();
  }
  requestAnimationFrame(frame);
}

function drawSpeed() {
  const factor = slowness();
  setText(element("speed-text"), factor < 1.5 ? "real speed" : `${Math.round(factor)}× slower`);
}

const KEYS = {
  " ": lab.toggle, arrowleft: lab.back, arrowright: lab.step, escape: () => lab.select(null),
};
// These keys click their buttons, so they do nothing while a button is greyed out.
for (const [key, id] of Object.entries({ w: "write", r: "read", c: "crash", h: "heal" })) KEYS[key] = () => element(id).click();
for (let replica = 1; replica <= MAX_REPLICAS; replica++) KEYS[replica] = () => lab.select({ replica });

/** Our keys work wherever the focus is. That leaves Enter for buttons, and ↑ and ↓ for sliders and lists. */
function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  const action = KEYS[event.key.toLowerCase()];
  // Esc also closes a menu.
  if (action && event.key !== "Escape") event.preventDefault();
  if (event.type === "keydown") action?.();
}

function connect() {
  const on = (id, event, action) => element(id).addEventListener(event, (it) => element(id).ariaDisabled !== "true" && action(it));
  for (const name of ["write", "read", "crash"]) on(name, "click", () => lab.act(`${name}.${view.leader}`));
  on("heal", "click", () => lab.act(...repairs()));
  on("add", "click", () => lab.act("add"));
  on("close", "click", () => lab.select(null));
  on("first-lesson", "click", () => lab.lesson(lessons[0][0]));
  on("play", "click", lab.toggle);
  on("back", "click", lab.back);
  on("step", "click", lab.step);
  on("share", "click", lab.share);
  on("speed", "input", drawSpeed);
  on("timeline", "input", (event) => lab.go(Math.min(event.target.valueAsNumber, view.end)));
  const offer = (id, text, onclick) =>
    element(id).append(html("button", { type: "button", popovertarget: id, popovertargetaction: "hide", onclick }, text));
  for (const [name, title] of lessons) offer("lessons", title, () => lab.lesson(name));
  for (let count = 3; count <= MAX_REPLICAS; count++) offer("replicas", `${count} replicas`, () => lab.begin(count));
  addEventListener("keydown", onKey);
  addEventListener("keyup", onKey);
  addEventListener("resize", () => {
    measureLogs(element("logs"));
    draw();
  });
  addEventListener("popstate", openHistoryEntry);
}

/** Opens the run that belongs to the current history entry, or else the link in its address, if any. */
function openHistoryEntry() {
  switchHistoryEntry();
  // Some programs encode ~, @ and + in a link.
  const moment = savedRuns.get(historyId) ?? location.hash.slice(1).replace(/%(7E|40|2B)/gi, decodeURIComponent);
  selection = null;
  return moment && lab.pause({ do: "open", moment });
}

element("loading").remove();
connect();
measureLogs(element("logs"));
drawSpeed();
if (!openHistoryEntry()) lab.begin(5);
requestAnimationFrame(frame);
