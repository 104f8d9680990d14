// The panel that shows why one request went where it did.

import { SOURCES, bar, byId, call, clock, count, duration, empty, html, key, problem, sleep, table } from "./common.js";

const RETRY_MS = 2000;
const TRIES = 8; // By default, a router writes a record within 5 s of the request's end.
const TIERS = { ...SOURCES, gpu: SOURCES.device, inflight: "Running prefill" };
const PHASES = { wait: "queue or load", restore: "restore", prefill: "prefill", first: "first step" };

let chosen = null;

/** Highlight the chosen request wherever it is drawn. */
export function markChosen() {
  for (const element of document.querySelectorAll("[data-request]")) {
    element.classList.toggle("chosen", element.dataset.request === chosen?.requestId);
  }
}

/** Load and show a request's decision records. A later call takes the panel over. */
export async function showDecision(requestId) {
  const choice = (chosen = { requestId });
  const show = (...children) => chosen === choice && byId("decision").replaceChildren(...children);
  byId("request-id").value = requestId;
  byId("decision-panel").scrollIntoView({ block: "nearest" });
  markChosen();
  show(empty("Loading…"));
  try {
    for (let tries = 0; tries < TRIES && chosen === choice; tries++) {
      const records = await (await call(`decisions?request=${encodeURIComponent(requestId)}`)).json();
      if (records.length) return show(...records.map((record) => plan(record, records.length > 1)));
      show(empty("Waiting for the record. The router writes it a few seconds after the request ends."));
      await sleep(RETRY_MS);
    }
    show(empty(`No decision is recorded for ${requestId}. It may be running, expired, or never offered to a worker.`));
  } catch (error) {
    show(problem(error.message));
  }
}

function plan(record, isOneOfSeveral) {
  const predicted = record.ranked.map((candidate, index) => ({
    ...candidate,
    label: "predicted",
    offered: record.attempts.some((attempt) => attempt.choice === index),
    prefix: candidate.cached_tokens ? `${count(candidate.cached_tokens)} · ${TIERS[candidate.tier]}` : "none",
    phases: {
      wait: Math.max(candidate.queue_ms, candidate.load_ms),
      restore: candidate.restore_ms,
      prefill: candidate.compute_tokens * candidate.prefill_ms_per_token,
      first: candidate.first_token_ms,
    },
  }));
  const measured = record.attempts.filter((attempt) => attempt.measured_ttft_ms !== null).map((attempt) => {
    const { queue_ms: wait, restore_ms: restore, prefill_ms: prefill, first_token_ms: first } = attempt.timings;
    return {
      label: "measured",
      worker: record.ranked[attempt.choice].worker,
      prefix: attempt.usage.cached_tokens ? count(attempt.usage.cached_tokens) : "none",
      phases: { wait, restore, prefill, first },
      ttft_ms: attempt.measured_ttft_ms,
    };
  });
  const rows = [...measured, ...predicted];
  const longestMs = Math.max(...rows.map((row) => row.ttft_ms));
  const columns = [["", "muted"], ["Worker"], ["Cached tokens"], ["", "grow"], ["TTFT", "number"]];
  const cells = rows.map((row) => [
    row.label,
    row.offered ? html("b", { title: "This candidate got an offer." }, `${row.worker} ✓`) : row.worker,
    row.prefix,
    bar(row.phases, longestMs),
    duration(row.ttft_ms),
  ]);
  const pruned = Object.entries(record.pruned).map(([reason, number]) => `${number} ${reason}`).join(", ");
  return html(
    "article",
    {},
    isOneOfSeveral ? html("h3", {}, `${clock(record.decided_ms)}, after ${count(record.resumed_at)} output tokens`) : [],
    html("p", { class: "explanation" }, record.explanation.join(" ")),
    table(columns, cells),
    html("p", { class: "muted" }, Object.entries(PHASES).map(([color, label]) => key(color, label))),
    pruned ? html("p", { class: "muted" }, `Candidates left out: ${pruned}`) : [],
  );
}

byId("find").onsubmit = (event) => {
  event.preventDefault();
  showDecision(byId("request-id").value.trim());
};
