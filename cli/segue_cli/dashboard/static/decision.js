// The dashboard's "Routing decision" panel, which shows why a request went to its worker.
// The records have the form that `to_json` in decisions/records.py gives them, plus an `explanation`.

import {
  SOURCES, badge, bar, bounded, byId, call, clock, count, duration, empty, html, legend, longDuration, problem, sleep,
  table,
} from "./common.js";

const MIN_REFRESH_MS = 2000;
const MAX_REFRESH_MS = 30_000;
const TIERS = { ...SOURCES, gpu: SOURCES.device, inflight: "Running prefill" };
// The parts of a TTFT, by their color class in style.css.
const PHASES = { wait: "queue or load", restore: "restore", prefill: "prefill", first: "first step" };
// The score and its terms, by their field in a candidate.
const SCORE_COLUMNS = {
  ttft_ms: "TTFT",
  decode_ms: "+ Decode",
  interference_ms: "+ Interference",
  copy_ms: "+ Copy",
  score_ms: "= Score, ms",
};

let chosen = null; // The latest call of `showDecision`, as { requestId }.

/** Highlight the chosen request wherever it is drawn. */
export function markChosen() {
  for (const element of document.querySelectorAll("[data-request]")) {
    element.classList.toggle("chosen", element.dataset.request === chosen?.requestId);
  }
}

/**
 * Show the decision records of a request or a response, until a later call takes the panel over.
 *
 * A further record can always follow, as after a failover or a slice. So this goes on asking, but less often the longer
 * nothing has changed, because each call makes the catalog search its whole index.
 */
export async function showDecision(id) {
  const thisCall = { requestId: id };
  chosen = thisCall;
  const panel = byId("decision");
  const reveal = () => byId("decision-panel").scrollIntoView({ block: "nearest" });
  byId("request-id").value = id;
  markChosen();
  panel.replaceChildren(empty("Loading…"));
  reveal();

  let shown = null; // The JSON of the result in the panel.
  let changedAt = Date.now();
  while (chosen === thisCall) {
    const result = await call(`decisions?request=${encodeURIComponent(id)}`)
      .then((response) => response.json())
      .catch((error) => ({ error: error.message }));
    if (chosen !== thisCall) return;

    const json = JSON.stringify(result);
    if (json !== shown) {
      panel.replaceChildren(...renderResult(id, result));
      if (shown === null) reveal(); // The panel has grown.
      shown = json;
      changedAt = Date.now();
      thisCall.requestId = result.answers?.[0]?.request.request_id ?? id;
      markChosen();
    }
    await sleep(Math.min(Math.max((Date.now() - changedAt) / 4, MIN_REFRESH_MS), MAX_REFRESH_MS));
    while (document.hidden && chosen === thisCall) await sleep(MIN_REFRESH_MS);
  }
}

function renderResult(id, { answers, error }) {
  if (error) return [problem(error)];
  if (!answers.length) {
    const reasons = "The id may also be wrong or expired, or the ingress may have refused the request.";
    return [empty(`No decision is recorded for ${id} yet. One appears a few seconds after a request ends. ${reasons}`)];
  }
  return answers.flatMap(({ request, records }) => [
    renderRequest(request),
    ...records.map((record) => renderPlan(record, { withHeading: records.length > 1 })),
  ]);
}

/** Render what became of the request: its outcome, its times and its failovers. */
function renderRequest(request) {
  const attempts = bounded(request, `${request.attempts} ${request.attempts === 1 ? "attempt" : "attempts"}`);
  const time = (ms) => (ms === null ? "unknown" : bounded(request, longDuration(ms)));
  const times = `total ${time(request.total_ms)}, longest pause ${time(request.longest_pause_ms)}`;
  return html(
    "article",
    {},
    html("p", { class: "muted identity" }, `${request.request_id} · ${request.model}`),
    html("p", {}, badge(request.outcome), ` ${attempts}, ${times}`),
    request.failovers.map((failover) => html("p", { class: "warning" }, failover.description)),
    request.error ? problem(request.error) : [],
  );
}

/** Return a table row for each candidate. Loading a prefix overlaps with queueing, so only the longer counts. */
function predictedRows(record) {
  return record.ranked.map((candidate, index) => ({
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
}

/** Return a table row for each attempt that delivered a token. */
function measuredRows(record) {
  const answered = record.attempts.filter((attempt) => attempt.measured_ttft_ms !== null);
  return answered.map((attempt) => {
    const { queue_ms: wait, restore_ms: restore, prefill_ms: prefill, first_token_ms: first } = attempt.timings;
    return {
      label: "measured",
      worker: record.ranked[attempt.choice].worker,
      prefix: attempt.usage.cached_tokens ? count(attempt.usage.cached_tokens) : "none",
      phases: { wait, restore, prefill, first },
      ttft_ms: attempt.measured_ttft_ms,
    };
  });
}

/** Return a table of each candidate's score and its terms. */
function scoreTable(record) {
  const columns = [["Worker"], ...Object.values(SCORE_COLUMNS).map((heading) => [heading, "number"])];
  const cells = record.ranked.map((candidate) => [
    candidate.cached_tokens ? `${candidate.worker} · ${TIERS[candidate.tier]}` : candidate.worker,
    ...Object.keys(SCORE_COLUMNS).map((field) => (candidate.ttft_ms ? count(candidate[field]) : "–")),
  ]);
  return table(columns, cells);
}

/** Render one decision record: its explanation, the scores, and bars that compare measured and predicted TTFTs. */
function renderPlan(record, { withHeading }) {
  const explanation = html("p", { class: "explanation" }, record.explanation.join(" "));
  if (!record.attempts.length) return html("article", {}, explanation);
  const rows = [...measuredRows(record), ...predictedRows(record)];
  const longestMs = Math.max(...rows.map((row) => row.ttft_ms));
  const columns = [["", "muted"], ["Worker"], ["Cached tokens"], ["", "grow"], ["TTFT", "number"]];
  const cells = rows.map((row) => [
    row.label,
    row.offered ? html("b", { title: "This candidate got an offer." }, `${row.worker} ✓`) : row.worker,
    row.prefix,
    bar(row.phases, longestMs),
    row.ttft_ms ? duration(row.ttft_ms) : "–", // Some candidates have no prediction.
  ]);
  const pruned = Object.entries(record.pruned).map(([reason, number]) => `${number} ${reason}`).join(", ");
  return html(
    "article",
    {},
    withHeading ? html("h3", {}, `${clock(record.decided_ms)}, after ${count(record.resumed_at)} output tokens`) : [],
    explanation,
    scoreTable(record),
    table(columns, cells),
    html("p", { class: "muted" }, Object.entries(PHASES).map(([color, label]) => legend(color, label))),
    pruned ? html("p", { class: "muted" }, `Candidates left out: ${pruned}`) : [],
  );
}

byId("find").onsubmit = (event) => {
  event.preventDefault();
  showDecision(byId("request-id").value.trim());
};
