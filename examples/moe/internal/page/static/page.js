// The live page. Text from users, the model and the server enters the document only as text nodes.

const POLL_MS = 500;
const POLL_TIMEOUT_MS = 10000;
const NOT_HELD = -1;

const $ = (id) => document.getElementById(id);

function element(tag, className = "", ...children) {
  const node = document.createElement(tag);
  node.className = className;
  node.append(...children);
  return node;
}

// setText leaves equal text alone, so that a selection in it survives and a screen reader does not repeat it.
function setText(node, text, className = node.className) {
  if (node.textContent !== String(text)) node.textContent = text;
  node.className = className;
}

// resize gives a node n children, and returns them.
function resize(parent, n, make) {
  while (parent.children.length > n) parent.lastChild.remove();
  while (parent.children.length < n) parent.append(make());
  return parent.children;
}

// Chat

let conversation = [];
let answering = null; // the AbortController of the open request

// serverEvents yields the JSON values of a stream of server-sent events.
async function* serverEvents(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) throw new Error("The connection ended before the answer did.");
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      if (line === "data: [DONE]") return;
      if (line.startsWith("data: ")) yield JSON.parse(line.slice("data: ".length));
    }
  }
}

// appendInView adds to the chat, and follows its end unless the user has scrolled away.
function appendInView(parent, content) {
  const log = $("messages");
  const atEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
  parent.append(content);
  if (atEnd) log.scrollTop = log.scrollHeight;
}

async function streamAnswer(messages, answer, signal) {
  const response = await fetch("v1/chat/completions", {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ messages, stream: true, temperature: 0.7 }),
    signal,
  });
  if (!response.ok) {
    const body = await response.json().catch(() => null);
    throw new Error(body?.error?.message ?? `The server answered HTTP ${response.status}.`);
  }
  for await (const chunk of serverEvents(response.body)) {
    if (chunk.error) throw new Error(chunk.error.message);
    const text = chunk.choices[0]?.delta?.content;
    if (text) appendInView(answer, text);
  }
}

function setAnswering(controller) {
  if (document.activeElement === $(controller ? "send" : "stop")) $("prompt").focus(); // that button is about to be disabled
  answering = controller;
  $("send").disabled = controller !== null;
  $("stop").disabled = controller === null;
  $("messages").ariaBusy = String(controller !== null);
}

async function send(event) {
  event.preventDefault();
  const content = $("prompt").value;
  if (answering || !content.trim()) return;
  const log = $("messages"), turns = conversation, question = { role: "user", content };
  const asked = element("p", "user", content), answer = element("p", "assistant");
  asked.dir = answer.dir = "auto";
  log.append(asked, answer);
  log.scrollTop = log.scrollHeight;
  $("prompt").value = "";
  setAnswering(new AbortController());
  try {
    await streamAnswer([...turns, question], answer, answering.signal);
  } catch (error) {
    if (error.name !== "AbortError") {
      appendInView(log, element("p", "bad", error.message));
      if (!answer.textContent && !$("prompt").value.trim()) $("prompt").value = content; // to be sent again
    }
  }
  if (answer.textContent) turns.push(question, { role: "assistant", content: answer.textContent });
  else answer.remove();
  setAnswering(null);
}

$("form").addEventListener("submit", send);
$("stop").addEventListener("click", () => answering?.abort());
$("reset").addEventListener("click", () => {
  answering?.abort();
  conversation = [];
  $("messages").replaceChildren();
  $("prompt").focus();
});
$("prompt").addEventListener("keydown", (event) => {
  if (event.isComposing) return;
  if (event.key === "Enter" && !event.shiftKey) send(event);
  if (event.key === "Escape") answering?.abort();
});

// Ranks

function stateOf({ problem, placement }) {
  if (problem) return [`Not serving: ${problem}`, "bad"];
  if (placement.survives_failure) return ["Serving, and can survive the loss of any worker", "good"];
  if (placement.busy) return ["Serving, and repairing replicas", "warn"];
  return ["Serving, but some experts have only one replica", "warn"];
}

function showRanks(status) {
  setText($("model"), status.model);
  setText($("state"), ...stateOf(status));
  setText($("summary"), `Epoch ${status.epoch}, placement ${status.placement.version}. Requests: ${status.running} running, ${status.waiting} waiting.`);
  setText($("restored"), `Tokens of lost KV caches: ${status.restored_tokens} restored from the store, ${status.recomputed_tokens} recomputed.`);
  const rows = resize($("ranks"), status.workers.length, () => element("tr"));
  status.workers.forEach((w, i) => {
    const [state, className] = w.ready ? ["serving", "good"] : w.pid ? ["starting", "warn"] : ["down", "bad"];
    const counts = [w.joined_epoch, w.requests, w.experts, w.storage_reads].map((n) => (w.ready ? n ?? 0 : "–"));
    const values = [w.rank, state, w.pid || "–", ...counts];
    const cells = resize(rows[i], values.length, () => element("td"));
    values.forEach((value, j) => setText(cells[j], value, j === 1 ? className : ""));
  });
}

// Tokens per second

function shape(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

// axisTop returns a round, even number that is at least n.
function axisTop(n) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(n, 10)));
  return unit * [1, 2, 4, 6, 8, 10].find((k) => k * unit >= n);
}

