// The picture of a table's shards: one line for each node, one cell for each copy.

import { redraw } from "./api.js";
import { h } from "./dom.js";
import { rate } from "./format.js";

const HEAT_LEVELS = 6;
/** With more shards than this, cells have no numbers. */
const NUMBERED_MAX = 256;
/** With up to this many, each shard has a column of its own. */
const ALIGNED_MAX = 32;
const [SQUARES_IN_LINE, PITCH] = [64, 14];

const byName = new Intl.Collator("en", { numeric: true }).compare;

let chosen = null;

function pick(shard) {
  if (shard === chosen) return;
  chosen = shard;
  redraw();
}

/** Only these copies are read, so only they have heat. */
const serves = (role) => role === "primary" || role === "sealed";

function detail(shard, nodes) {
  if (!shard) return "Point at a shard, or choose one with the arrow keys.";
  const copies = shard.copies.map(([node, role]) => `${role} on ${nodes[node].name}`);
  return [h("b", `Shard ${chosen}`), `: ${rate(shard.rows_per_s)} rows/s; ${copies.join(", ")}`];
}

function legend(roles, hottest) {
  const names = {
    primary: "primary",
    sealed: "sealed copy",
    backup: "backup",
    loading: "loading",
    dead: "on a dead node",
    lost: "lost",
  };
  const role = (name) =>
    h("li", h("span.cell", { class: serves(name) ? "serves heat-3" : name }), names[name]);
  const ramp = Array.from({ length: HEAT_LEVELS + 1 }, (_, level) =>
    h("span.cell.serves", { class: `heat-${level}` }),
  );
  const heat = hottest > 0 && h("li", "idle", h("span.ramp", ramp), `${rate(hottest)} rows/s`);
  return h(
    "ul.legend",
    Object.keys(names)
      .filter((name) => roles.has(name))
      .map(role),
    heat,
  );
}

/** The copies of one node, each as `[shard, classes]`, as numbered cells. */
function cells(copies, isAligned) {
  const cell = ([shard, kind]) =>
    h(
      "span.cell",
      {
        class: shard === chosen ? `${kind} chosen` : kind,
        style: isAligned && { "--column": shard + 1 },
        onpointermove: () => pick(shard),
      },
      `${shard}`,
    );
  return h("div.cells", copies.map(cell));
}

/** The same as small squares. Thousands of elements would be slow, so each look is one path. */
function squares(copies) {
  const paths = new Map();
  copies.forEach(([shard, kind], at) => {
    const square = `M${PITCH * (at % SQUARES_IN_LINE) + 2} ${PITCH * Math.floor(at / SQUARES_IN_LINE) + 2}h10v10h-10z`;
    for (const look of shard === chosen ? [kind, "chosen"] : [kind])
      paths.set(look, (paths.get(look) ?? "") + square);
  });
  const onpointermove = ({ currentTarget, clientX, clientY }) => {
    const { left, top, width } = currentTarget.getBoundingClientRect();
    const [column, line] = [clientX - left, clientY - top].map((offset) =>
      Math.floor((offset / width) * SQUARES_IN_LINE),
    );
    pick(copies[line * SQUARES_IN_LINE + column]?.[0] ?? null);
  };
  const viewBox = `0 0 ${PITCH * SQUARES_IN_LINE} ${PITCH * Math.ceil(copies.length / SQUARES_IN_LINE)}`;
  return h(
    "svg",
    { viewBox, onpointermove },
    [...paths].map(([look, d]) => h("path", { class: look, d })),
  );
}

export function shardPicture({ nodes, shards }) {
  const hottest = Math.max(0, ...shards.map((shard) => shard.rows_per_s));
  const isAligned = shards.length <= ALIGNED_MAX;
  const [holders, roles] = [nodes.map((node) => ({ ...node, copies: [] })), new Set()];
  shards.forEach(({ copies, rows_per_s }, shard) => {
    const heat = rows_per_s ? Math.max(1, Math.round((HEAT_LEVELS * rows_per_s) / hottest)) : 0;
    for (const [node, role] of copies) {
      holders[node].copies.push([shard, serves(role) ? `serves heat-${heat}` : role]);
      roles.add(role);
    }
  });
  const line = ({ name, domain, dead, copies }) =>
    h(
      "div.holder",
      h(
        "div",
        h("b", { class: dead && "error" }, name),
        h("span.faint", dead ? " dead" : domain !== name && ` ${domain}`),
      ),
      shards.length <= NUMBERED_MAX ? cells(copies, isAligned) : squares(copies),
    );
  const controls = {
    class: isAligned && "aligned",
    style: { "--shards": shards.length },
    tabindex: 0,
    role: "group",
    "aria-label": "Copies of shards by node",
    onpointerleave: () => pick(null),
    onblur: () => pick(null),
    onkeydown(event) {
      const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
      if (step) pick(((chosen ?? (step > 0 ? -1 : 0)) + step + shards.length) % shards.length);
    },
  };
  const sorted = holders
    .filter(({ copies }) => copies.length)
    .sort((a, b) => byName(a.name, b.name));
  return [
    h("div.shards", controls, sorted.map(line)),
    legend(roles, hottest),
    h("p.note", detail(shards[chosen], nodes)),
  ];
}
