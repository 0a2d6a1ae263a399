// Tests of the page. They run in a browser. `browser.rs` serves this file, and gets the results.

/** Opens the page in a new frame. */
async function open(hash = "", width = 1366, height = 641) {
  const frame = document.createElement("iframe");
  frame.style = `width: ${width}px; height: ${height}px; border: 0`;
  frame.src = `/${hash}`;
  document.body.replaceChildren(frame);
  await new Promise((resolve) => { frame.onload = resolve; });
  const page = frame.contentDocument;
  await until(() => page.querySelector(".replica"), "the cluster appears");
  return {
    page, frame,
    find: (selector) => page.querySelector(selector),
    text: (selector) => page.querySelector(selector)?.textContent ?? "",
    button: (text) => [...page.querySelectorAll("button")].find((button) => button.textContent === text),
    /** Returns whether the browser would also do its own thing with the key. */
    press: (key, target = page.body) =>
      target.dispatchEvent(new frame.contentWindow.KeyboardEvent("keydown", { key, bubbles: true, cancelable: true })),
    isPaused: () => page.querySelector("#transport").dataset.state === "paused",
    /** Whether the middle of an element is on the screen, and nothing covers it. */
    shows(element) {
      const { x, y, width, height } = element.getBoundingClientRect();
      return element.contains(page.elementFromPoint(x + width / 2, y + height / 2));
    },
    choose(selector, value) {
      const control = page.querySelector(selector);
      control.value = value;
      control.dispatchEvent(new frame.contentWindow.Event(control.type === "range" ? "input" : "change"));
    },
  };
}

/** The page as text: the labels of the replicas, messages and entries, and the latest events. */
function describe(lab) {
  const labels = [...lab.page.querySelectorAll("main [aria-label]")].map((element) => element.getAttribute("aria-label"));
  return `${labels.sort().join("\n")}\n${lab.text("#notes")}\n${lab.text("#clock")}`;
}

/** Clicks "Go on" until the lesson shows its last step. */
function finishLesson(lab) {
  return until(() => {
    const [step, steps] = lab.text("#lesson .heading span").split(" of ");
    if (step !== steps) lab.button("Go on")?.click();
    return step === steps;
  }, `${lab.text("#lesson .heading")} ends`);
}

/** Goes back or forward in the browser's history, and waits until the page has handled that. */
function traverse(lab, delta) {
  waitingFor = `the history moves by ${delta}`;
  return new Promise((resolve) => {
    lab.frame.contentWindow.addEventListener("popstate", resolve, { once: true });
    lab.frame.contentWindow.history.go(delta);
  });
}

/** Waits until something is true. `browser.rs` has the deadline. */
async function until(condition, name) {
  waitingFor = name;
  while (!condition()) await new Promise((resolve) => setTimeout(resolve, 5));
}
let waitingFor = "";

function same(one, other, name) {
  if (one !== other) throw new Error(`${name}:\n${one}\nis not\n${other}`);
}

function holds(condition, name) {
  if (!condition) throw new Error(name);
}

