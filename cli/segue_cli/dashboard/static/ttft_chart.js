// A log-log scatter plot of predicted against measured TTFT. Exact predictions lie on the diagonal.

import { SOURCES, duration, empty, svg } from "./common.js";
import { showDecision } from "./decision.js";

const WIDTH = 480;
const HEIGHT = 200;
// The edges of the plot. The margins hold the labels of the axes.
const LEFT = 66;
const RIGHT = WIDTH - 20;
const TOP = 8;
const BOTTOM = HEIGHT - 36;

const tickLabel = (ms) => (ms < 1000 ? `${ms} ms` : `${ms / 1000} s`);
const decades = (ms) => Math.log10(Math.max(ms, 1));
// A point has the color of the source that supplied most of its prompt's KV cache.
const largestSource = (tokens) => Object.keys(tokens).sort((a, b) => tokens[b] - tokens[a])[0] ?? "computed";

/** Draw the `traffic` of the overview that main.js polls. A click on a point shows its routing decision. */
export function ttftChart({ requests }) {
  const points = requests.filter((request) => request.measured_ttft_ms !== null);
  if (!points.length) return empty("No request has had an answer yet.");

  // Both axes span the same whole powers of ten, from 10^low to 10^high milliseconds.
  const values = points.flatMap((point) => [point.predicted_ttft_ms, point.measured_ttft_ms]).map(decades);
  const low = Math.floor(Math.min(...values));
  const high = Math.max(low + 1, Math.ceil(Math.max(...values)));
  const share = (ms) => (decades(ms) - low) / (high - low);
  const x = (ms) => LEFT + share(ms) * (RIGHT - LEFT);
  const y = (ms) => BOTTOM + share(ms) * (TOP - BOTTOM);

  const ticks = Array.from({ length: high - low + 1 }, (_, index) => 10 ** (low + index));
  const grid = ticks.flatMap((ms) => [
    svg("path", { class: "grid", d: `M${LEFT} ${y(ms)}H${RIGHT}M${x(ms)} ${TOP}V${BOTTOM}` }),
    svg("text", { x: x(ms), y: BOTTOM + 16 }, tickLabel(ms)),
    svg("text", { x: LEFT - 6, y: y(ms) + 4, class: "end" }, tickLabel(ms)),
  ]);

  // The newest request is drawn last, on top of the others.
  const dots = points.toReversed().map((point) => {
    const source = largestSource(point.tokens);
    const times = `predicted ${duration(point.predicted_ttft_ms)}, measured ${duration(point.measured_ttft_ms)}`;
    const attributes = {
      class: source,
      cx: x(point.predicted_ttft_ms),
      cy: y(point.measured_ttft_ms),
      r: 4.5,
      "data-request": point.request_id,
      onclick: () => showDecision(point.request_id),
    };
    return svg("circle", attributes, svg("title", {}, `${point.worker}, ${SOURCES[source]}: ${times}`));
  });
  return svg(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": "Predicted against measured TTFT" },
    grid,
    svg("path", { class: "diagonal", d: `M${LEFT} ${BOTTOM}L${RIGHT} ${TOP}` }),
    svg("text", { x: LEFT + 8, y: TOP + 16, class: "start" }, "slower than predicted"),
    svg("text", { x: RIGHT - 8, y: BOTTOM - 8, class: "end" }, "faster than predicted"),
    svg("text", { x: (LEFT + RIGHT) / 2, y: HEIGHT - 3 }, "predicted"),
    svg("text", { transform: `translate(11 ${(TOP + BOTTOM) / 2}) rotate(-90)` }, "measured"),
    dots,
  );
}
