// Follows /api/v1/events and shows its documents. All text enters the page as text nodes, never as HTML.

import { HEALTH_MARKS, colourOf, countShards, isCalm, readPolicies, rowPainter, versionOf } from "./map.js";

const SILENCE_MS = 10_000; // the agent sends a ping every 2 s
const RECONNECT_MS = 2_000;
const MANY_NODES = 12;
const MAX_CARDS = 60; // with more nodes, only the worst get a card
const MAX_COPIES_PER_NODE = 3;
const MAX_POLICIES = 6;
const MAX_ZONES = 6;
const MAX_NEIGHBOURS = 60;
const EVENTS = ["summary", "nodes", "databases", "largest", "copies", "map", "plans", "operations", "members", "disks"];
const WATERMARKS = { "above-low": "above the low watermark", "above-high": "above the high watermark" };

const documents = {};
const connection = { source: null, timer: 0, problem: "", currentAt: null, version: null };
const shown = new Map(); // by the id of an element: what `show` last put there
let policies = [];
let only = {}; // what the map is narrowed to

// --- Elements and words

const $ = (id) => document.getElementById(id);
const present = (children) => children.flat(Infinity).filter(Boolean).map(reveal);

/** Writes out the characters that would hide or reorder text. Some scripts need the two joiners. */
function reveal(child) {
  if (typeof child !== "string") return child;
  return child.replace(/(?![\u200c\u200d])\p{Cf}/gu, (found) => `\\u{${found.codePointAt(0).toString(16)}}`);
}

function element(tag, { state, ...properties }, ...children) {
  const result = Object.assign(document.createElement(tag), properties);
  if (state) result.dataset.state = state;
  result.append(...present(children));
  return result;
}

/** Replaces the content of an element, unless it is the same: then selected text and the focus stay. */
function show(id, ...children) {
  const next = element("div", {}, children);
  if (next.isEqualNode(shown.get(id) ?? null)) return;
  shown.set(id, next.cloneNode(true));
  $(id).replaceChildren(...next.childNodes);
}

const line = (...children) => element("p", {}, children);
const note = (...children) => element("p", { className: "muted" }, children);
const item = (...children) => element("li", {}, children);
const bold = (text) => element("b", {}, text);
const coloured = (state, text = state) => element("span", { state }, text);
const number = (value) => value.toLocaleString("en");
const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
const joined = (...facts) => present(facts).join(" · ");
const counted = (entries) => entries.map(([name, value]) => value && `${number(value)} ${name}`);
const shardLink = (id, health) => element("a", { href: `#shard=${id}`, state: health }, `${HEALTH_MARKS[health]} ${id}`);

/** In the viewer's time zone, with the date unless it is today. */
function formatTime(time) {
  const date = new Date(time);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? date.toLocaleTimeString("sv") : date.toLocaleString("sv"); // Swedish dates are ISO 8601
}

function formatSeconds(seconds) {
  const [size, unit] = seconds < 90 ? [1, "s"] : seconds < 5400 ? [60, "min"] : [3600, "h"];
  return `${Math.round(seconds / size)} ${unit}`;
}

