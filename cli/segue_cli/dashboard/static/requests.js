// The dashboard's tables of requests: the latest ones, and those with a failover.
// cli/segue_cli/decisions/requests.py describes a request's fields.

import { badge, bar, bounded, clock, count, duration, html, longDuration, table } from "./common.js";
import { showDecision } from "./decision.js";

const SHORT_ID_CHARS = 12;

/**
 * Return a renderer of a table that begins each request's row with its time. A click on a row shows its decisions.
 *
 * The renderer updates one table in place, so that a row keeps the focus while others arrive. The table is a single
 * tab stop, and the arrow keys move between its rows.
 */
function requestTable(columns, cells) {
  const headings = [["Time"], ...columns];
  const list = table(headings, []);
  const body = list.tBodies[0];
  const shown = new WeakMap(); // The JSON of each row's request.
  let hasScrolled = false;
  const buttonOf = (row) => row?.querySelector("button");
  const focusedRow = () => (body.contains(document.activeElement) ? document.activeElement.closest("tr") : null);

  function setTabStop() {
    const stop = focusedRow() ?? body.rows[0];
    for (const row of body.rows) buttonOf(row).tabIndex = row === stop ? 0 : -1;
  }
  body.addEventListener("focusin", setTabStop);
  // The table scrolls to keep the focused row in view. Once the focus has left, it must show the newest rows again.
  body.addEventListener("focusout", ({ relatedTarget }) => {
    if (!hasScrolled || !relatedTarget || body.contains(relatedTarget)) return;
    list.parentElement.scrollTop = 0;
    hasScrolled = false;
  });
  body.onclick = (event) => showDecision(event.target.closest("tr").dataset.request);
  body.onkeydown = (event) => {
    const row = event.target.closest("tr");
    const rows = {
      ArrowUp: row.previousElementSibling,
      ArrowDown: row.nextElementSibling,
      Home: body.firstElementChild,
      End: body.lastElementChild,
    };
    if (!(event.key in rows)) return;
    event.preventDefault();
    buttonOf(rows[event.key])?.focus();
  };

  /** Return `row` with the request's present cells, or a new row if there is none. */
  function updated(row, request) {
    const json = JSON.stringify(request);
    if (row && shown.get(row) === json) return row;
    const time = html("button", { class: "link", title: request.request_id }, clock(request.decided_ms));
    const fresh = table(headings, [[time, ...cells(request)]]).tBodies[0].rows[0];
    fresh.dataset.request = request.request_id;
    if (row) {
      buttonOf(row).textContent = time.textContent;
      while (row.cells.length > 1) row.deleteCell(-1);
      row.append(...[...fresh.cells].slice(1));
    }
    shown.set(row ?? fresh, json);
    return row ?? fresh;
  }

  return (requests) => {
    const known = new Map([...body.rows].map((row) => [row.dataset.request, row]));
    const rows = requests.map((request) => updated(known.get(request.request_id), request));
    // A busy cluster replaces the whole list in seconds. The focused row then stays, at the end.
    const focused = focusedRow();
    if (focused && !rows.includes(focused)) rows.push(focused);

    const topBefore = focused?.getBoundingClientRect().top;
    for (const row of new Set(known.values()).difference(new Set(rows))) row.remove();
    rows.forEach((row, index) => {
      // Moving the focused row would blur it, so the rows that are in its place move instead.
      while (row === focused && body.rows[index] !== row) body.append(body.rows[index]);
      if (body.rows[index] !== row) body.insertBefore(row, body.rows[index] ?? null);
    });
    if (focused?.querySelector(":focus-visible")) {
      list.parentElement.scrollTop += focused.getBoundingClientRect().top - topBefore;
      hasScrolled = true;
    }
    setTabStop();
    return list;
  };
}

/** Return a request's workers in order, as in "worker-0 → worker-1". */
function path({ worker, failovers }) {
  if (!failovers.length) return worker || "–";
  return [failovers[0].from_worker, ...failovers.map((failover) => failover.to_worker)]
    .map((name) => name || "?")
    .join(" → ");
}

const shortId = ({ request_id: id }) =>
  html("span", { title: id }, id.length > SHORT_ID_CHARS ? `${id.slice(0, SHORT_ID_CHARS)}…` : id);

const latest = requestTable(
  [
    ["Request", "muted"], ["Model", "muted model"], ["Worker"], ["Outcome"], ["Attempts", "number"],
    ["Prompt", "number"], ["KV cache from", "grow"], ["TTFT", "number"], ["Longest pause", "number"],
    ["Total", "number"],
  ],
  (request) => [
    shortId(request),
    html("span", { title: request.model }, request.model.split("/").at(-1)),
    path(request),
    request.failovers.length ? [badge(request.outcome), " ", badge("failover")] : badge(request.outcome),
    bounded(request, count(request.attempts)),
    count(request.prompt_tokens),
    bar(request.tokens),
    duration(request.measured_ttft_ms),
    bounded(request, longDuration(request.longest_pause_ms)),
    bounded(request, longDuration(request.total_ms)),
  ],
);

export const requests = (traffic) => latest(traffic.requests);

export const failovers = requestTable(
  [["Request", "muted"], ["Worker", "path"], ["Outcome"], ["What happened", "prose"], ["Longest pause", "number"]],
  (request) => [
    shortId(request),
    html("b", {}, path(request)),
    badge(request.outcome),
    [...request.failovers.map((failover) => failover.description), request.error].join(" "),
    bounded(request, longDuration(request.longest_pause_ms)),
  ],
);
