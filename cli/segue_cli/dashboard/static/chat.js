// The dashboard's chat box. main.js calls `startChat` once, and the dashboard's server relays the calls to the ingress.
// Like `segue chat`, it leaves a failed or stopped turn out of the history.

import { bar, byId, call, count, duration, empty, html, legend, problem, sleep } from "./common.js";
import { showDecision } from "./decision.js";

const TEMPERATURE = 0.2;
const MODELS_REFRESH_MS = 5000;
const NEAR_END_PIXELS = 40;
const NO_MODEL = "No model is served yet, or this API key may use none. Wait for a worker, or enter another key.";
const NO_KILL = "/kill works only in `segue chat`. Run it in a terminal, and this page shows the failover.";

let history = []; // The messages of the completed turns, as the API takes them.
let pasted = []; // The images of the next message, as data URLs.
let apiKey = ""; // A key that the user enters is kept only here.
let running = null; // The AbortController of the turn in progress.
let needsKey = false; // Whether the API has refused the key.

/** Connect the controls, and then keep asking for the list of models while none can be used. This never returns. */
export async function startChat() {
  newChat();
  byId("new-chat").onclick = newChat;
  byId("stop").onclick = () => running?.abort();
  byId("chat-form").onsubmit = (event) => {
    event.preventDefault();
    const text = byId("message").value.trim();
    const canSend = !running && !byId("send").disabled;
    const hasContent = text || pasted.length;
    if (text === "/new" || text === "/kill") runCommand(text);
    else if (canSend && hasContent) runTurn(text, pasted);
  };
  byId("message").onpaste = pasteImages;
  byId("message").onkeydown = (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    byId("chat-form").requestSubmit();
  };
  byId("key-form").onsubmit = (event) => {
    event.preventDefault();
    apiKey = byId("key").value.trim();
    loadModels();
  };

  while (true) {
    // Without a valid key, asking again would only add to the ingress's count of refused requests.
    if (!document.hidden && !needsKey && byId("send").disabled) await loadModels();
    await sleep(MODELS_REFRESH_MS);
  }
}

function newChat() {
  running?.abort();
  history = [];
  setPasted([]);
  byId("turns").replaceChildren(empty("Send two messages. The second turn reuses the KV cache of the first."));
}

/** Handle a command of `segue chat`, which must not go to the model. */
function runCommand(command) {
  byId("message").value = "";
  if (command === "/new") newChat();
  else appendAndFollow(byId("turns"), html("div", { class: "turn" }, problem(NO_KILL)));
}

/** Hide or show a control. If that hides the focused element, the message box takes the focus. */
function setHidden(id, isHidden) {
  if (isHidden && byId(id).contains(document.activeElement)) byId("message").focus();
  byId(id).hidden = isHidden;
}

function pasteImages(event) {
  const { files, types } = event.clipboardData;
  // Office programs add a picture of the text that was copied. Paste only the text then.
  if (types.includes("text/plain") && types.includes("text/html")) return;
  for (const file of [...files].filter(({ type }) => type.startsWith("image/"))) {
    event.preventDefault();
    const reader = new FileReader();
    reader.onload = () => setPasted([...pasted, reader.result]);
    reader.readAsDataURL(file);
  }
}

const picture = (url) => html("img", { src: url, alt: "Pasted image" });

/** Set the images of the next message, and show a preview of each. A click on a preview removes the image. */
function setPasted(urls) {
  pasted = urls;
  const button = { type: "button", title: "Remove this image", "aria-label": "Remove this image" };
  const preview = (url, index) => {
    const onclick = () => {
      byId("message").focus();
      setPasted(urls.filter((_, other) => other !== index));
    };
    return html("button", { ...button, onclick }, picture(url));
  };
  byId("pasted").replaceChildren(...urls.map(preview));
}

/** Fill the list of models. After a failure, show the reason and disable sending. */
async function loadModels() {
  let failure = null;
  try {
    const { data } = await (await call("models", { headers: { "x-api-key": apiKey } })).json();
    if (!data.length) throw new Error(NO_MODEL);
    const current = byId("model").value;
    const options = data.map(({ id }) => Object.assign(new Option(id, id), { selected: id === current }));
    byId("model").replaceChildren(...options);
  } catch (error) {
    failure = error;
  }

  needsKey = failure?.status === 401;
  const keyProblem = apiKey ? "The API refused this key (401)." : "The API needs a valid key (401). Enter one here.";
  const text = needsKey ? keyProblem : (failure?.message ?? "");
  if (byId("chat-problem").textContent !== text) byId("chat-problem").textContent = text; // Each change is an alert.
  byId("chat-problem").hidden = !failure;
  setHidden("key-form", !needsKey && failure?.message !== NO_MODEL);
  setHidden("model", Boolean(failure));
  byId("send").disabled = Boolean(failure);
}