/** As the command line: `512 B`, `1.4 GiB`, `12 GiB`. */
function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.max(0, units.findLastIndex((_, power) => bytes >= 1024 ** power));
  const value = bytes / 1024 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)}\u00a0${units[power]}`;
}

/** A sum is null if any part is unknown. `minBytes` adds up the other parts. */
function formatTotal(bytes, minBytes, unknown = "?") {
  if (bytes !== null) return formatBytes(bytes);
  return minBytes ? `≥${formatBytes(minBytes)}` : unknown;
}

const formatPoints = (perSecond) => (perSecond > 0 && perSecond < 1 ? "<1" : number(Math.round(perSecond)));
const isPressed = (id) => $(id).ariaPressed === "true";
const hasSizes = () => documents.largest.items.length > 0;

/** For nodes and databases. One of unknown size follows even an empty one. */
const largestFirst = (items) =>
  [...items].sort((a, b) => b.minSizeBytes - a.minSizeBytes || (a.sizeBytes === null) - (b.sizeBytes === null));

function groupBy(values, key) {
  const groups = new Map(values.map((value) => [key(value), []]));
  for (const value of values) groups.get(key(value)).push(value);
  return groups;
}

// --- The sections

function showVerdict() {
  const { summary, generation } = documents.summary ?? {};
  const etcd = documents.members?.summary;
  const problem = connection.problem || (summary?.cacheProblem && (etcd?.cause ?? "the agent cannot follow etcd"));
  if (!summary && !problem) return;
  const state = connection.problem ? "unknown" : summary.verdict;
  const verdict = problem && state === "unknown" ? "out of date" : state;
  const time = connection.currentAt && formatTime(connection.currentAt);
  const facts = problem
    ? [summary?.lastKnownVerdict && `last known ${summary.lastKnownVerdict}`, time ? `as of ${time}` : "age unknown"]
    : [`generation ${generation}`, `live\u00a0${time}`];
  document.body.classList.toggle("outdated", Boolean(problem));
  document.body.classList.toggle("disconnected", Boolean(connection.problem));
  document.title = joined(verdict.toUpperCase(), summary?.cluster, "etcdmeta");
  show("verdict", element("strong", {}, `${HEALTH_MARKS[state]} ${verdict}`), " ", problem || summary.cause);
  show("facts", summary && [bold(summary.cluster), ` · ${joined(facts)}`]);
  if ($("header").dataset.state !== state) {
    $("header").dataset.state = state;
    const icon = element("canvas", { width: 16, height: 16 });
    Object.assign(icon.getContext("2d"), { fillStyle: colourOf(state) }).fillRect(1, 1, 14, 14);
    $("icon").href = icon.toDataURL();
  }
}

const zones = () =>
  [...groupBy(documents.nodes.items, (node) => node.labels.zone ?? "")].sort(([a], [b]) => a.localeCompare(b));

function showNodes() {
  const nodes = documents.nodes.items;
  const owners = documents.copies.items.flatMap(({ shardId, owners }) => owners.map((owner) => ({ shardId, ...owner })));
  const copies = groupBy(owners.filter(({ status }) => status === "copying"), ({ nodeId }) => nodeId);
  const conditions = [...groupBy(nodes, (node) => node.condition)].map(([name, group]) => [name, group.length]);
  show("node-counts", joined(counted(conditions)) || "none yet");
  $("sort-nodes").hidden = !hasSizes();
  const isSorted = hasSizes() && isPressed("sort-nodes");
  const isLong = nodes.length > MAX_CARDS;
  const byZone = zones().map(([zone, members]) => [zone ? `Zone ${zone}` : "No zone", members]);
  let groups = isSorted ? [["All zones", largestFirst(nodes)]] : byZone;
  if (isLong && !isPressed("all-nodes")) {
    const ordered = isSorted ? largestFirst(nodes) : worstNodesFirst(nodes, copies);
    groups = [[`The ${isSorted ? "largest" : "worst"} ${MANY_NODES}`, ordered.slice(0, MANY_NODES)]];
  }
  $("nodes").classList.toggle("many", groups.flatMap(([, members]) => members).length > MANY_NODES);
  $("all-nodes").hidden = !isLong;
  $("all-nodes").textContent = `List all ${number(nodes.length)}`;
  show("node-overview",
    isLong && byZone.slice(0, MAX_ZONES).map(([title, members]) => countNodes(byZone.length > 1 && title, members, copies)),
    isLong && byZone.length > MAX_ZONES &&
      countNodes(count(byZone.length - MAX_ZONES, "more zone"), byZone.slice(MAX_ZONES).flatMap(([, members]) => members), copies),
    documents.nodes.summary.slowReports && note("Rates, sizes and the figures of disks can be minutes old, or older."),
  );
  show("nodes", groups.map(([title, members]) => element("div", {},
    element("h3", {}, title),
    element("ul", {}, members.map((node) => nodeCard(node, copies.get(node.id) ?? []))),
  )));
}

const failsClients = (node) => node.problems?.some((problem) => problem.failsClients);
const isUnreachable = (node) => node.impairments.includes("unreachable");

/** What can be unusual about a node, the worst first: [words, state for the colour, test]. */
const NODE_TROUBLES = [
  ["down", "down", (node) => node.condition === "down" && !node.maintenanceUntil],
  ["unreachable", "failed", isUnreachable],
  ["with a storage problem", "failed", (node) => node.storageProblems?.length],
  ["with failing requests", "failed", failsClients],
  ["with damage", "damaged", (node) => node.damagedShards],
  [WATERMARKS["above-high"], "above-high", (node) => node.diskLevel === "above-high"],
  ["flapping", "flapping", (node) => node.flapping],
  ["busy", "busy", (node) => node.busy],
  ["with a warning", "busy", (node) => node.problems?.some((problem) => !problem.faultyNodeIds.length)],
  ["in maintenance", "unknown", (node) => node.maintenanceUntil],
  ...["draining", "removing", "joining", "unknown"].map((name) => [name, name, (node) => node.condition === name]),
  ["copying", "copying", (node, copies) => copies.has(node.id)],
  ["without trouble", "live", () => true],
];
const rankOf = (node, copies) => NODE_TROUBLES.findIndex(([, , test]) => test(node, copies));
const groupByRank = (nodes, copies) => [...groupBy(nodes, (node) => rankOf(node, copies))].sort(([a], [b]) => a - b);
const worstNodesFirst = (nodes, copies) => groupByRank(nodes, copies).flatMap(([, members]) => members);

/** A line that counts each node once, by its worst trouble. */
function countNodes(title, nodes, copies) {
  return element("p", { className: "links" }, title && bold(title), groupByRank(nodes, copies).map(([rank, members]) => {
    const [words, state] = NODE_TROUBLES[rank];
    return coloured(state, `${number(members.length)} ${words}`);
  }));
}

/** The worst fact about a node, which gives it its colour. */
function stateOf(node) {
  if (node.impairments.length || failsClients(node)) return "failed";
  if (node.damagedShards && node.condition !== "down") return "damaged";
  if (node.flapping) return "flapping";
  return node.busy ? "busy" : node.condition;
}

function nameReporters({ unreachedBy }) {
  return unreachedBy.length > 3 ? count(unreachedBy.length, "node") : unreachedBy.map((id) => `n${id}`).join(", ");
}

function nodeCard(node, copies) {
  const storageProblems = node.storageProblems ?? [];
  const state = stateOf(node);
  const border = state === "live" && node.diskLevel === "above-high" ? "degraded" : state;
  return element("li", { className: "node", id: `n${node.id}`, state: border },
    line(
      bold(`n${node.id}`),
      coloured(state, joined(node.condition, node.flapping && "flapping", node.busy && "busy")),
      element("small", { className: "host", title: node.host }, node.host),
      element("small", {}, joined(
        count(node.owners, "shard"),
        hasSizes() && formatTotal(node.sizeBytes, node.minSizeBytes, "size unknown"),
      )),
    ),
    diskGauge(node),
    nodeRates(node),
    node.busy && element("div", {}, coloured("busy", `refuses ${Math.floor(node.refusedFraction * 100)}\u00a0% of writes`)),
    node.databaseProblem && element("div", {}, element("small", {}, `database down: ${node.databaseProblem}`)),
    node.unreachedBy.length > 0 && element("div", {},
      isUnreachable(node) && [coloured("failed", "unreachable"), " "],
      element("small", {}, coloured(isUnreachable(node) ? "failed" : "busy", `${nameReporters(node)} cannot reach it`))),
    storageProblems.map(({ summary, detail, since }) => element("div", {},
      coloured("failed", summary), " ", element("small", {}, joined(since && `since ${formatTime(since)}`, detail)))),
    (node.problems ?? []).map((problem) => element("div", { title: problem.nextStep },
      element("small", {}, coloured(problem.failsClients ? "failed" : "busy", problem.text)))),
    node.damagedShards && element("div", {}, coloured("damaged", `▲ ${count(node.damagedShards, "shard")} damaged`)),
    node.shardsInDoubt && element("div", {}, coloured("in-doubt", `◔ ${count(node.shardsInDoubt, "shard")} in doubt`)),
    node.downSince && element("small", {}, `since ${formatTime(node.downSince)}`),
    node.maintenanceUntil && element("div", {},
      element("small", {}, joined(`in maintenance until ${formatTime(node.maintenanceUntil)}`, node.maintenanceReason))),
    copies.slice(0, MAX_COPIES_PER_NODE).map(copyProgress),
    copies.length > MAX_COPIES_PER_NODE && element("small", {}, `and ${copies.length - MAX_COPIES_PER_NODE} more`),
  );
}

function nodeRates({ pointsWrittenPerSecond: written, pointsReadPerSecond: read }) {
  return written !== null && element("div", { className: "load" },
    element("small", {}, `${formatPoints(written)} points/s written`),
    element("small", {}, `${formatPoints(read)} read`),
  );
}

function diskGauge({ id, weight, diskUsedPercent: percent, diskLevel }) {
  const isKnown = percent !== null;
  const watermark = WATERMARKS[diskLevel];
  const className = isKnown || weight !== 1 ? "disk" : "disk default";
  return element("div", { className, state: diskLevel ?? "unknown" },
    element("small", {}, isKnown ? `disk ${percent}\u00a0%` : "disk unknown"),
    isKnown && element("progress", { max: 100, value: percent, ariaLabel: `Disk of n${id}` }),
    element("small", { className: "weight" }, `weight ${weight}`),
    watermark && element("small", { className: "watermark" }, watermark),
  );
}

function copyProgress({ shardId, source, progress, catchingUp, damage }) {
  const { fraction = null, secondsLeft = null, missingBytes = 0 } = progress ?? {};
  const facts = joined(
    `${damage ? "damaged, heals " : catchingUp ? "catching up " : ""}from n${source ?? "?"}`,
    `${fraction === null ? "?" : Math.floor(Math.round(fraction * 1000) / 10)}\u00a0%`,
    !missingBytes && secondsLeft && `${formatSeconds(secondsLeft)} left`,
  );
  return element("div", {},
    element("progress", { value: fraction ?? 0, ariaLabel: `Copy of shard ${shardId}` }),
    element("small", {}, element("a", { href: `#shard=${shardId}` }, `◐ ${shardId}`), ` ${facts}`),
    missingBytes && line(coloured("blocked", `waits for ${formatBytes(missingBytes)} of free space`)),
  );
}

