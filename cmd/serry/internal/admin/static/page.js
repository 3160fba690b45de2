// The status page of a master. Names and keys come from users, so they are only ever set as textContent.
"use strict";

const $ = selector => document.querySelector(selector);
const count = n => n.toLocaleString("en-US");
const counted = (n, thing) => `${count(n)} ${thing}${n === 1 ? "" : "s"}`;
const percent = (part, whole) => whole ? `${(100 * part / whole).toFixed(1)} %` : "–";
const sum = (list, field) => list.reduce((total, item) => total + item[field], 0);

function bytes(n) {
  let unit = 0;
  for (; n >= 1024; unit++) n /= 1024;
  return unit ? `${n.toFixed(1)} ${"KMGTPE"[unit - 1]}iB` : `${n} B`;
}

function duration(seconds) {
  const [size, unit] = [[86400, "day"], [3600, "hour"], [60, "minute"]].find(([size]) => seconds >= 2 * size) ?? [1, "second"];
  return counted(Math.floor(seconds / size), unit);
}

// setText leaves unchanged text alone, so that a selection survives a refresh.
function setText(element, text, className = element.className) {
  if (element.textContent !== text) element.textContent = text;
  element.className = className;
}

// fill gives a table body its rows. A cell is a text, or a text and a class.
function fill(body, rows) {
  while (body.rows.length > rows.length) body.deleteRow(-1);
  rows.forEach((cells, i) => {
    const row = body.rows[i] ?? body.insertRow();
    cells.forEach((cell, j) => setText(row.cells[j] ?? row.insertCell(), ...(Array.isArray(cell) ? cell : [cell, ""])));
  });
}

const number = text => [text, "number"];

function card(id, figure, note) {
  setText($(`#${id} .figure`), figure);
  setText($(`#${id} .note`), note);
}

function showTier(id, segments) {
  const size = sum(segments, "size"), used = sum(segments, "used");
  card(id, size ? bytes(used) : "None", size ? `${percent(used, size)} of ${bytes(size)} in ${counted(segments.length, "segment")}` : "");
  $(`#${id} progress`).value = size ? used / size : 0;
}

function showSegments(segments) {
  const present = segments.filter(s => s.state !== "away");
  showTier("memory", present.filter(s => !s.disk));
  showTier("disk", present.filter(s => s.disk));
  segments.sort((a, b) => a.name.localeCompare(b.name) || a.disk - b.disk || a.id.localeCompare(b.id));
  fill($("#segments"), segments.map(s => [
    s.name || s.id, s.disk ? `disk ${s.path ?? ""}`.trim() : "memory",
    [s.error ? `${s.state}: ${s.error}` : s.state, {ok: "good", away: "bad", failing: "bad"}[s.state] ?? "warn"], s.address, number(bytes(s.size)),
    ...[percent(s.used, s.size), count(s.copies), s.disk ? "–" : percent(s.fragmented, s.size)].map(text => number(s.state === "away" ? "–" : text)),
  ]));
  setText($("#segments-note"), segments.length ? "" : "No client contributes memory yet. Start one with: serry store serve");
}

function showTenants(tenants) {
  fill($("#tenants"), tenants.map(t => [t.name, number(count(t.objects)), number(bytes(t.used)), number(t.quota ? bytes(t.quota) : "none")]));
  const list = $("#tenant-names");
  if (list.options.length !== tenants.length || tenants.some((t, i) => list.options[i].value !== t.name)) {
    list.replaceChildren(...tenants.map(t => new Option("", t.name)));
  }
}

const events = {
  puts: "Puts", puts_waited: "Put calls that waited for space", puts_refused: "Puts refused", memory_hits: "Gets from memory",
  disk_hits: "Gets from a disk", misses: "Gets that missed", removes: "Removals", evictions: "Evictions from memory",
  disk_evictions: "Evictions from disks", offloads: "Stripes written to a disk", promotions: "Stripes promoted to memory",
  restores: "Stripes copied between clients", corrupt_copies: "Corrupt copies", segments_given_up: "Absent segments given up",
  drain_evictions: "Objects evicted by drains", version_refusals: "Connections refused for their version",
};
let recent = []; // the statuses of the last 10 seconds

