// Tests of the page. They run in a browser. `browser.rs` serves this file, and gets the results.

/** Opens the page in a new frame. */
async function open(hash = "") {
  const frame = document.createElement("iframe");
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
    press: (key, target = page.body) =>
      target.dispatchEvent(new frame.contentWindow.KeyboardEvent("keydown", { key, bubbles: true })),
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
  return `${labels.sort().join("\n")}\n${lab.text("#notes")}`;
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

  async "each lesson ends"() {
    const lab = await open();
    const names = [...lab.find("#lessons").options].map((option) => option.value).filter((name) => name);
    same(names.length, 8, "the number of lessons");
    lab.choose("#speed", 100);
    for (const name of names) {
      lab.choose("#lessons", name);
      await until(() => {
        lab.button("Go on")?.click();
        return lab.button("Next lesson");
      }, `the lesson ${name} ends`);
      const [, step, steps] = lab.text("#lesson .heading span").match(/(\d+) of (\d+)/);
      same(step, steps, `the last step of ${name}`);
    }
  },

  async "in a lesson, only the lesson writes"() {
    const lab = await open();
    lab.choose("#speed", 65);
    lab.choose("#lessons", "snapshot");
    await until(() => {
      lab.button("Go on")?.click();
      return lab.button("Next lesson");
    }, "the lesson ends");
    same(lab.text(".replica.leader .state"), "…HIJKLMNOP", "the end of the sixteen letters");
  },

  async "a step back gives the same state"() {
    const lab = await open();
    lab.choose("#speed", 90);
    await until(() => lab.text(".replica.leader .state") === "ABC", "three letters are applied");
    lab.find("#play").click();
    const step = async () => {
      const before = describe(lab);
      lab.find("#step").click();
      await until(() => lab.find("#transport").dataset.state === "paused", "a step is complete");
      holds(describe(lab) !== before, "a step must change something");
    };
    for (let count = 0; count < 30; count++) {
      const before = describe(lab);
      await step();
      const after = describe(lab);
      lab.find("#back").click();
      same(describe(lab), before, "the state after a step back");
      await step();
      same(describe(lab), after, "the state after the same step");
    }
  },

  async "a link leads to the same moment"() {
    const lab = await open();
    lab.choose("#speed", 90);
    await until(() => lab.text(".replica.leader .state") === "ABC", "three letters are applied");
    lab.find("#crash").click();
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
    lab.choose("#replicas", 3);
    await until(() => lab.find(".replica.leader"), "a leader is elected");
    const isAt = (id, role) => lab.find(`.replica[aria-label^="Replica ${id}, ${role}"]`);
    await until(() => !lab.find("#add").disabled, "a replica can be added");
    lab.find("#add").click();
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
    await report({ name, error: String(error.stack ?? error) });
  }
}
await report({ end: true });