function showMembers() {
  const { items = [], summary, error = "Asking …" } = documents.members ?? {};
  const kind = summary?.areAgents ? "agents, through which this one reaches it," : "members";
  show("member-counts", summary ? `${summary.answering} of ${items.length} ${kind} answer` : error);
  show("members", items.map(({ endpoint, version, leader, learner, dbSize, alarms, problem }) => {
    const isAlone = summary.withoutLeader.includes(endpoint);
    const state = problem || alarms.length || isAlone ? "failed" : "live";
    const role = leader === null ? "answers" : learner ? "learner" : leader ? "leader" : "follower";
    return element("li", { className: "node", state },
      line(bold(endpoint), coloured(state, isAlone ? "no leader" : problem && !version ? "no answer" : role)),
      element("small", {}, joined(version, dbSize && `${number(Math.ceil(dbSize / 2 ** 20))} MiB`, alarms, problem)),
    );
  }));
}

/** In UTC, as the command line shows the spans of shards. */
const formatStart = (start) => new Date(start).toISOString().slice(0, 16).replace("T", " ").replace(" 00:00", "");

function narrowButton(text, change, properties) {
  const onclick = () => {
    only = { ...only, ...change };
    showMap();
  };
  return element("button", { onclick, value: text, ...properties }, text);
}

