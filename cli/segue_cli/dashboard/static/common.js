// Helpers for calling the server and building elements.
// Text from the cluster or the model must reach the page only as a child given to `html` or `svg`, never as markup.

// The labels for where a token's KV cache can come from. Each key is also a color class in style.css.
export const SOURCES = {
  device: "Device",
  ram: "RAM",
  ssd: "SSD",
  peer: "Peer",
  object: "Object store",
  computed: "Computed",
};

export const byId = (id) => document.getElementById(id);
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
export const sum = (values) => values.reduce((total, value) => total + value, 0);
export const count = (value) => Math.round(value).toLocaleString("en-US");
export const percent = (fraction) => (fraction == null ? "–" : `${Math.round(100 * fraction)}%`);
export const duration = (ms) => (ms == null ? "–" : `${count(ms)} ms`);
export const longDuration = (ms) => (ms >= 1000 ? `${(ms / 1000).toFixed(1)} s` : duration(ms));
export const clock = (unixMs) => new Date(unixMs).toLocaleTimeString("en-GB");

/** Mark a figure of a request as a lower bound if its records are incomplete. */
export const bounded = (request, text) => (request.is_partial && text !== "–" ? `≥ ${text}` : text);

const READ_TIMEOUT_MS = 30_000;
const NO_ANSWER =
  "The dashboard's server does not answer. This page recovers when `segue up` runs again with the same state folder. " +
  "If it does not, or you restart `segue dashboard`, open the new link.";

/**
 * Call the dashboard's server. A failure throws an Error with a readable message and the HTTP `status`.
 * A call without a `signal` has a timeout.
 */
export async function call(path, { headers, signal = AbortSignal.timeout(READ_TIMEOUT_MS), ...options } = {}) {
  const token = location.hash.slice(1);
  const request = new Request(`api/${path}`, { ...options, signal, headers: { ...headers, "x-token": token } });
  const response = await fetch(request).catch(() => {
    throw new Error(NO_ANSWER);
  });
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  const message = body?.error?.message ?? `The server answered with status ${response.status}.`;
  throw Object.assign(new Error(message), { status: response.status });
}

/** Set attributes and append children. An attribute whose value is a function is an event handler, such as onclick. */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element[name] = value;
    else element.setAttribute(name, value);
  }
  element.append(...children.flat());
  return element;
}

// These create an element, as in html("p", { class: "muted" }, "text"). An empty array as a child adds nothing.
export const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

export const empty = (text) => html("p", { class: "empty" }, text);
export const badge = (state) => html("span", { class: `badge ${state}` }, state);
export const problem = (text) => html("p", { class: "problem" }, text);

/** A label after a small square of the color class `color`. */
export const legend = (color, ...label) => html("span", { class: "key" }, html("i", { class: color }), ...label);

/** A stacked bar. `parts` maps a color class to a size, and `total` is the size of a full bar. */
export function bar(parts, total = sum(Object.values(parts))) {
  const nonEmpty = Object.entries(parts).filter(([, size]) => size > 0);
  const blocks = nonEmpty.map(([color, size]) => {
    const block = html("i", { class: color, title: `${SOURCES[color] ?? color}: ${count(size)}` });
    block.style.width = `${(100 * size) / total}%`;
    return block;
  });
  return html("div", { class: "bar" }, blocks);
}

/** A table. `columns` lists [heading, class], and each row lists its cells. */
export function table(columns, rows) {
  const headings = columns.map(([heading]) => heading);
  const classes = columns.map(([, className]) => className ?? "");
  const row = (tag, cells) => html("tr", {}, cells.map((cell, index) => html(tag, { class: classes[index] }, cell)));

  const head = html("thead", {}, row("th", headings));
  const body = html("tbody", {}, rows.map((cells) => row("td", cells)));
  return html("table", {}, head, body);
}