/** Show the user's message, stream the answer below it, and add both to the history if the answer completes. */
async function runTurn(text, images) {
  const parts = images.map((url) => ({ type: "image_url", image_url: { url } }));
  if (text) parts.push({ type: "text", text });
  const messages = [...history, { role: "user", content: images.length ? parts : text }];

  const question = html("p", { class: "question" }, images.map(picture), text);
  const answer = html("p", { class: "answer" });
  const turn = html("div", { class: "turn", "aria-busy": true }, question, answer);
  byId("turns").querySelector(".empty")?.remove();
  byId("message").value = "";
  setPasted([]);
  // An image has no height until it is decoded, so scroll on by its height then.
  for (const image of question.children) image.onload = () => (byId("turns").scrollTop += image.height);
  appendAndFollow(byId("turns"), turn);

  setRunning(new AbortController());
  try {
    const { served, isCut } = await streamAnswer(messages, (piece) => appendAndFollow(answer, piece));
    history = [...messages, { role: "assistant", content: answer.textContent }];
    if (isCut) appendAndFollow(turn, html("p", { class: "warning" }, "The answer was cut at its token limit."));
    appendAndFollow(turn, cacheSummary(served));
  } catch (error) {
    const reason = running.signal.aborted ? "Stopped" : error.message.replace(/\.$/, "");
    appendAndFollow(turn, problem(`${reason}. This turn is not kept.`));
    if (!running.signal.aborted) {
      // Put the failed message back, unless the user has begun another.
      byId("message").value ||= text;
      if (!pasted.length) setPasted(images);
    }
    if (error.status === 401 || error.status === 404) loadModels(); // The key or the served models have changed.
  } finally {
    turn.removeAttribute("aria-busy");
    setRunning(null);
  }
}

function setRunning(controller) {
  running = controller;
  setHidden("send", Boolean(running));
  setHidden("stop", !running);
}

/** Append a child, and keep the end of the chat in view unless the user has scrolled up. */
function appendAndFollow(parent, child) {
  const turns = byId("turns");
  const wasAtEnd = turns.scrollHeight - turns.scrollTop - turns.clientHeight < NEAR_END_PIXELS;
  const isNewTurn = parent === turns;
  parent.append(child);
  if (wasAtEnd || isNewTurn) turns.scrollTop = turns.scrollHeight;
}

/** Pass each piece of the answer to `onText`. Return its `segue` object (docs/api.md), and whether a limit cut it. */
async function streamAnswer(messages, onText) {
  const body = JSON.stringify({
    model: byId("model").value,
    messages,
    temperature: TEMPERATURE,
    max_tokens: byId("max-tokens").valueAsNumber,
    stream: true,
    stream_options: { include_usage: true },
  });
  const options = { method: "POST", body, headers: { "x-api-key": apiKey }, signal: running.signal };
  const response = await call("chat/completions", options);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();

  let served = null;
  let isCut = false;
  let unfinished = ""; // A read can end in the middle of a line of the server-sent events.
  for (let read = await reader.read(); !read.done; read = await reader.read()) {
    const lines = (unfinished + read.value).split("\n");
    unfinished = lines.pop();
    for (const line of lines.filter((each) => each.startsWith("data: {"))) {
      const chunk = JSON.parse(line.slice("data: ".length));
      if (chunk.error) throw new Error(chunk.error.message);
      if (chunk.choices[0]?.delta.content) onText(chunk.choices[0].delta.content);
      served = chunk.segue ?? served;
      isCut ||= chunk.choices[0]?.finish_reason === "length";
    }
  }
  if (!served) throw new Error("The stream ended before the answer was complete.");
  return { served, isCut };
}

/** Show where the prompt's KV cache came from. The API's `cached_tokens` includes the restored ones. */
function cacheSummary(served) {
  const tiers = Object.entries(served.restored_by_tier).map(([tier, { tokens }]) => [tier, tokens]);
  const onDevice = served.cached_tokens - served.restored_tokens;
  const restoredFrom = served.restored_tokens ? ` (${tiers.map(([tier]) => tier).join(", ")})` : "";
  const restoredColor = served.restored_tokens ? served.tier : "ram";
  const fromOfferMs = served.attempt_details?.[0].ttft_ms; // The other panels show this TTFT.
  const why = { class: "link", onclick: () => showDecision(served.request_id) };
  return html(
    "div",
    { class: "receipt", "data-request": served.request_id },
    bar({ device: onDevice, ...Object.fromEntries(tiers), computed: served.computed_tokens }),
    html(
      "p",
      {},
      legend("device", `${count(onDevice)} cached`),
      legend(restoredColor, `${count(served.restored_tokens)} restored${restoredFrom}`),
      legend("computed", `${count(served.computed_tokens)} computed`),
    ),
    html(
      "p",
      { class: "muted spread" },
      served.workers?.join(" → ") ?? "unknown worker",
      html("button", why, "Why this worker?"),
    ),
    html("p", { class: "muted" }, `TTFT ${duration(fromOfferMs)} from the offer, ${duration(served.ttft_ms)} at the ingress`),
  );
}
