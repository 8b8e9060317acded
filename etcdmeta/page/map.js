// Draws /api/v1/map: a row for each node, and shards from left to right by policy and time.
// If there are more shards than columns, a cell shows the worst of its shards, so one bad shard is never hidden.

/** From best to worst. */
export const HEALTH_MARKS = { ok: "✓", surplus: "+", orphan: "⊘", degraded: "!", unknown: "?", unavailable: "✖" };
const HEALTHS = Object.keys(HEALTH_MARKS);

/** The colour that page.css gives to a state. */
export function colourOf(state) {
  const probe = document.body.appendChild(document.createElement("span"));
  probe.dataset.state = state;
  const { color } = getComputedStyle(probe);
  probe.remove();
  return color;
}

/** Returns the shards of the document, each as {id, policy, health, owners: [[nodeId, condition]]}. */
export function listShards(map) {
  return map.items.flatMap((item) => {
    const policy = `${item.database}.${item.policy}`;
    const shards = item.shardIds.map((id) => ({ id, policy, health: "ok", owners: [] }));
    for (const [health, positions] of Object.entries(item.health)) {
      for (const position of positions) shards[position].health = health;
    }
    for (const [node, conditions] of Object.entries(item.owners)) {
      for (const [condition, positions] of Object.entries(conditions)) {
        for (const position of positions) shards[position].owners.push([node, condition]);
      }
    }
    return shards;
  });
}

/** Returns rows as {label, cells}, the first for the health. A cell lists {shard, state, mark}, the worst first. */
function fillRows(shards, nodeIds, legend, perColumn) {
  const symbols = new Map(legend.map(({ condition, mark }, severity) => [condition, { mark, severity }]));
  const rows = new Map(["health", ...nodeIds.map((id) => `n${id}`)].map((label) => [label, []]));
  shards.forEach((shard, position) => {
    const add = (label, state, { mark, severity }) => {
      if (!rows.has(label)) rows.set(label, []); // a removed node
      const rank = severity * HEALTHS.length + HEALTHS.indexOf(shard.health);
      (rows.get(label)[Math.floor(position / perColumn)] ??= []).push({ shard, state, mark, rank });
    };
    add("health", shard.health, { mark: HEALTH_MARKS[shard.health], severity: 0 });
    for (const [node, condition] of shard.owners) add(`n${node}`, condition, symbols.get(condition));
  });
  for (const cells of rows.values()) cells.forEach((cell) => cell.sort((a, b) => b.rank - a.rank));
  return [...rows].map(([label, cells]) => ({ label, cells }));
}

/** Draws the map, and returns the number of shards in a column. A click calls `onSelect` with the shards of a cell. */
export function drawMap(canvas, shards, nodeIds, legend, onSelect) {
  const style = getComputedStyle(document.documentElement);
  const rem = parseFloat(style.fontSize);
  const width = canvas.clientWidth;
  const [left, top, healthHeight] = [3.2, 1.3, 2.2].map((size) => Math.round(size * rem));
  const perColumn = Math.ceil(shards.length / Math.max(1, Math.floor((width - left) / (0.85 * rem))));
  const columnWidth = (width - left) / Math.ceil(shards.length / perColumn);
  const rows = fillRows(shards, nodeIds, legend, perColumn);
  const rowHeight = Math.round(Math.min(4 * rem, Math.max(0.75 * rem, (0.4 * innerHeight) / rows.length)));
  const gap = Math.min(columnWidth, rowHeight) > 1.5 * rem ? 3 : 1;

  canvas.width = width * devicePixelRatio;
  canvas.height = (top + healthHeight + (rows.length - 1) * rowHeight) * devicePixelRatio;
  const context = canvas.getContext("2d");
  context.scale(devicePixelRatio, devicePixelRatio);
  context.textBaseline = "middle";
  const [calm, well, card, text, muted] = ["calm", "well", "card", "text", "muted"].map((name) =>
    style.getPropertyValue(`--${name}`),
  );
  const colours = { ok: calm, active: calm };
  const xOf = (column) => Math.round(left + column * columnWidth);
  const write = (words, x, y, colour, textAlign) => {
    Object.assign(context, { fillStyle: colour, textAlign }).fillText(words, x, y);
  };

  context.font = `${0.8 * rem}px ${style.fontFamily}`;
  let freeFrom = 0;
  shards.forEach(({ policy }, position) => {
    const x = xOf(Math.floor(position / perColumn));
    if (policy === shards[position - 1]?.policy || x < freeFrom) return;
    write(policy, x + 4, top / 2, muted, "left");
    context.fillRect(x, 2, 1, top - 4);
    freeFrom = x + context.measureText(policy).width + 6;
  });

  rows.forEach(({ label, cells }, row) => {
    const y = row ? top + healthHeight + (row - 1) * rowHeight : top;
    const height = row ? rowHeight - gap : healthHeight - Math.round(0.5 * rem);
    const middle = y + height / 2 + 1;
    context.font = `${Math.min(0.85 * rem, height)}px ${style.fontFamily}`;
    write(label, left - 0.4 * rem, middle, muted, "right");
    for (let column = 0; column * perColumn < shards.length; column++) {
      const worst = cells[column]?.[0];
      const colour = worst ? (colours[worst.state] ??= colourOf(worst.state)) : well;
      const [x, cellWidth] = [xOf(column), xOf(column + 1) - xOf(column) - gap];
      context.fillStyle = colour;
      context.fillRect(x, y, cellWidth, height);
      if (!worst) continue;
      const hasRoomForId = perColumn === 1 && cellWidth > (worst.shard.id.length + 3) * 0.55 * rem;
      const words = `${colour === calm ? "" : worst.mark} ${hasRoomForId ? worst.shard.id : ""}`.trim();
      if (words) write(words, x + cellWidth / 2, middle, colour === calm ? text : card, "center");
    }
  });

  const cellAt = (event) => {
    const scale = width / canvas.clientWidth; // a scroll bar may have appeared since
    const [offsetX, offsetY] = [event.offsetX * scale, event.offsetY * scale];
    const row = rows[Math.max(0, 1 + Math.floor((offsetY - top - healthHeight) / rowHeight))];
    return row?.cells[Math.floor((offsetX - left) / columnWidth)] ?? [];
  };
  canvas.onmousemove = (event) => {
    const [worst, ...others] = cellAt(event);
    const more = others.length ? `, and ${others.length} more` : "";
    canvas.style.cursor = worst ? "pointer" : "";
    canvas.title = worst ? `Shard ${worst.shard.id} (${worst.shard.policy}, ${worst.state})${more}` : "";
  };
  canvas.onclick = (event) => {
    const cell = cellAt(event);
    if (cell.length) onSelect(cell.map(({ shard }) => shard));
  };
  return perColumn;
}