function showCounters(pool) {
  recent = [...recent.filter(old => old.id === pool.id && old.uptime_ns < pool.uptime_ns && old.uptime_ns >= pool.uptime_ns - 11e9), pool];
  const c = pool.counters, seconds = (pool.uptime_ns - recent[0].uptime_ns) / 1e9;
  const rate = name => seconds ? count(Math.round(10 * Math.max(0, c[name] - recent[0].counters[name]) / seconds) / 10) : "–";
  fill($("#activity"), Object.entries(events).map(([name, label]) => [label, number(count(c[name])), number(rate(name))]));
  const gets = c.memory_hits + c.disk_hits + c.misses, tests = c.exists_hits + c.exists_misses;
  card("hits", percent(c.memory_hits + c.disk_hits, gets),
    (gets ? `${percent(c.memory_hits, gets)} memory, ${percent(c.disk_hits, gets)} disk` : "No gets yet") +
    (tests ? `\n${percent(c.exists_hits, tests)} of exists calls hit` : ""));
  card("evictions", count(c.evictions), `${bytes(c.evicted_bytes)} from memory`);
}

function showState(pool, segments) {
  const troubled = segments.filter(s => s.state === "away" || s.state === "slow").length;
  const failing = segments.filter(s => s.error).length, r = pool.recovery;
  if (pool.certificate_error) setText($("#state"), `Renew its certificate: ${pool.certificate_error}`, "bad");
  else if (pool.role === "standby") setText($("#state"), "Standby: another master leads this pool", "warn");
  else if (pool.role === "stale") setText($("#state"), "Refusing all calls: its state is an older copy; see the master's log", "warn");
  else if (pool.state_error) setText($("#state"), `Cannot write its state, so mounts and some removals fail: ${pool.state_error}`, "bad");
  else if (r) setText($("#state"), `Recovering: ${r.mounted} of ${counted(r.segments, "segment")} mounted, ${count(r.copies)} copies reported`, "warn");
  else if (failing) setText($("#state"), `Leader, with ${counted(failing, "failing disk")}`, "bad");
  else if (pool.refused) setText($("#state"), `Leader, refusing ${counted(pool.refused.length, "client")} of another protocol version`, "warn");
  else if (troubled) setText($("#state"), `Leader, with ${counted(troubled, "segment")} away or slow`, "warn");
  else setText($("#state"), "Leader", "good");
  setText($("#address"), pool.role === "standby" ? pool.address :
    `${pool.address}, ${counted(pool.clients, "client")}, leading for ${duration(pool.uptime_ns / 1e9)}`);
}

function showRefused(peers) {
  $("#refusals").hidden = !peers.length;
  fill($("#refused"), peers.map(p => [p.name, p.host, number(String(p.version))]));
}

async function get(path, timeout) {
  const response = await fetch(path, {signal: AbortSignal.timeout(timeout)});
  const body = await response.json();
  if (!response.ok) throw new Error(body.error_message);
  return body;
}

async function refresh() {
  const pool = await get("api/v1/status", 10_000).catch(() => null);
  setTimeout(refresh, 1000);
  $("main").classList.toggle("stale", !pool);
  if (!pool) return setText($("#state"), "The master does not answer; trying again", "bad");
  showState(pool, pool.segments ?? []);
  showSegments(pool.segments ?? []);
  showRefused(pool.refused ?? []);
  showTenants(pool.tenants ?? []);
  showCounters(pool);
  card("objects", count(pool.objects),
    `${count(pool.soft_pinned)} soft and ${count(pool.hard_pinned)} hard pins\n${count(pool.under_replicated)} short of replicas`);
}

let searches = 0;

async function search(event) {
  event.preventDefault();
  const text = $("#pattern").value, mine = ++searches;
  const pattern = $("#regexp").checked ? text : text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");
  setText($("#found"), "Searching…", "note");
  const result = await get("api/v1/objects?" + new URLSearchParams({tenant_id: $("#tenant").value, pattern}), 60_000).catch(error => ({error}));
  if (mine !== searches) return;
  const objects = result.data ?? [];
  const holders = (o, disk) => [...new Set((o.copies ?? []).filter(c => c.disk === disk).map(c => c.segment))].join(", ") || "–";
  fill($("#keys"), objects.map(o => [[o.key_text, "key"], number(bytes(o.size)), o.pin, holders(o, false), holders(o, true)]));
  $("#results").hidden = !objects.length;
  if (result.error) setText($("#found"), result.error.message, "note bad");
  else setText($("#found"), counted(objects.length, "key") + (result.more ? "; more match, so narrow the search" : ""));
}

$("#search").addEventListener("submit", search);
refresh();
