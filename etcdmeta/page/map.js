// Draws /api/v1/map: a row for each policy and each node, and time from left to right.
// A shard is in each cell that its time span touches, and a cell is filled in proportion to its shards.
// Trouble gets a few pixels at least, so one bad shard is never hidden.
// Nothing here makes an object for each shard: there can be 100,000.

/** From best to worst. */
export const HEALTH_MARKS = { ok: "✓", surplus: "+", orphan: "⊘", degraded: "!", unknown: "?", unavailable: "✖" };
const HEALTHS = Object.keys(HEALTH_MARKS);
const MIN_TROUBLE_PIXELS = 2;
const MAX_COMPARED_NODES = 60; // with more, a node's share of a cell is too thin to see, so its own shards fill the cell

const sum = (numbers) => numbers.reduce((a, b) => a + b, 0);
export const isCalm = (state) => state === "ok" || state === "active";

/** The colour that page.css gives to a state. */
export function colourOf(state) {
  const probe = document.body.appendChild(document.createElement("span"));
  probe.dataset.state = state;
  const { color } = getComputedStyle(probe);
  probe.remove();
  return color;
}

/** Returns the items of the document, each with its name, and with `levels`: each shard's position in `HEALTHS`. */
export function readPolicies(map) {
  return map.items.map((item) => {
    const levels = new Uint8Array(item.shardIds.length);
    for (const [health, positions] of Object.entries(item.health)) {
      for (const position of positions) levels[position] = HEALTHS.indexOf(health);
    }
    const ok = [];
    levels.forEach((level, position) => level || ok.push(position));
    const name = [item.database, item.policy].map((part) => (part.includes(".") ? `"${part}"` : part)).join(".");
    const starts = item.starts.map(Date.parse);
    // A group that was truncated at its start can have points, so it needs a cell, too.
    const ends = item.ends.map((end, number) => Math.max(Date.parse(end), starts[number] + 1));
    return { ...item, name, levels, health: { ...item.health, ok }, starts, ends };
  });
}

/** A text that changes whenever the health or the owners of the shard do. */
export function versionOf(policies, id) {
  const policy = policies.find(({ shardIds }) => shardIds.includes(id));
  const position = policy?.shardIds.indexOf(id);
  const owners = Object.entries(policy?.owners ?? {}).flatMap(([node, conditions]) =>
    Object.keys(conditions).filter((name) => conditions[name].includes(position)).map((name) => node + name));
  return [id, policy?.levels[position], owners].join();
}

/**
 * Cuts the time at each start and end of a group, and joins the pieces to columns. Times without any group take no room.
 * Returns `columns` as [start, end], and for each of those times the column that follows it and the one before it.
 */
function divideTime(policies, maxColumns) {
  const changes = new Map(); // by how much the number of spans changes at each time
  const change = (time, amount) => changes.set(time, (changes.get(time) ?? 0) + amount);
  for (const { starts, ends } of policies) {
    for (const start of starts) change(start, 1);
    for (const end of ends) change(end, -1);
  }
  const times = [...changes.keys()].sort((a, b) => a - b);
  let spans = 0;
  const pieces = times.flatMap((time, number) => ((spans += changes.get(time)) ? [[time, times[number + 1]]] : []));
  const step = Math.ceil(pieces.length / maxColumns);
  const [columns, after, before] = [[], new Map(), new Map()];
  pieces.forEach(([start, end], number) => {
    const column = Math.floor(number / step);
    (columns[column] ??= [start])[1] = end;
    after.set(start, column);
    before.set(end, column);
  });
  return { columns, after, before };
}

/**
 * Counts the shards of `only.policy` that `only.node` owns; both are optional.
 * Returns the `columns` of `divideTime`, and the rows `all`, `policies` and `nodes`.
 */