function showRate({ tokens, until, events }) {
  const svg = $("rate"), left = 42, right = svg.clientWidth - 6, top = 16, bottom = svg.clientHeight - 18;
  const seconds = tokens.length, most = axisTop(Math.max(...tokens));
  const x = (ago) => right - ((right - left) * ago) / seconds;
  const y = (rate) => bottom - ((bottom - top) * rate) / most;
  const label = (x, y, anchor, text) => shape("text", { x, y, "text-anchor": anchor }, text);
  const parts = [label(left, bottom + 14, "start", `${seconds} s ago`), label(right, bottom + 14, "end", "now")];
  for (const rate of [0, most / 2, most]) {
    parts.push(shape("line", { class: "grid", x1: left, x2: right, y1: y(rate), y2: y(rate) }), label(left - 5, y(rate) + 4, "end", rate));
  }
  parts.push(shape("polyline", { points: tokens.map((n, i) => `${x(seconds - i - 0.5)},${y(n)}`).join(" ") }));
  const losses = [];
  for (const e of events) {
    const className = { worker_exited: "failure", repaired: "repair" }[e.event];
    const at = x(Math.max(0, until - Date.parse(e.time) / 1000));
    if (!className || at < left) continue;
    parts.push(shape("line", { class: className, x1: at, x2: at, y1: top, y2: bottom }));
    if (className === "failure") losses.push({ at, rank: e.rank });
  }
  // A label ends at its line, so each one absorbs the earlier failures that it would cover.
  while (losses.length) {
    const { at, rank: last } = losses.pop(), ranks = [last];
    while (losses.length && at - losses.at(-1).at < 60 + 20 * ranks.length) {
      const { rank } = losses.pop();
      if (!ranks.includes(rank)) ranks.push(rank);
    }
    ranks.sort((a, b) => a - b);
    parts.push(label(at, top - 5, "end", `${ranks.length > 1 ? "ranks" : "rank"} ${ranks.join(", ")} lost`));
  }
  svg.replaceChildren(...parts);
  svg.ariaLabel = `${tokens.at(-1)} tokens in the last second`;
}

function describe(e) {
  const seconds = ((e.duration_ms ?? 0) / 1000).toFixed(1);
  switch (e.event) {
    case "worker_ready": return [`rank ${e.rank} serves, ${seconds} s after its start`, ""];
    case "repaired": return [`replicas repaired in ${seconds} s`, "good"];
    case "paused": return ["requests wait: some experts have no live replica", "warn"];
    default: return [e.message, "bad"];
  }
}

function showEvents({ events }) {
  const items = resize($("events"), events.length, () => element("li"));
  events.forEach((e, i) => {
    const [text, className] = describe(e);
    setText(items[events.length - 1 - i], `${new Date(e.time).toLocaleTimeString()} ${text}`, className);
  });
}

// Heat map

// drawMap draws one rank's loads, which are by layer and expert. replicas counts those of all ranks in the same way.
function drawMap(canvas, loads, replicas, busiest) {
  const layers = replicas.length, experts = replicas[0].length, style = getComputedStyle(canvas);
  const [idle, busy, single] = ["--idle", "--busy", "--bad"].map((name) => style.getPropertyValue(name));
  const cell = Math.max(1, Math.round((canvas.clientWidth * devicePixelRatio) / experts)), side = cell > 4 ? cell - 1 : cell;
  canvas.width = experts * cell;
  canvas.height = layers * cell;
  const c = canvas.getContext("2d");
  loads.forEach((row, layer) => row.forEach((load, expert) => {
    if (load === NOT_HELD) return;
    for (const [colour, alpha] of [[idle, 1], [busy, load / busiest]]) {
      c.fillStyle = colour;
      c.globalAlpha = alpha;
      c.fillRect(expert * cell, layer * cell, side, side);
    }
    if (replicas[layer][expert] > 1) return;
    c.fillStyle = single;
    c.globalAlpha = 1;
    c.beginPath();
    c.arc(expert * cell + side / 2, layer * cell + side / 2, side / 3.5, 0, 2 * Math.PI);
    c.fill();
  }));
}

function showExperts({ loads, placement }) {
  $("copy").hidden = !placement.planned_bytes;
  $("copy").value = placement.fetched_bytes / (placement.planned_bytes || 1);
  const ranks = loads.map((layers) => layers ?? []);
  const widest = ranks.reduce((a, b) => (b.length > a.length ? b : a));
  const replicas = widest.map((row, layer) => row.map((_, expert) => ranks.filter((r) => (r[layer]?.[expert] ?? NOT_HELD) !== NOT_HELD).length));
  const held = ranks.map((layers) => layers.flat().filter((load) => load !== NOT_HELD));
  const sum = (values) => values.reduce((a, b) => a + b, 0);
  const total = sum(held.flat()), busiest = held.flat().reduce((a, b) => Math.max(a, b), 1);
  const figures = resize($("maps"), widest.length ? ranks.length : 0, () => element("figure", "", element("figcaption"), element("canvas")));
  [...figures].forEach(({ children: [caption, canvas] }, rank) => {
    const share = total ? `, ${Math.round((100 * sum(held[rank])) / total)}% of the load` : "";
    setText(caption, ranks[rank].length ? `Rank ${rank}: ${held[rank].length} experts${share}` : `Rank ${rank} does not serve`);
    canvas.role = "img";
    canvas.ariaLabel = `Heat map of rank ${rank}`;
    drawMap(canvas, ranks[rank], replicas, busiest);
  });
}

async function fetchStatus() {
  try {
    const response = await fetch("status", { signal: AbortSignal.timeout(POLL_TIMEOUT_MS) });
    return response.ok ? await response.json() : null;
  } catch {
    return null;
  }
}

async function poll() {
  const status = document.hidden ? undefined : await fetchStatus();
  setTimeout(poll, POLL_MS);
  if (status === null) setText($("state"), "The server does not answer. Trying again…", "bad");
  if (status) for (const show of [showRanks, showRate, showEvents, showExperts]) show(status);
}

poll();
