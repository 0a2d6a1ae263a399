// Calls the WebAssembly module, which simulates the cluster and explains it.

// Not `instantiateStreaming`: it needs the right content type, which not every web server sends.
const file = await (await fetch("lab.wasm")).arrayBuffer();
const { instance } = await WebAssembly.instantiate(file);
const { memory, prepare, call, answer } = instance.exports;
const encoder = new TextEncoder();
const decoder = new TextDecoder();

/**
 * Sends a request to the simulation. Returns the answer, or throws an error with a sentence.
 */
export function request(content) {
  const bytes = encoder.encode(JSON.stringify(content));
  // The memory may move when it grows, so it is looked up after each call.
  const start = prepare(bytes.length);
  new Uint8Array(memory.buffer, start, bytes.length).set(bytes);
  const length = call();
  const text = decoder.decode(new Uint8Array(memory.buffer, answer(), length));
  const [[kind, value]] = Object.entries(JSON.parse(text));
  if (kind === "error") throw new Error(value);
  return value;
}