export function countShards(everything, nodeIds, legend, only, maxColumns) {
  const selected = everything.filter(({ name }) => !only.policy || name === only.policy);
  const { columns, after, before } = divideTime(selected, maxColumns);

  // Each shard covers the columns from `firsts` to `lasts`. The latter has -1 for one that is left out.
  const placed = selected.map((policy) => {
    const [firsts, all] = [0, 1].map(() => new Int16Array(policy.shardIds.length));
    let next = 0;
    policy.sizes.forEach((size, number) => {
      firsts.fill(after.get(policy.starts[number]), next, next + size);
      all.fill(before.get(policy.ends[number]), next, (next += size));
    });
    const lasts = only.node ? new Int16Array(all.length).fill(-1) : all;
    for (const position of Object.values(policy.owners[only.node] ?? {}).flat()) lasts[position] = all[position];
    return { ...policy, firsts, lasts };
  });

  const row = (policies, marks, positionsOf) => countRow(policies, marks, positionsOf, columns.length);
  const healthRow = (policies) => row(policies, Object.entries(HEALTH_MARKS), ({ health }) => health);
  const all = healthRow(placed);
  const marks = legend.map(({ condition, mark }) => [condition, mark]);
  const withRemoved = new Set([...nodeIds, ...placed.flatMap(({ owners }) => Object.keys(owners))]);
  const nodes = [...withRemoved].map((node) => {
    const own = row(placed, marks, ({ owners }) => owners[node]);
    return { node, ...own, wholes: nodeIds.length > MAX_COMPARED_NODES ? own.wholes : all.wholes };
  });
  return {
    columns,
    all,
    policies: placed.map((policy) => ({ policy: policy.name, ...healthRow([policy]) })).filter(({ total }) => total),
    nodes: nodes.filter(({ total }) => total || !only.node),
  };
}

/** `parts`: for each state, the worst first, its shards in each column. `wholes`: how many shards fill a cell. */
function countRow(policies, marks, positionsOf, width) {
  const parts = marks.map(([state, mark], severity) => {
    const counts = new Uint32Array(width);
    let total = 0;
    for (const policy of policies) {
      const { firsts, lasts } = policy;
      for (const position of positionsOf(policy)?.[state] ?? []) {
        if (lasts[position] >= 0) total++;
        for (let column = firsts[position]; column <= lasts[position]; column++) counts[column]++;
      }
    }
    return { state, mark, severity, counts, total };
  }).filter(({ total }) => total).reverse();
  const wholes = Array.from({ length: width }, (_, column) => sum(parts.map(({ counts }) => counts[column])));
  const shardsIn = (column) => parts.flatMap(({ state }) => policies
    .flatMap((policy) => (positionsOf(policy)?.[state] ?? [])
      .filter((position) => policy.firsts[position] <= column && column <= policy.lasts[position])
      .map((position) => ({ id: policy.shardIds[position], health: HEALTHS[policy.levels[position]] })))
    .sort((a, b) => HEALTHS.indexOf(b.health) - HEALTHS.indexOf(a.health)));
  return { parts, wholes, total: sum(parts.map(({ total }) => total)), shardsIn };
}

/** Returns a function that draws a row on a canvas of this size. */
export function rowPainter(width, height) {
  const style = getComputedStyle(document.documentElement);
  const fontSize = 0.75 * parseFloat(style.fontSize);
  const font = `${fontSize}px ${style.fontFamily}`;
  const [calm, well, card] = ["calm", "well", "card"].map((name) => style.getPropertyValue(`--${name}`));
  const colours = {};
  return (canvas, { parts, wholes }) => {
    Object.assign(canvas, { width: width * devicePixelRatio, height: height * devicePixelRatio });
    const context = Object.assign(canvas.getContext("2d"), { font, textAlign: "center", textBaseline: "middle" });
    const using = (fillStyle) => Object.assign(context, { fillStyle });
    context.scale(devicePixelRatio, devicePixelRatio);
    wholes.forEach((whole, column) => {
      const [x, next] = [column, column + 1].map((edge) => Math.round((edge * width) / wholes.length));
      using(well).fillRect(x, 0, next - x - 1, height);
      let y = height;
      for (const { state, mark, counts } of parts.filter(({ counts }) => counts[column])) {
        const size = Math.max(isCalm(state) ? 1 : MIN_TROUBLE_PIXELS, (height * counts[column]) / whole);
        using(isCalm(state) ? calm : (colours[state] ??= colourOf(state))).fillRect(x, (y -= size), next - x - 1, size);
        if (!isCalm(state) && size >= fontSize) using(card).fillText(mark, (x + next - 1) / 2, y + size / 2 + 1);
      }
    });
  };
}
