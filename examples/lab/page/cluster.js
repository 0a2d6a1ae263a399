// Draws the replicas, the links and the messages in flight.

import { fill, hue, narrow, setText, svg } from "./elements.js";

const DISC = 38;
const RING = 47;
const CIRCUMFERENCE = 2 * Math.PI * RING;

const SIGNS = {
  "pre-vote-request": "?", "vote-request": "?", vote: "✓", refuse: "!", snapshot: "≡",
  "timeout-now": "→", "newer-term": "↑",
};
const NAMES = {
  "pre-vote-request": "asks whether it would get the vote", "vote-request": "asks for the vote",
  vote: "says yes", heartbeat: "a heartbeat", append: "new entries", snapshot: "a snapshot",
  accept: "has the entries", refuse: "lacks entries", "timeout-now": "take over",
  "newer-term": "a newer term",
};
const ROLES = {
  down: "down", follower: "follower", "pre-candidate": "asks for pre-votes", candidate: "asks for votes",
  leader: "leader",
};

const isVoter = ({ members, id }) => [...members.voters, ...members.outgoing].includes(id);

/** The state of a replica, in a few words. */
export function describe(machine) {
  if (machine.is_paused) return "paused";
  const { members, id } = machine;
  if (machine.role === "leader" && machine.transferee) return `hands over to ${machine.transferee}`;
  if (machine.role === "down" || machine.role === "leader") return ROLES[machine.role];
  if (!isVoter(machine)) return members.learners.includes(id) ? "learner" : "not a member";
  if (machine.role === "follower" && !machine.leader) return "waits for a leader";
  return ROLES[machine.role];
}

/** What makes a shape a button. */
const asButton = (press) => ({ role: "button", onclick: press, onkeydown: (event) => event.key === "Enter" && press() });

export class Cluster {
  constructor(root, onSelect) {
    this.root = root;
    this.onSelect = onSelect;
    this.links = svg("g", { class: "links" });
    this.messages = svg("g", { class: "messages" });
    this.replicas = svg("g", { class: "replicas" });
    root.append(this.links, this.replicas, this.messages);
    this.shownReplicas = new Map();
    this.shownMessages = new Map();
  }

  position(id) {
    return this.positions.get(id);
  }

  /** Puts the replicas on a circle, which is flattened on a phone. */
  arrange(machines) {
    const ids = machines.map((machine) => machine.id);
    const key = `${narrow.matches} ${ids}`;
    if (this.arranged === key) return;
    this.arranged = key;
    const radius = { x: 190, y: narrow.matches ? Math.max(90, 23 * ids.length) : 185 };
    this.positions = new Map(ids.map((id, position) => {
      const angle = (position / ids.length) * 2 * Math.PI - Math.PI / 2;
      return [id, { x: radius.x * Math.cos(angle), y: radius.y * Math.sin(angle) }];
    }));
    // Below the lowest replica there is room for its role and state.
    const top = -radius.y - RING - 6;
    const bottom = Math.max(...[...this.positions.values()].map(({ y }) => y)) + RING + 44;
    this.root.setAttribute("viewBox", `-265 ${top} 530 ${(bottom - top).toFixed(0)}`);
    this.shownReplicas.clear();
    this.replicas.replaceChildren(...ids.map((id) => this.makeReplica(id)));
  }

  /** Shows a new state. */
  update(view, selection, isPlaying) {
    this.arrange(view.machines);
    this.drawLinks(view, selection);
    this.drawReplicas(view, selection);
    this.drawMessages(view, selection, isPlaying);
    this.move(view);
  }

  drawLinks(view, selection) {
    const state = new Map(view.links.map((link) => [`${link.from}-${link.to}`, link.is_cut ? "cut" : "slow"]));
    const chosen = selection?.link?.join("-");
    fill(this.links, [this.arranged, view.links, chosen], () => {
      const lines = [];
      for (const one of this.positions.keys()) {
        for (const other of this.positions.keys()) {
          if (other <= one) continue;
          const there = state.get(`${one}-${other}`);
          const back = state.get(`${other}-${one}`);
          const from = this.position(one);
          const to = this.position(other);
          const select = () => this.onSelect({ link: [one, other] });
          const kind = there === back ? (there ?? "works") : "half";
          const middle = { x: (from.x + to.x) / 2, y: (from.y + to.y) / 2 };
          const group = svg(
            "g", { class: `link ${kind} ${chosen === `${one}-${other}` ? "selected" : ""}`, onclick: select },
            svg("line", { class: "touch", x1: from.x, y1: from.y, x2: to.x, y2: to.y }),
          );
          // If the two directions differ, each half of the line shows what happens to messages from
          // its end.
          if (kind === "half") {
            const half = (start, broken) => svg("line", {
              class: `visible ${broken ?? ""}`, x1: start.x, y1: start.y, x2: middle.x, y2: middle.y,
            });
            group.append(half(from, there), half(to, back));
          } else {
            group.append(svg("line", { class: `visible ${kind}`, x1: from.x, y1: from.y, x2: to.x, y2: to.y }));
          }
          group.append(svg("title", {}, `The link between replicas ${one} and ${other}`));
          lines.push(group);
        }
      }
      return lines;
    });
  }

