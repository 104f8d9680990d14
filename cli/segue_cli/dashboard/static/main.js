// The dashboard's entry point. It polls the cluster's overview every second and draws it.
// cli/segue_cli/overview.py describes the fields: `fleet` is the router's view of the workers, and `traffic` has the
// latest requests. Either is null if it could not be read.

import { startChat } from "./chat.js";
import {
  SOURCES, badge, bar, byId, call, clock, count, duration, empty, html, legend, percent, problem, sleep, sum, table,
} from "./common.js";
import { markChosen } from "./decision.js";
import { followRestarts } from "./recovery.js";
import { failovers, requests } from "./requests.js";
import { ttftChart } from "./ttft_chart.js";

const REFRESH_MS = 1000;
const STALE_AFTER_MS = 5000;
const drawn = new Map(); // The JSON of the data that each element shows, by the element's id.
let updatedAt = null; // When the last overview was drawn, in Unix ms.
let failure = null; // Why the last refresh failed, if it did.

/** Redraw an element only if its data has changed, so that clicks, focus and selected text survive a refresh. */
function draw(id, data, render) {
  const json = JSON.stringify(data);
  if (drawn.get(id) === json) return;
  drawn.set(id, json);
  const children = [render(data)].flat();
  // A renderer may have updated its element in place. Inserting that again would take the focus from it.
  if (children[0]?.parentNode !== byId(id)) byId(id).replaceChildren(...children);
}

const routerStatus = ({ router, readiness }) => [`router ${router} `, badge(readiness)];

const departures = ({ departed }) => (departed.length ? `, ${departed.length} recently left` : "");

/** The headline numbers at the top of the page. */
function figures({ fleet, traffic }) {
  const total = (field) => sum(fleet.workers.map(field));
  const readyWorkers = fleet?.workers.filter((worker) => worker.state === "ready");
  const figure = (name, value, note) =>
    html("div", {}, html("dt", {}, name), html("dd", {}, value ?? "–"), html("dd", { class: "muted" }, note ?? ""));
  return [
    figure(
      "Workers ready",
      fleet && `${readyWorkers.length} of ${fleet.workers.length}`,
      fleet && `${total((worker) => worker.running)} running${departures(fleet)}`,
    ),
    figure(
      "Requests waiting",
      fleet && count(fleet.queued + total((worker) => worker.waiting)),
      fleet && `${count(fleet.queued)} in this router`,
    ),
    figure("Cache hit rate", percent(traffic?.hit_rate), traffic && `latest ${traffic.requests.length} requests`),
    figure("Median TTFT", duration(traffic?.ttft_p50_ms), traffic && `p95 ${duration(traffic.ttft_p95_ms)}, from the offer`),
    figure("Prediction error", percent(traffic?.prediction_error), traffic && "median, of TTFT"),
  ];
}

function workers(fleet) {
  if (!fleet) return empty("The router cannot be reached.");
  if (!fleet.workers.length && !fleet.departed.length) return empty("No worker is registered. Loading a model can take minutes.");
  const columns = [
    ["Worker"], ["State"], ["Model", "muted"], ["Running", "number"], ["Waiting", "number"], ["Queue delay", "number"],
    ["Decode step", "number"], [["KV cache ", legend("used", "in use"), legend("cached", "cached")], "grow"], ["Tokens", "number"],
  ];
  const state = ({ state, lost_s_ago: seconds }) => {
    if (seconds === null) return badge(state);
    const when = seconds < 60 ? `${seconds} s ago` : `${Math.floor(seconds / 60)} min ago`;
    return [badge(state), html("span", { class: "warning" }, state === "lost" ? ` ${when}` : ` was lost ${when}`)];
  };
  const load = (worker) => [
    `${worker.running} / ${worker.lanes}`,
    count(worker.waiting),
    duration(worker.queue_ms),
    worker.step_ms ? duration(worker.step_ms) : "–",
    bar({ used: worker.kv_used_tokens, cached: worker.kv_cached_tokens }, worker.kv_total_tokens),
    `${count(worker.kv_used_tokens + worker.kv_cached_tokens)} / ${count(worker.kv_total_tokens)}`,
  ];
  const present = fleet.workers.map((worker) => [
    html("b", {}, worker.name),
    state(worker),
    worker.models.join(", "),
    ...(worker.kv_total_tokens ? load(worker) : ["–", "–", "–", "–", "no heartbeat", "–"]),
  ]);
  const departed = fleet.departed.map((name) => [name, badge("left"), "", "–", "–", "–", "–", "", "–"]);
  return table(columns, [...present, ...departed]);
}

function tiers({ tokens }) {
  const total = sum(Object.values(tokens));
  if (!total) return empty("No request has had an answer yet.");
  const columns = [["KV cache from"], ["", "grow"], ["Tokens", "number"], ["Share", "number"]];
  return table(columns, Object.entries(tokens).map(([source, size]) =>
    [legend(source, SOURCES[source]), bar({ [source]: size }, total), count(size), percent(size / total)]));
}

/** Wrap the renderer of a panel that needs at least one request. */
const withRequests = (render) => (traffic) => {
  if (!traffic) return empty("The catalog's decision records are not available.");
  if (!traffic.requests.length) return empty("No requests yet. Each appears a few seconds after it ends.");
  return render(traffic);
};

async function refresh() {
  const overview = await call("overview").then((response) => response.json());
  const { router, fleet, traffic } = overview;
  draw("problems", [overview.fleet_error, overview.traffic_error].filter(Boolean), (texts) => texts.map(problem));
  draw("router", { router, readiness: fleet?.readiness ?? "unreachable" }, routerStatus);
  draw("figures", overview, figures);
  draw("workers", fleet, workers);
  draw("tiers", traffic, withRequests(tiers));
  draw("ttft", traffic, withRequests(ttftChart));
  draw("requests", traffic, withRequests(requests));
  draw("failovers", traffic?.failovers ?? [], failovers);
  byId("failover-panel").hidden = !traffic?.failovers.length;
  markChosen();
  updatedAt = Date.now();
}

/** Dim the figures and say how old they are, if a refresh has failed or none has finished for a while. */
function markIfStale() {
  const isOld = Date.now() - (updatedAt ?? performance.timeOrigin) > STALE_AFTER_MS;
  const isStale = isOld || failure !== null;
  document.body.classList.toggle("stale", isStale);
  if (!isStale) return;
  const age = updatedAt ? ` The figures below are from ${clock(updatedAt)}.` : "";
  draw("problems", `${failure ?? "Waiting for the dashboard's server."}${age}`, problem);
}

startChat();
followRestarts();
setInterval(markIfStale, REFRESH_MS);
while (true) {
  try {
    if (!document.hidden) await refresh();
    failure = null;
  } catch (error) {
    failure = error.message.replace(/\.?$/, ".");
  }
  markIfStale();
  await sleep(REFRESH_MS);
}