const tests = {
  async "the first screen has a leader soon, and letters"() {
    const lab = await open();
    lab.choose("#speed", 90);
    await until(() => lab.find(".replica.leader"), "a leader is elected");
    await until(() => lab.text(".replica.leader .state") === "ABC", "three letters are applied");
  },

  async "after a crash there is another leader"() {
    const lab = await open();
    lab.choose("#speed", 90);
    await until(() => lab.find(".replica.leader"), "a leader is elected");
    const first = lab.text(".replica.leader .id");
    lab.find("#crash").click();
    await until(() => lab.find(".replica.leader"), "another leader is elected");
    holds(lab.text(".replica.leader .id") !== first, "the leader must be another one");
    lab.find("#heal").click();
    await until(() => !lab.find(".replica.down"), "all replicas run");
  },

  async "each lesson ends, and then an action has an effect"() {
    const lab = await open();
    const names = [...lab.find("#lessons").children].map((button) => button.textContent);
    same(names.length, 8, "the number of lessons");
    lab.choose("#speed", 100);
    for (const name of names) {
      lab.button(name).click();
      await finishLesson(lab);
      holds(lab.isPaused() && lab.button("Go on"), `${name} must end paused, with a way to go on`);
      same(Boolean(lab.button("Next lesson")), name !== names.at(-1), `whether a lesson follows ${name}`);
      const before = lab.text(".replica.leader .state");
      lab.find("#write").click();
      await until(() => lab.text(".replica.leader .state") !== before, `a write after ${name} is applied`);
    }
  },

  async "in a lesson, only the lesson writes"() {
    const lab = await open();
    lab.choose("#speed", 65);
    lab.button("A snapshot for a slow follower").click();
    await finishLesson(lab);
    same(lab.text(".replica.leader .state"), "…DEFGHIJKL", "the end of the twelve letters");
  },

  async "a step back gives the same state"() {
    const lab = await open();
    lab.choose("#speed", 90);
    await until(() => lab.text(".replica.leader .state") === "ABC", "three letters are applied");
    lab.find("#play").click();
    const step = async () => {
      lab.find("#step").click();
      await until(lab.isPaused, "a step is complete");
    };
    await step();
    const first = lab.text("#clock");
    for (let count = 0; count < 30; count++) {
      const before = describe(lab);
      await step();
      const after = describe(lab);
      lab.find("#back").click();
      same(describe(lab), before, "the state after a step back");
      await step();
      same(describe(lab), after, "the state after the same step");
    }
    holds(lab.text("#clock") !== first, "steps must take time");
  },

  async "each quick key press is a step"() {
    const lab = await open("#5~1~~@167754");
    const before = describe(lab);
    for (const key of ["ArrowLeft", "ArrowRight"]) {
      for (let count = 0; count < 12; count++) lab.press(key);
    }
    lab.press("ArrowRight");
    lab.press("ArrowLeft");
    same(describe(lab), before, "the state after as many steps forward as back");
  },

  async "the timeline reaches the last action"() {
    const lab = await open("#5~1~~@500000");
    lab.press("c");
    const crashed = describe(lab);
    lab.choose("#timeline", 0);
    lab.choose("#timeline", lab.find("#timeline").max);
    same(describe(lab), crashed, "the end of the timeline");
  },

  async "Back and Forward lose nothing"() {
    const lab = await open("#5~1~~400000.crash.1~@500000");
    lab.choose("#timeline", 300000);
    const older = describe(lab);
    lab.button("3 replicas").click();
    lab.choose("#speed", 90);
    await until(() => lab.find(".replica.leader"), "a leader is elected");
    lab.press(" ");
    lab.press("w");
    const newer = describe(lab);
    await traverse(lab, -1);
    same(describe(lab), older, "the older run");
    lab.choose("#timeline", lab.find("#timeline").max);
    holds(lab.find(".replica.down"), "the older run must still have its crash");
    await traverse(lab, 1);
    same(describe(lab), newer, "the newer run");
  },

  async "a repair calls off a crash, and does nothing if nothing is broken"() {
    const lab = await open("#5~1~~400000.crash-before-fsync.3~@400000");
    holds(lab.shows(lab.find(".will-crash .bolt")), "the replica must have a mark");
    lab.press("h");
    holds(!lab.find(".will-crash"), "the mark must be gone");
    const repaired = describe(lab);
    lab.press("h");
    same(describe(lab), repaired, "the state after a needless repair");
    lab.press("w");
    lab.choose("#speed", 100);
    lab.press(" ");
    await until(() => lab.text('[aria-label^="Replica 3"] .state') === "A", "replica 3 applies the write");
  },

  async "a link may be encoded, and may be pasted into an open page"() {
    const lab = await open("#3~1~~@0");
    lab.frame.contentWindow.location.hash = "3%7E1%7e~400000.members.1%2B2.~%40900000";
    await until(() => lab.text("#members").includes("voters 1 and 2."), "the link is opened");
  },

  async "a link leads to the same moment"() {
    const lab = await open();
    lab.choose("#speed", 90);
    await until(() => lab.text(".replica.leader .state") === "ABC", "three letters are applied");
    lab.find("#crash").click();
    const crashed = lab.text("#clock");
    await until(() => lab.text("#clock") !== crashed, "time passes");
    lab.find("#play").click();
    lab.find("#share").click();
    const before = describe(lab);
    const { hash } = lab.frame.contentWindow.location;
    holds(hash.includes("crash"), `the link ${hash} must contain the crash`);
    const other = await open(hash);
    same(describe(other), before, "the moment");
  },

  async "a corrupt link gets a sentence, and a new cluster"() {
    const lab = await open("#5~%E0~write.1");
    holds(!lab.find("#toast").hidden && lab.text("#toast").length > 10, "there must be a message");
    await until(() => lab.find(".replica.leader"), "a leader is elected");
  },

  async "a replica can be added, and another one removed"() {
    const lab = await open();
    lab.choose("#speed", 90);
    lab.button("3 replicas").click();
    await until(() => lab.find(".replica.leader"), "a leader is elected");
    const isAt = (id, role) => lab.find(`.replica[aria-label^="Replica ${id}, ${role}"]`);
    await until(() => lab.find("#add").ariaDisabled === "false", "a replica can be added");
    lab.find("#add").click();
    same(lab.find("#add").ariaDisabled, "true", "whether the button waits for the change");
    await until(() => isAt(4, "learner"), "replica 4 is a learner");
    lab.press("4");
    await until(() => {
      // The leader refuses until the first change is complete.
      lab.button("Make it a voter")?.click();
      return isAt(4, "follower");
    }, "replica 4 is a voter");
    const follower = [1, 2, 3].find((id) => isAt(id, "follower"));
    lab.press(String(follower));
    await until(() => {
      lab.button("Remove it from the cluster")?.click();
      return !lab.button("Remove it from the cluster");
    }, "a replica is removed");
  },

  async "the keyboard is enough"() {
    const lab = await open();
    lab.choose("#speed", 90);
    await until(() => lab.find(".replica.leader"), "a leader is elected");
    lab.press(" ");
    same(lab.find("#play").getAttribute("aria-label"), "Go on", "the label after a pause");
    const replica = lab.find(".replica.leader");
    lab.press("Enter", replica);
    holds(lab.text("#details h2").startsWith("Replica"), "the leader must be selected");
    lab.press("Escape");
    holds(lab.find("#details").hidden, "nothing may be selected");
    lab.press("c");
    await until(() => lab.find(".replica.down"), "the leader crashes");
    lab.press("h");
    await until(() => !lab.find(".replica.down"), "it runs again");
  },

  async "a click explains a message"() {
    const lab = await open();
    await until(() => lab.find(".message"), "a message is in flight");
    const message = lab.find(".message");
    message.dispatchEvent(new lab.frame.contentWindow.MouseEvent("click", { bubbles: true }));
    holds(lab.text("#details .section").includes("§"), "the section must be named");
    const count = lab.page.querySelectorAll(".message").length;
    lab.button("Lose it").click();
    same(lab.page.querySelectorAll(".message").length, count - 1, "the number of messages");
    holds(lab.text("#latest").includes("is lost") && !lab.button("Lose it"), "the page must say that it is gone");
  },

  async "a lesson's last step opens paused, and a disturbed step can be repeated"() {
    const lab = await open("#5~1~election~@900000");
    holds(lab.isPaused() && lab.text("#clock") === "0.900 s" && lab.button("Next lesson"), "it must open paused");
    lab.choose("#timeline", 170000);
    const step = lab.text("#lesson .heading");
    lab.find("#crash").click();
    holds(!lab.text("#lesson").includes("the leader") && lab.text("#lesson").includes("You have changed"), lab.text("#lesson"));
    lab.button("Start this step again").click();
    holds(lab.text("#lesson").includes("has become the leader") && lab.text("#lesson .heading") === step, lab.text("#lesson"));
  },

  async "a step with nothing left to do does nothing"() {
    const lab = await open("#3~1~~1.crash.1~2.crash.2~3.crash.3~@5000");
    lab.press("ArrowRight");
    holds(lab.isPaused() && lab.text("#clock") === "0.005 s", lab.text("#clock"));
  },

  async "the keys work wherever the focus is"() {
    const lab = await open("#5~1~~@500000");
    for (const selector of ["#write", "#lessons-menu", "#speed", "#timeline", ".replica"]) {
      const control = lab.find(selector);
      control.focus();
      holds(!lab.press(" ", control) && !lab.isPaused(), `space must go on at ${selector}`);
      holds(!lab.press("ArrowLeft", control) && lab.isPaused(), `← must step back at ${selector}`);
      holds(!lab.press("3", control) && !lab.find("#details").hidden, `3 must select at ${selector}`);
      lab.press("Escape", control);
    }
    lab.press("W");
    holds(lab.text("#latest").includes("appends A"), lab.text("#latest"));
    const before = describe(lab);
    lab.choose("#timeline", 300000);
    lab.press("r");
    await traverse(lab, -1);
    lab.choose("#timeline", lab.find("#timeline").max);
    same(describe(lab), before, "what the Back button restores");
  },

  async "open panels follow their subjects"() {
    const lab = await open("#3~1~~400000.write.2~@401000");
    lab.find("#logs .volatile").click();
    holds(lab.text("#details").includes("has yet to persist"), lab.text("#details"));
    lab.choose("#speed", 100);
    lab.press(" ");
    await until(() => lab.text("#details").includes("has applied it"), "the panel follows the entry");
    lab.press("2");
    lab.find("#more").open = true;
    lab.find("#more select").focus();
    lab.choose("#more select", "cut-cut");
    holds(lab.find("#more").open && lab.page.activeElement === lab.find("#more select"), "the list must stay as it is");
  },

  async "a laptop and a phone show the controls and their results"() {
    for (const [width, height] of [[1366, 641], [390, 720]]) {
      const lab = await open("#5~1~figure-8~@400000", width, height);
      const [firstLog, lastLog] = [1, 5].map((row) => lab.find(`#logs tbody tr:nth-child(${row}) button`));
      holds(lab.shows(firstLog) && lab.shows(lastLog), `the logs must be in view at ${width}`);
      lab.press("2");
      for (const element of lab.page.querySelectorAll("#actions button, #latest, .replica .id, #details h2")) {
        holds(lab.shows(element) || lab.shows(element.parentNode), `${element.textContent} must be in view at ${width}`);
      }
      for (const label of lab.page.querySelectorAll(".replica .term, .replica .role")) {
        const size = parseFloat(lab.frame.contentWindow.getComputedStyle(label).fontSize) * label.getScreenCTM().a;
        holds(size >= 10, `${label.textContent} has ${size} px at ${width}`);
      }
    }
  },

  async "the page fits a phone, upright and on its side"() {
    for (const [width, height] of [[390, 720], [844, 390], [667, 320]]) {
      const lab = await open("#5~1~election~@900000", width, height);
      const { scrollWidth, scrollHeight } = lab.page.documentElement;
      same(`${scrollWidth} × ${scrollHeight}`, `${width} × ${height}`, "the size of the page");
      for (const control of lab.page.querySelectorAll("nav > button, #actions button, #lesson button, footer :is(button, input)")) {
        holds(lab.shows(control), `${control.id || control.textContent} must be in view at ${width}`);
      }
    }
  },
};

const report = (result) => fetch("/report", { method: "POST", body: JSON.stringify(result) });
// If a test never ends, this says what it waits for.
setInterval(() => report({ waits: waitingFor }), 5000);
const wanted = decodeURIComponent(location.search.slice(1));
for (const [name, test] of Object.entries(tests)) {
  if (!name.includes(wanted)) continue;
  try {
    await test();
    await report({ name });
  } catch (error) {
    await report({ name, error: `${error}\n${error.stack}` });
  }
}
await report({ end: true });