  drawReplicas(view, selection) {
    for (const machine of view.machines) {
      const shown = this.shownReplicas.get(machine.id);
      const isSelected = selection?.replica === machine.id;
      const words = describe(machine);
      // A replica without a vote cannot campaign, although its timer ends.
      const isAsking = isVoter(machine) && (machine.role === "candidate" || machine.role === "pre-candidate");
      const role = isAsking || machine.role === "leader" || machine.role === "down" ? machine.role : "follower";
      let name = `replica ${role} ${machine.is_paused ? "paused" : ""} ${isSelected ? "selected" : ""}`;
      if (machine.is_persisting) name += " persisting";
      if (machine.will_crash) name += " will-crash";
      if (shown.group.getAttribute("class") !== name) shown.group.setAttribute("class", name);
      const label = `Replica ${machine.id}, ${words}, term ${machine.term}${machine.will_crash ? ", will crash" : ""}`;
      if (shown.group.getAttribute("aria-label") !== label) {
        shown.group.setAttribute("aria-label", label);
        shown.group.setAttribute("style", hue(machine.term));
      }
      setText(shown.term, `term ${machine.term}`);
      // Of a long state, this shows the end, because only the end changes.
      setText(shown.state, machine.state.length > 10 ? `…${machine.state.slice(-9)}` : machine.state);
      setText(shown.role, isAsking && machine.votes.length ? `${words}: ${machine.votes.length}` : words);
    }
  }

  makeReplica(id) {
    const { x, y } = this.position(id);
    const ring = svg("circle", { class: "timer", r: RING, "stroke-dasharray": CIRCUMFERENCE, transform: "rotate(-90)" });
    const term = svg("text", { class: "term", y: 19 });
    const role = svg("text", { class: "role", y: RING + 20 });
    const state = svg("text", { class: "state", y: RING + 39 });
    const group = svg(
      "g", { transform: `translate(${x} ${y})`, tabindex: 0, ...asButton(() => this.onSelect({ replica: id })) },
      svg("circle", { class: "track", r: RING }), ring, svg("circle", { class: "disc", r: DISC }),
      svg("text", { class: "id", y: 1 }, String(id)), term, role, state,
      svg("path", { class: "bolt", d: "M44-54 26-30h11l-5 20 21-28H41z" }, svg("title", {}, "It will crash at its next fsync")),
    );
    this.shownReplicas.set(id, { group, ring, term, role, state, offset: "" });
    return group;
  }

  drawMessages(view, selection, isPlaying) {
    const left = new Set(this.shownMessages.keys());
    for (const message of view.messages) {
      // In another run, the same number is another message.
      const key = [message.number, message.from, message.to, message.kind, message.term, message.text].join();
      left.delete(key);
      let shown = this.shownMessages.get(key);
      if (!shown) {
        shown = this.makeMessage(message);
        this.shownMessages.set(key, shown);
        this.messages.append(shown.group);
      }
      shown.message = message;
      shown.group.classList.toggle("lost", message.is_lost);
      shown.group.classList.toggle("selected", selection?.message === message.number);
      // While time passes, a message is gone before the keyboard reaches it.
      const order = isPlaying ? "-1" : "0";
      if (shown.group.getAttribute("tabindex") !== order) shown.group.setAttribute("tabindex", order);
    }
    for (const key of left) {
      this.shownMessages.get(key).group.remove();
      this.shownMessages.delete(key);
    }
  }

  makeMessage(message) {
    const group = svg("g", {
      class: `message ${message.kind}`, style: hue(message.term), ...asButton(() => this.onSelect({ message: message.number })),
      "aria-label": `From replica ${message.from} to ${message.to}: ${NAMES[message.kind]}`,
    }, svg("circle", { class: "touch", r: 20 }));
    const sign = message.kind === "append" ? message.text || "·" : SIGNS[message.kind];
    if (message.kind === "append" || message.kind === "snapshot") {
      const text = sign.length > 3 ? `${sign.slice(0, 2)}…` : sign;
      const width = message.kind === "snapshot" ? 34 : 14 + 9 * text.length;
      const height = message.kind === "snapshot" ? 34 : 22;
      group.append(
        svg("rect", { class: "shape", x: -width / 2, y: -height / 2, width, height, rx: 5 }),
        svg("text", { y: 5 }, text),
      );
    } else if (sign) {
      group.append(svg("circle", { class: "shape", r: 12 }), svg("text", { y: 5 }, sign));
    } else {
      group.append(svg("circle", { class: "shape", r: 5.5 }));
    }
    return { group, message };
  }

  /** Moves the messages and the timers to their positions. */
  move({ now, machines, max_timer }) {
    for (const { group, message } of this.shownMessages.values()) {
      const from = this.position(message.from);
      const to = this.position(message.to);
      const way = (now - message.sent) / Math.max(1, message.arrives - message.sent);
      const part = Math.min(1, Math.max(0, way)) * (message.is_lost ? 0.5 : 1);
      const length = Math.hypot(to.x - from.x, to.y - from.y);
      // From the rim of one replica to that of the other, a little to the right of the line.
      const along = RING + part * (length - 2 * RING);
      const unit = { x: (to.x - from.x) / length, y: (to.y - from.y) / length };
      const x = from.x + unit.x * along - unit.y * 7;
      const y = from.y + unit.y * along + unit.x * 7;
      // The attribute `transform` would cost a layout, the style does not.
      group.style.transform = `translate(${x.toFixed(1)}px, ${y.toFixed(1)}px)`;
    }
    for (const machine of machines) {
      const shown = this.shownReplicas.get(machine.id);
      let part = 0;
      if (machine.role === "leader") part = 1;
      else if (machine.timer !== null) {
        part = Math.min(1, Math.max(0, (machine.timer - now) / max_timer));
      }
      const offset = (CIRCUMFERENCE * (1 - part)).toFixed(0);
      if (shown.offset !== offset) {
        shown.offset = offset;
        shown.ring.style.strokeDashoffset = offset;
      }
    }
  }
}