function mapRow(row, { all, columns }, paint) {
  const kind = ["node", "policy"].find((name) => row[name]);
  const name = row.node ? `n${row.node}` : row.policy;
  const isChosen = only[kind] === row[kind];
  const describe = (amount) => counted(row.parts.map((part) => [part.state, amount(part)]));
  const title = joined(describe(({ total }) => total)) || "no shards";
  const canvas = element("canvas", { role: "img", ariaLabel: title });
  const columnAt = ({ offsetX }) => Math.floor((offsetX / (canvas.clientWidth + 1)) * columns.length);
  canvas.onclick = (event) => selectShards(row.shardsIn(columnAt(event)));
  canvas.onmousemove = (event) => {
    const column = columnAt(event);
    const period = [...new Set(columns[column]?.map(formatStart))].join(" to ");
    canvas.title = joined(period, describe(({ counts }) => counts[column]));
  };
  paint(canvas, row);
  const ok = row.parts.find(({ state }) => isCalm(state))?.total ?? 0;
  const isUnknown = row.parts.some(({ state }) => state === "unknown");
  const share = row.node ? `${number(row.total)} of ${number(all.total)}` : `${isUnknown ? "?" : number(ok)} of ${number(row.total)} ok`;
  return element("div", { className: `row of-${kind ?? "all"}` },
    kind ? narrowButton(name, { [kind]: isChosen ? null : row[kind] }, { ariaPressed: isChosen, title: name }) : bold("all"),
    canvas,
    element("small", { title }, share),
  );
}

