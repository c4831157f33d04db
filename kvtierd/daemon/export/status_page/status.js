"use strict";
const $ = id => document.getElementById(id);
const NONE = "\u2013";
function el(tag, text, cls) {
  const e = document.createElement(tag);
  if (text !== undefined) e.textContent = text;
  if (cls) e.className = cls;
  return e;
}
function fill(id, nodes) { $(id).replaceChildren(...nodes); }
function percent(v) { return v === null || v === undefined ? NONE : (100 * v).toFixed(1) + " %"; }
function number(v, digits) { return v === null || v === undefined ? NONE : v.toLocaleString("en", {maximumFractionDigits: digits || 0}); }
function bytes(v) {
  if (v === null || v === undefined) return NONE;
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let i = 0;
  while (v >= 1024 && i < units.length - 1) { v /= 1024; i++; }
  return v.toFixed(i && v < 100 ? 1 : 0) + " " + units[i];
}
function seconds(v) { return v === null || v === undefined ? NONE : v < 1 ? Math.round(1000 * v) + " ms" : v.toFixed(1) + " s"; }
function when(at) { return new Date(1000 * at).toLocaleTimeString("en-GB"); }
const SVG = "http://www.w3.org/2000/svg";
function spark(ages, values, cls, top) {
  const svg = document.createElementNS(SVG, "svg");
  svg.setAttribute("viewBox", "0 0 240 100");
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("role", "img");
  for (const y of [0, 50, 100]) {
    const rule = document.createElementNS(SVG, "line");
    for (const [k, v] of [["x1", 0], ["x2", 240], ["y1", y], ["y2", y]]) rule.setAttribute(k, v);
    svg.append(rule);
  }
  let run = [];
  const flush = () => {
    if (run.length) {
      const line = document.createElementNS(SVG, "polyline");
      line.setAttribute("points", (run.length === 1 ? [run[0], run[0]] : run).join(" "));
      line.setAttribute("class", cls);
      svg.append(line);
    }
    run = [];
  };
  ages.forEach((age, i) => {
    if (values[i] === null) return flush();
    const x = 240 * (1 - Math.min(age, 3600) / 3600), y = 100 - 100 * Math.min(values[i] / top, 1);
    run.push(x.toFixed(1) + "," + y.toFixed(1));
  });
  flush();
  return svg;
}
function axis(labels, cls) {
  const div = el("div", undefined, cls);
  div.append(...labels.map(text => el("span", text)));
  return div;
}
function chart(history, key, title, top, format) {
  const figure = el("figure"), svg = spark(history.age_seconds, history[key], key, top);
  const caption = title + (history[key].some(v => v !== null) ? "" : " (no data yet)");
  svg.setAttribute("aria-label", caption);
  figure.append(el("figcaption", caption), axis([top, top / 2, 0].map(format), "y"), svg, axis(["60 min ago", "30 min ago", "now"], "x"));
  return figure;
}
function axisTop(values) {
  const peak = Math.max(1, ...values), step = 10 ** Math.floor(Math.log10(peak));
  return Math.ceil(peak / step) * step;
}
function row(cells) {
  const tr = el("tr");
  for (const [text, cls] of cells) {
    const td = el("td", undefined, cls);
    td.append(text instanceof Node ? text : String(text));
    tr.append(td);
  }
  return tr;
}
function card([name, value]) {
  const div = el("div");
  div.append(el("span", name, "dim"), el("b", value));
  return div;
}
function showGateway(g) {
  $("gateway-box").hidden = !g;
  if (!g) return;
  $("gateway-url").textContent = g.url;
  const models = (g.models || []).map(m => [m.role === "both" ? m.model : `${m.model} ${m.role}`, m.routed]);
  const empty = models.filter(([, routed]) => !routed).map(([name]) => name).join(", ");
  const lack = g.healthy_workers === 0 ? "has no healthy worker" : empty && `has no engine for ${empty}`;
  $("gateway-problem").textContent = g.up ? lack : g.problem || "is not up";
  fill("gateway", [["Healthy workers", g.healthy_workers], ...(models.length > 1 ? models : []), ["In flight", g.in_flight], ["Requests", g.requests],
    ["Failed (5xx)", g.failed], ["Rejected (queue)", g.rejected], ["Retries", g.retries]].map(([k, v]) => card([k, number(v)])));
}
function showCurve(c) {
  $("curve-box").hidden = !c;
  $("curve-summary").textContent = c ? c.summary : "";
  if (!c || !c.points.length) return fill("curve", []);
  const places = c.points.map(p => 3600 * (1 - p.factor / c.points.at(-1).factor));  // as ages, for spark
  const svg = spark(places, c.points.map(p => p.hit_rate), "L3 bound", 1), figure = el("figure");
  svg.append(...spark(places, c.points.map(p => p.lower_bound ? null : p.hit_rate), "L3", 1).querySelectorAll("polyline"));
  svg.setAttribute("aria-label", c.summary);
  const sizes = c.points.filter(p => p.factor % 1 === 0).map(p => bytes(p.pool_bytes) + (p.factor === 1 ? " (now)" : ""));
  figure.append(axis(["100 %", "50 %", "0 %"], "y"), svg, axis(sizes, "x"));
  fill("curve", [figure]);
}
const GOOD = {ready: "ok", joinable: "ok", failed: "bad", down: "bad"};
function showSsd(t) {
  $("ssd-box").hidden = !t;
  if (!t) return;
  $("ssd-state").textContent = t.state;
  $("ssd-state").className = GOOD[t.state] || "warn";
  $("ssd-why").textContent = t.reason;
  fill("ssd", t.capacity_bytes === null ? [] : [["SSD in use", bytes(t.used_bytes) + " of " + bytes(t.capacity_bytes)],
    ["Hits among DRAM's misses", percent(t.hit_rate)], ["Share of the pool's reads", percent(t.read_share)]].map(card));
  fill("disks", t.disks.map(d => row([[d.name], [bytes(d.size_bytes), "n"], [d.summary, d.off || d.healthy === false ? "bad" : ""]])));
}
function show(s) {
  document.title = "kvtierd " + s.node;
  $("node").textContent = s.node || "no plan yet";
  const known = s.cluster.master ? "follows " + s.cluster.master : "knows no master";
  const part = !s.cluster.role ? "single node" : s.cluster.role === "master" ? "master of the cluster" : known;
  $("about").textContent = "kvtierd " + s.version + " \u00b7 " + part + (s.cluster.paused ? " \u00b7 paused" : "");
  $("tier").textContent = s.tier.state.replace("_", " ");
  $("tier").className = GOOD[s.tier.state] || "warn";
  $("why").textContent = s.tier.reasons.join("; ");
  const h = s.history;
  fill("tiers", s.tiers.map(t => row([
    [t.name, "w"], [t.where, "dim"], [percent(t.hit_rate["1m"]), "n"], [percent(t.hit_rate["5m"]), "n"],
    [percent(t.hit_rate["1h"]), "n"], [percent(t.hit_rate_since_start), "n"]])));
  const cards = [];
  const p = s.pool;
  if (p) cards.push(["Pool in use", bytes(p.used_bytes) + " of " + bytes(p.capacity_bytes)], ["Keys", number(p.stored_keys)],
    ["Segments", number(p.segments)], ["Evicted keys per second", number(p.evicted_keys_per_second, 1)],
    ["Pool turnovers per hour", number(p.turnovers_per_hour, 2)], ["Failed allocations, last minute", number(p.failed_allocations)]);
  if (p && p.hung_seconds > 5) cards.push(["MetaService silent for", seconds(p.hung_seconds)]);
  if (!p) cards.push(["Pool in use", s.cluster.master && s.cluster.role !== "master" ? "see " + s.cluster.master : NONE]);
  cards.push(["Prompt tokens from cache", number(s.saved_tokens)]);
  fill("pool", cards.map(card));
  showSsd(s.ssd);
  showGateway(s.gateway);
  const charts = s.tiers.map(t => chart(h, t.name, t.name + " hit rate, " + t.where, 1, v => 100 * v + " %"));
  if (p) charts.push(chart(h, "evicted", "Evicted keys per second", axisTop(h.evicted), v => number(v, 1)));
  fill("charts", charts);
  const engines = new Map(s.engines.map(e => [e.unit, e]));
  fill("units", s.units.map(u => {
    const e = engines.get(u.id) || {};
    const remarks = [u.reason, e.problem, e.registered === false ? "not registered with the MetaService" : "", e.l3_detached ? "L3 detached" : "",
      e.l3_load_p95_seconds > 1 ? "a load from L3 takes " + seconds(e.l3_load_p95_seconds) : "",
      e.l3_saving_requests ? number(e.l3_saving_requests) + " finished requests are still saving to L3" : ""];
    return row([[u.id, "w"], [u.state, "w " + (GOOD[u.state] || (u.state === "stopped" || u.state === "planned" ? "dim" : "warn"))],
      [number(u.restarts), "n"], [number(e.running), "n"], [number(e.waiting), "n"], [seconds(e.ttft_p50_seconds), "n"],
      [seconds(e.ttft_p95_seconds), "n"], [number(e.failed_loads), "n"], [remarks.filter(Boolean).join("; "), "dim"]]);
  }));
  showCurve(s.curve);
  $("benefit-box").hidden = !s.benefits.length;
  fill("benefits", s.benefits.map(b => row([[b.unit, "w"], [b.summary, {pays: "ok", harms: "bad"}[b.verdict] || "dim"], [b.advice]])));
  $("problem-box").hidden = !s.problems.length;
  fill("problems", s.problems.map(t => el("li", t)));
  fill("events", s.events.slice().reverse().map(e => row([[when(e.at), "w dim"],
    [e.severity, "w " + ({error: "bad", warning: "warn"}[e.severity] || "dim")], [e.unit, "w"], [e.message]])));
  $("fresh").textContent = "as of " + when(s.at) + (s.age_seconds !== null && s.age_seconds > 10 ? ", figures " + s.age_seconds.toFixed(0) + " s old" : "");
  $("fresh").className = s.age_seconds !== null && s.age_seconds > 10 ? "warn" : "dim";
}
async function poll() {
  try {
    const answer = await fetch("/status.json", {cache: "no-store", signal: AbortSignal.timeout(5000)});
    if (!answer.ok) throw new Error("status " + answer.status);
    show(await answer.json());
  } catch (error) {
    $("fresh").textContent = "kvtierd does not answer: these figures are stale";
    $("fresh").className = "bad";
  }
  setTimeout(poll, document.hidden ? 15000 : 2000);
}
poll();
