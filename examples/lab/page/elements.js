// Makes elements, and changes them only when there is something to change.

function build(node, properties, children) {
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else if (value === true) node.setAttribute(name, "");
    else if (value !== false && value !== undefined) node.setAttribute(name, value);
  }
  node.append(...children);
  return node;
}

export const html = (tag, properties = {}, ...children) =>
  build(document.createElement(tag), properties, children);

export const svg = (tag, properties = {}, ...children) =>
  build(document.createElementNS("http://www.w3.org/2000/svg", tag), properties, children);

/** Sets the text of an element, if it is another one. */
export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

/**
 * Whether the page is as narrow as on a phone. Asking an element for its width would cost a layout.
 */
export const narrow = matchMedia("(max-width: 800px)");

const keys = new WeakMap();
const controlsIn = (node) => [...node.querySelectorAll("button, select, a")];

/**
 * Fills an element with what `make` returns, unless `key` is the same as last time. So a button stays
 * the same during a click. The focus passes to the control that takes its place.
 */
export function fill(node, key, make) {
  const text = JSON.stringify(key);
  if (keys.get(node) === text) return;
  keys.set(node, text);
  const focused = controlsIn(node).indexOf(document.activeElement);
  node.replaceChildren(...make());
  if (focused >= 0) (controlsIn(node)[focused] ?? controlsIn(node.closest("section"))[0])?.focus({ preventScroll: true });
}

/** The colour of a term, for the style sheet. Before the first term there is none. */
export const hue = (term) => `--hue: ${(170 + (term - 1) * 137.5) % 360}; --chroma: ${term ? 0.1 : 0}`;