let drawn = [];
function showMap() {
  const nodeIds = zones().flatMap(([, nodes]) => nodes.map(({ id }) => id));
  const inputs = [policies, only, nodeIds.join(), $("main").clientWidth, innerHeight, colourOf("ok")];
  if (inputs.every((input, position) => input === drawn[position])) return;
  drawn = inputs;
  $("chart").hidden = !policies.length;
  if (!policies.length) return;
  const { legend } = documents.map.summary;
  const rem = parseFloat(getComputedStyle(document.documentElement).fontSize);
  const width = $("dates").clientWidth;
  const map = countShards(policies, nodeIds, legend, only, Math.max(1, Math.floor(width / rem)));
  const worstFirst = map.policies.sort((a, b) => b.parts[0].severity - a.parts[0].severity);
  const listed = only.everything ? worstFirst : worstFirst.slice(0, MAX_POLICIES);
  const severity = ({ parts }) => parts[0]?.severity ?? -1;
  const worstNodes = only.everything || map.nodes.length <= MANY_NODES ? map.nodes : [...map.nodes]
    .sort((a, b) => (b.node === only.node) - (a.node === only.node) || severity(b) - severity(a) || b.total - a.total)
    .slice(0, MANY_NODES);
  const rows = present([listed.length > 1 && map.all, listed, worstNodes]);
  const hidden = present([
    listed.length < worstFirst.length && `${worstFirst.length} policies`,
    worstNodes.length < map.nodes.length && count(map.nodes.length, "node"),
  ]);
  const paint = rowPainter(width, Math.round(Math.min(2.6 * rem, Math.max(1.7 * rem, (0.36 * innerHeight) / rows.length))));
  const focused = document.activeElement.closest("#map button")?.value;
  $("map").replaceChildren(...rows.map((row) => mapRow(row, map, paint)));
  [...$("map").querySelectorAll("button")].find(({ value }) => value === focused)?.focus({ preventScroll: true });

  const dates = map.columns.map(([start]) => formatStart(start));
  const step = Math.ceil((0.62 * rem * Math.max(...dates.map(({ length }) => length)) * dates.length) / width);
  show("dates", dates.map((date, column) => column % step === 0 &&
    element("small", { style: `left: ${(100 * column) / dates.length}%` }, date)));
  const scope = present([only.policy && ` of ${only.policy}`, only.node && ` on n${only.node}`]);
  show("scope",
    scope.length && [line(`Only the ${count(map.all.total, "shard")}`, scope), narrowButton("Show all", { policy: null, node: null })],
    hidden.length && [note("The worst rows are shown."), narrowButton(`List all ${hidden.join(" and ")}`, { everything: true })],
  );
  const used = new Set(map.nodes.flatMap(({ parts }) => parts.map(({ state }) => state)));
  show("legend",
    legend.map(({ condition, mark, name }) =>
      used.has(condition) && coloured(condition, `${condition === "active" ? "■" : mark} ${name}`)),
    element("small", {}, "Heights are shares of the shards of that time (UTC). Click a name or a cell."),
  );
}

