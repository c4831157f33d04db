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
function unitName(id) { return id.replace(/^kvtier-/, ""); }
const SVG = "http://www.w3.org/2000/svg";
// Draws the values at their places, which go from 0 on the left to 1 on the right.
function spark(places, values, cls, top) {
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
  places.forEach((place, i) => {
    if (values[i] === null) return flush();
    const x = 240 * place, y = 100 - 100 * Math.min(values[i] / top, 1);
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
// The minutes that hold all figures: an even number, so that the middle of the axis is a whole one.
function spanMinutes(history, keys) {
  const ages = history.age_seconds.filter((_, i) => keys.some(key => history[key][i] !== null));
  return 2 * Math.ceil(Math.max(1, ...ages) / 120);
}
function chart(history, minutes, key, title, top, format) {
  const figure = el("figure"), svg = spark(history.age_seconds.map(age => 1 - age / (60 * minutes)), history[key], key, top);
  const caption = title + (history[key].some(v => v !== null) ? "" : " (no data yet)");
  svg.setAttribute("aria-label", caption);
  figure.append(el("figcaption", caption), axis([top, top / 2, 0].map(format), "y"), svg, axis([`${minutes} min ago`, `${minutes / 2} min ago`, "now"], "x"));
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
function modelName(m) { return m.role === "both" ? m.model : `${m.model} ${m.role}`.trim(); }
function gatewayProblem(g, routing) {
  if (g && !g.up) return "the gateway is not up" + (g.problem && ": " + g.problem);
  if (g?.healthy_workers === 0) return "the gateway has no healthy worker";
  const empty = (g?.models || routing?.counts || []).filter(m => m.role && !m.routed).map(modelName).join(", ");
  return empty && "the gateway has no engine for " + empty;
}
function otherNodes(s, what, names) {
  const others = names.filter(name => name !== s.node);
  const more = others.length > 5 ? ` and ${others.length - 5} more` : "";
  return others.length && `${what}: ${others.slice(0, 5).join(", ")}${more} (see Nodes)`;
}
// A node without a mark of maintenance has an empty one.
function isOut(n) { return Boolean(n.maintenance.text); }
function clusterNotes(s) {
  const c = s.cluster_status;
  if (!c) return [];
  const stopped = c.nodes.filter(n => n.stopped && !isOut(n)).map(n => n.name);
  // This node's own notes name the hosts that are out.
  const out = c.nodes.filter(isOut).map(n => n.name);
  return [...c.notes, otherNodes(s, "other nodes are paused, or have a change to finish", c.nodes_with_notes.filter(name => !out.includes(name))),
    otherNodes(s, "stopped on purpose", stopped)].filter(Boolean);
}
function faultOf(p) { return p.cluster_wide ? [p.code, p.unit, p.subject].join() : p.text; }
function showProblems(s) {
  const c = s.cluster_status;
  // The only problem of such a node says that it was stopped.
  const takenOut = (c?.nodes || []).filter(n => n.stopped && n.state === "no-answer").map(n => n.name);
  const others = (c?.nodes || []).filter(n => n.name !== s.node && !takenOut.includes(n.name));
  // The cause may lie on another node, so its worst problem comes here too, unless this node has the same.
  const here = s.problem_records.map(faultOf);
  const causes = others.filter(n => n.problem_records.length && !here.includes(faultOf(n.problem_records[0]))).slice(0, 3).map(n => `${n.name}: ${n.problems[0]}`);
  const elsewhere = otherNodes(s, "other nodes need attention", (c?.nodes_with_problems || []).filter(name => !takenOut.includes(name)));
  const problems = [...s.problems, ...causes, gatewayProblem(s.gateway, s.routing), elsewhere].filter(Boolean);
  fill("problems", problems.map(text => el("li", text)));
  const notes = [...s.notes.concat(clusterNotes(s)).map(text => "note: " + text), ...s.ignored_figures.map(text => "ignored figure: " + text)];
  fill("notes", notes.map(text => el("li", text)));
  $("well").hidden = problems.length > 0;
  $("well").textContent = s.cluster.role && !s.cluster_status ? "None on this node." : "None.";
}
// The cluster's table has the engines of all nodes, but is some seconds older.
function showModels(s) {
  const models = s.cluster.role && s.cluster_status?.models.length ? s.cluster_status.models : s.models;
  $("model-box").hidden = !models.length;
  fill("models", models.map(m => {
    const failed = m.requests === null ? null : m.failures.reduce((sum, f) => sum + f.requests, 0);
    const classes = m.failures.map(f => `${f.status}: ${number(f.requests)}`).join(", ");
    const colour = m.outage ? "bad" : "";
    return row([[m.model || `no served model, at ${m.gateway}`, m.model ? colour : colour || "dim"],
      [m.engines === null ? NONE : `${m.ready_engines} of ${m.engines}`, "n"], [number(m.requests), "n"], [number(failed), "n " + colour],
      [seconds(m.ttft_p50_seconds), "n wide"], [seconds(m.ttft_p95_seconds), "n wide"],
      [(m.outage ? "OUTAGE " : "") + classes, "why " + (colour || "dim")]]);
  }));
}
function rateBase(tier) { return tier.name === "L1" ? "of all tokens" : "of the rest"; }
function nodeCells(n) {
  const kind = n.witness ? " (witness)" : n.voter ? "" : " (observer)";
  return [[n.name + (n.this_node ? " (here)" : ""), "w"], [(n.role || NONE) + kind, "w"]];
}
function showAwaitedNodes(nodes) {
  $("cluster").textContent = "";
  $("more-nodes").textContent = "";
  fill("nodes", nodes.map(n => row([...nodeCells(n), ["being asked", "w dim"], ["?", "n"], ["?", "n"], ["", "why"]])));
}
function showNodes(s) {
  const c = s.cluster_status;
  $("node-box").hidden = !s.cluster.role;
  if (!c) return showAwaitedNodes(s.awaited_nodes);
  const rates = c.tiers.filter(t => t.hit_rate !== null).map(t => `${t.name} ${percent(t.hit_rate)} ${rateBase(t)}`).join(", ");
  const partial = c.nodes.some(n => n.engines_planned === null) ? " (without the nodes whose figures are unknown)" : "";
  $("cluster").textContent = rates && `Hit rate since the engines started: ${rates}${partial}`;
  fill("nodes", c.nodes.map(n => {
    const none = n.engines_planned === null && !n.stopped && !isOut(n) ? "?" : NONE;
    const pool = bytes(n.pool_bytes) + (n.pool_bytes === n.planned_pool_bytes ? "" : " of " + bytes(n.planned_pool_bytes));
    const state = n.stopped && n.state !== "maintenance" ? "stopped" : n.state;
    const remarks = el("div");
    remarks.append(...n.problems.map(text => el("div", text)), ...n.notes.map(text => el("div", "note: " + text, "warn")));
    return row([...nodeCells(n),
      [state.replace("-", " "), "w " + (GOOD[state] || "warn")], [n.engines_planned ? `${n.engines_ready} of ${n.engines_planned}` : none, "n"],
      [n.planned_pool_bytes ? pool : none, "n"], [remarks.hasChildNodes() ? remarks : "", "why"]]);
  }));
  $("more-nodes").textContent = c.more_nodes ? `${c.more_nodes} more: kvtierctl status --cluster --json lists all.` : "";
}
function showWorkers(routing, here) {
  const order = w => [w.model, w.role, w.node, w.unit].join(" ");
  const workers = [...routing?.workers || []].sort((a, b) => order(a).localeCompare(order(b), "en", {numeric: true}));
  fill("workers", workers.map(w => row([[w.model || NONE], [w.role || NONE, "w"], [unitName(w.unit), "w"], [w.node, "w"],
    [w.state, "w " + (GOOD[w.state] || "warn")], [number(w.requests), "n wide"], [w.reason, "why dim"]])));
  const more = routing?.more_workers ? `${routing.more_workers} more: kvtierctl status lists all.` : "";
  $("more-workers").textContent = here ? more : `These are this node's workers. The page of node ${routing.nodes[0]} lists all.`;
}
// `g` holds the figures of a gateway on this node; `routing` is there on every node with engines behind one.
function showGateway(g, routing) {
  $("gateway-box").hidden = !g && !routing;
  if (!g && !routing) return;
  showWorkers(routing, Boolean(g));
  $("gateway-url").textContent = g ? g.url : `Runs on: ${routing.nodes.join(", ")}`;
  if (!g) return fill("gateway", routing.counts.map(c => card([`Engines in: ${modelName(c) || "others"}`, `${c.routed} of ${c.engines}`])));
  fill("gateway", [["Healthy workers", g.healthy_workers], ["In flight", g.in_flight], ["Requests in all", g.requests],
    ["Failed (5xx) in all", g.failed], ["Rejected (queue) in all", g.rejected], ["Retries in all", g.retries]].map(([k, v]) => card([k, number(v)])));
}
function showCurve(c) {
  $("curve-box").hidden = !c;
  $("curve-summary").textContent = c ? c.summary : "";
  if (!c || !c.points.length) return fill("curve", []);
  const places = c.points.map(p => p.factor / c.points.at(-1).factor);
  const svg = spark(places, c.points.map(p => p.hit_rate), "L3 bound", 1), figure = el("figure");
  svg.append(...spark(places, c.points.map(p => p.lower_bound ? null : p.hit_rate), "L3", 1).querySelectorAll("polyline"));
  svg.setAttribute("aria-label", c.summary);
  const sizes = c.points.filter(p => p.factor % 1 === 0).map(p => bytes(p.pool_bytes) + (p.factor === 1 ? " (now)" : ""));
  figure.append(axis(["100 %", "50 %", "0 %"], "y"), svg, axis(sizes, "x"));
  fill("curve", [figure]);
}
const GOOD = {ready: "ok", joinable: "ok", ok: "ok", in: "ok", failed: "bad", down: "bad", problems: "bad", "no-answer": "bad"};
const POOL = {down: "The pool is down.", meta_up: "The pool is not ready.",
  pool_ready: "The pool is ready, but accepts no new clients.", joinable: "The pool is ready.", unknown: "The state of the pool is not known."};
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
  $("emulated").hidden = !s.emulated && !s.cluster_status?.emulated;
  const known = s.cluster.master ? "follows " + s.cluster.master : "knows no master";
  const part = !s.cluster.role ? "single node" : s.cluster.role === "master" ? "master of the cluster" : known;
  $("about").textContent = "kvtierd " + s.version + " \u00b7 " + part + (s.cluster.paused ? " \u00b7 paused" : "");
  const poolState = s.tier.why_unknown ? "unknown" : s.tier.state;
  $("tier").textContent = POOL[poolState] || `The pool is ${poolState}.`;
  $("tier").className = GOOD[poolState] || "warn";
  fill("why", [s.tier.why_unknown, ...s.tier.reasons].filter(Boolean).map(text => el("li", text)));
  const h = s.history;
  fill("tiers", s.tiers.map(t => row([
    [t.name, "w"], [t.where, "dim wide"], [percent(t.hit_rate["1m"]), "n"], [percent(t.hit_rate["5m"]), "n"],
    [percent(t.hit_rate["1h"]), "n"], [percent(t.hit_rate_since_start), "n"]])));
  const cards = [];
  const p = s.pool;
  if (p) cards.push(["Pool in use", bytes(p.used_bytes) + " of " + bytes(p.capacity_bytes)], ["Keys", number(p.stored_keys)],
    ["Segments", number(p.segments)], ["Evicted keys per second", number(p.evicted_keys_per_second, 1)],
    ["Pool turnovers per hour", number(p.turnovers_per_hour, 2)], ["Failed allocations, last minute", number(p.failed_allocations)]);
  if (p && p.hung_seconds > 5) cards.push(["MetaService silent for", seconds(p.hung_seconds)]);
  const c = s.cluster_status;
  if (!p) cards.push(["Pool in use", c?.pool_capacity_bytes ? bytes(c.pool_used_bytes) + " of " + bytes(c.pool_capacity_bytes) : NONE]);
  cards.push(["Prompt tokens from cache", number(s.saved_tokens)]);
  fill("pool", cards.map(card));
  showModels(s);
  showSsd(s.ssd);
  showNodes(s);
  showGateway(s.gateway, s.routing);
  const minutes = spanMinutes(h, [...s.tiers.map(t => t.name), "evicted"]);
  $("span").textContent = minutes < 60 ? `Last ${minutes} minutes` : "Last hour";
  const charts = s.tiers.map(t => chart(h, minutes, t.name, `${t.name}, ${t.where}: hits as a share ${rateBase(t)}`, 1, v => 100 * v + " %"));
  if (p) charts.push(chart(h, minutes, "evicted", "Evicted keys per second", axisTop(h.evicted), v => number(v, 1)));
  fill("charts", charts);
  const engines = new Map(s.engines.map(e => [e.unit, e]));
  fill("units", s.units.map(u => {
    const e = engines.get(u.id) || {};
    const remarks = [u.reason, u.stale ? "it runs with older settings" : "", e.problem, e.registered === false ? "not registered with the MetaService" : "", e.l3_detached ? "L3 detached" : "",
      e.l3_load_p95_seconds > 1 ? "a load from L3 takes " + seconds(e.l3_load_p95_seconds) : "",
      e.l3_saving_requests ? number(e.l3_saving_requests) + " finished requests are still saving to L3" : ""];
    const figures = [number(u.automatic_restarts), number(e.running), number(e.waiting), seconds(e.ttft_p50_seconds),
      seconds(e.ttft_p95_seconds), number(e.failed_loads)];
    return row([[unitName(u.id), "w"], [u.suspended ? "standby" : u.state, "w " + (GOOD[u.state] || (u.state === "stopped" || u.state === "planned" ? "dim" : "warn"))],
      ...figures.map(text => [text, "n wide"]), [remarks.filter(Boolean).join("; "), "why dim"]]);
  }));
  showCurve(s.curve);
  $("benefit-box").hidden = !s.benefits.length;
  fill("benefits", s.benefits.map(b => row([[unitName(b.unit), "w"], [b.summary, {pays: "ok", harms: "bad"}[b.verdict] || "dim"], [b.advice]])));
  showProblems(s);
  fill("events", s.events.slice().reverse().map(e => row([[when(e.at), "w dim"],
    [e.severity, "w " + ({error: "bad", warning: "warn"}[e.severity] || "dim")], [unitName(e.unit), "w"], [e.message, "why long"]])));
  $("fresh").textContent = "as of " + when(s.at) + (s.age_seconds !== null && s.age_seconds > 10 ? ", figures " + s.age_seconds.toFixed(0) + " s old" : "");
  $("fresh").className = s.age_seconds !== null && s.age_seconds > 10 ? "warn" : "dim";
}
async function poll() {
  let pauseMs = 2000;
  try {
    const answer = await fetch("/status.json", {cache: "no-store", signal: AbortSignal.timeout(5000)});
    if (!answer.ok) throw new Error("status " + answer.status);
    const status = await answer.json();
    show(status);
    // The nodes normally answer at once, but the exporter repeats its own answer for half a second.
    if (status.awaited_nodes.length) pauseMs = 600;
  } catch (error) {
    $("fresh").textContent = "kvtierd does not answer: these figures are stale";
    $("fresh").className = "bad";
    $("well").hidden = true;
    fill("problems", [el("li", $("fresh").textContent)]);
  }
  setTimeout(poll, document.hidden ? 15000 : pauseMs);
}
poll();