const tableRow = (tag, ...cells) => element("tr", {}, cells.map((cell) => element(tag, {}, cell)));

function showSizes() {
  $("sizes").hidden = !hasSizes();
  const { items } = documents.databases;
  const databases = isPressed("sort-databases") ? largestFirst(items) : items;
  show("databases", tableRow("th", "Name", "One copy", "All copies"), databases.map((database) => tableRow("td",
    database.name,
    formatTotal(database.sizeBytes, database.minSizeBytes),
    formatTotal(database.allCopiesBytes, database.minAllCopiesBytes),
  )));
  show("largest", tableRow("th", "Shard", "Start", "One copy"), documents.largest.items.map((shard) => tableRow("td",
    [shardLink(shard.shardId, shard.health), ` ${shard.database}.${shard.policy}`],
    formatStart(shard.start),
    formatBytes(shard.sizeBytes),
  )));
}

function describeTotalSize() {
  const { sizeBytes, minSizeBytes, allCopiesBytes, minAllCopiesBytes } = documents.largest.summary;
  return `${formatTotal(sizeBytes, minSizeBytes)}, ${formatTotal(allCopiesBytes, minAllCopiesBytes)} in all copies`;
}

function showSummary() {
  const { summary, items, warnings } = documents.summary;
  const healths = Object.entries(summary.byHealth).filter(([, total]) => total);
  show("shard-counts", !healths.length && "none yet", healths.map(([health, total], position) => [
    position && " · ",
    coloured(health, `${HEALTH_MARKS[health]}\u00a0${number(total)}\u00a0${health}`),
  ]), hasSizes() && ` · ${describeTotalSize()}`);
  show("problems",
    items.length && element("p", { className: "links" }, "Worst shards:", items.map((s) => shardLink(s.shardId, s.health))),
    summary.problems.map((text) => note(text)),
  );
  const steps = [...withDiskAdvice(summary), ...warnings.map((text) => ({ remark: `Warning: ${text}` }))];
  show("advice", adviceItems(steps));
}

/** The advice on disks is evaluated less often than the nodes, so it is dropped as soon as they no longer need it. */
function withDiskAdvice({ advice, cacheProblem }) {
  const isNeeded = !cacheProblem && documents.nodes.items.some(({ diskLevel }) => diskLevel === "above-high");
  const forDisks = (isNeeded && documents.disks?.summary?.advice) || [];
  const isRepeated = ({ command }) => command && forDisks.some((step) => step.command === command);
  return [...advice.filter((step) => !isRepeated(step)), ...forDisks];
}

function adviceItems(advice) {
  if (!advice.length) return item(note("Nothing to do."));
  return advice.map(({ command, remark }) => item(command ? [remark && note(`${remark}:`), commandBox(command)] : remark));
}

function commandBox(command) {
  // The connection flags are the same in all commands. They are folded until the command is copied or clicked.
  const [, program, flags, rest] = /^(\S+)((?: --(?:endpoints|cluster) \S+)*)(.*)$/s.exec(command);
  const folded = element("span", { className: "flags folded" }, flags);
  const code = element("code", { title: command }, program, flags && folded, rest);
  code.onclick = () => folded.classList.remove("folded");
  const button = element("button", {}, "Copy");
  button.onclick = () => {
    code.click();
    // navigator.clipboard does not exist on pages that come over plain HTTP from another machine.
    getSelection().selectAllChildren(code);
    button.textContent = document.execCommand("copy") ? "Copied" : "Press Ctrl-C";
    setTimeout(() => (button.textContent = "Copy"), 2000);
  };
  return element("div", { className: "command" }, code, button);
}

function describeTransfer({ bytesDone, bytesTotal, isEstimate, bytesPerSecond, secondsLeft }) {
  const total = bytesTotal && `${isEstimate ? "about " : ""}${formatBytes(bytesTotal)}`;
  return joined(
    total && (bytesDone === null ? `${total} to copy` : `${formatBytes(bytesDone)} of ${total}`),
    bytesPerSecond && `${formatBytes(bytesPerSecond)}/s`,
    secondsLeft && `${formatSeconds(Math.max(1, secondsLeft))} left`,
  );
}

function showPlans() {
  const plans = documents.plans.items.map((plan) => {
    const { done = 0, ...others } = plan.moveStates;
    const kind = plan.kind === "decommission" ? "drain" : plan.kind;
    const bar = plan.bytesTotal && plan.bytesDone !== null
      ? { max: plan.bytesTotal, value: plan.bytesDone }
      : { max: plan.moves || 1, value: done + (others.void ?? 0) };
    return item(
      line(bold(`Plan ${plan.id}`), ` ${kind} · `, coloured(plan.obstacles.length ? "blocked" : plan.state)),
      element("progress", { ...bar, ariaLabel: `Plan ${plan.id}` }),
      line(describeTransfer(plan)),
      note(joined(`${number(done)} of ${count(plan.moves, "move")} done`, counted(Object.entries(others)))),
      note(joined(plan.reason, plan.note)),
    );
  });
  show("plans", plans.length ? plans : item(note("No plan is running.")));
}

function showHistory() {
  const { items = [], error = "None yet." } = documents.operations ?? { error: "Reading …" };
  show("history", !items.length && item(note(error)), items.map((operation) => item(
    line(operation.void ? `void: ${operation.command}` : operation.summary),
    note(joined(formatTime(operation.time), operation.actor)),
  )));
}

function render() {
  showVerdict();
  if (!documents.plans) return; // it arrives last of the documents of a snapshot
  $("main").hidden = false;
  const sections = [showNodes, showMembers, showSummary, showMap, showSizes, showPlans, showHistory, showStory];
  for (const section of sections) section();
}

// --- The story of a shard. Its id is in the address, so that it can be sent to a colleague.

function selectShards(selected) {
  if (!selected.length) return;
  const links = selected.slice(0, MAX_NEIGHBOURS).map(({ id, health }) => shardLink(id, health));
  const more = selected.length - links.length;
  show("neighbours", links.length > 1 && ["In this cell:", links, more && `and ${number(more)} more`]);
  location.hash = `shard=${selected[0].id}`;
}

let told = null;
async function showStory() {
  const id = /^#shard=(\d+)$/.exec(location.hash)?.[1];
  // A story is expensive for etcd. It is read again only if the shard's health or owners have changed.
  const version = id && versionOf(policies, id);
  if (version === told) return;
  told = version;
  if (!id) return $("dialog").close();
  const title = element("h2", {}, `Shard ${id} `);
  if (!$("dialog").open) {
    show("story", title, note("Reading …"));
    $("dialog").showModal();
  }
  const { items: [story] = [], asOf, error } = await get(`shards/${id}`);
  if (version !== told) return;
  if (error) return show("story", title, line(error));
  title.append(coloured(story.health), element("small", {}, asOf && `at ${formatTime(asOf)}`));
  const part = (name, items) => items.length && [element("h3", {}, name), element("ul", {}, items)];
  show("story",
    title,
    story.why.map((text) => line(text)),
    part("Owners", story.owners.map(ownerStory)),
    part("Former owners", story.formerOwners.map(ownerStory)),
    story.gap && note(`The history is incomplete: ${story.gap}.`),
    part("Verification", story.verification.map((text) => item(text))),
    part("Plans", story.plans.map((text) => item(text))),
    part("What to do", [adviceItems(story.advice)]),
  );
}

function ownerStory({ nodeId, host, now, history, waitsFor }) {
  return item(
    line(bold(`n${nodeId}`), ` ${host}: ${now}`),
    history.map(({ time, what, actor }) =>
      element("p", { className: "event" }, `${what} `, element("small", {}, joined(formatTime(time), actor)))),
    waitsFor.map((text) => line(text)),
  );
}

// --- The connection to the agent

const NO_ANSWER = "the agent does not answer";

/** Relative, so that a proxy can serve the page below a path. Keeps `u` and `p` if the page was opened with them. */
const apiUrl = (path) => new URL(`api/v1/${path}${location.search}`, location.origin + location.pathname);

/** Returns the document, or {error}. */
async function get(path, timeout = 60_000) {
  try {
    return await (await fetch(apiUrl(path), { signal: AbortSignal.timeout(timeout) })).json();
  } catch {
    return { error: NO_ANSWER };
  }
}

function schedule(action, delay) {
  clearTimeout(connection.timer);
  connection.timer = setTimeout(action, delay);
}

function disconnect(problem) {
  connection.source.close();
  connection.problem = problem;
  showVerdict();
  schedule(connect, RECONNECT_MS);
}

function connect() {
  const source = (connection.source = new EventSource(apiUrl("events")));
  const expectEvent = () => schedule(() => disconnect(NO_ANSWER), SILENCE_MS);
  const on = (name, handle) => source.addEventListener(name, ({ data }) => {
    expectEvent();
    handle(JSON.parse(data));
  });
  expectEvent();
  for (const name of EVENTS) {
    on(name, (received) => {
      documents[name] = received;
      if (name === "map") policies = readPolicies(received);
      if (name === "summary") Object.assign(connection, { problem: "", currentAt: received.asOf });
      render();
    });
  }
  on("ping", ({ version }) => {
    if ((connection.version ??= version) !== version) location.reload(); // the agent was upgraded
    if (!connection.problem && !documents.summary?.summary.cacheProblem) connection.currentAt = Date.now();
    showVerdict();
  });
  on("end", ({ error }) => disconnect(error));
  source.onerror = async () => {
    // An EventSource does not show why the agent has refused it, so ask again.
    const wasRefused = source.readyState === EventSource.CLOSED;
    disconnect(wasRefused ? (await get("events", RECONNECT_MS)).error : NO_ANSWER);
  };
}

$("find").onsubmit = (event) => {
  event.preventDefault();
  selectShards([{ id: $("shard-id").value }]);
};
for (const button of document.querySelectorAll(".sort")) {
  button.onclick = () => {
    button.ariaPressed = !isPressed(button.id);
    render();
  };
}
$("close").onclick = () => $("dialog").close();
$("dialog").onclose = () => {
  told = null;
  show("neighbours");
  if (location.hash) location.hash = "-"; // an empty one would scroll to the top
};
addEventListener("hashchange", showStory);
addEventListener("resize", render);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", render);
connect();
