// Each tenant's use against its quotas.

import { link } from "./api.js";
import { h } from "./dom.js";
import { bytes, count, duration, latency, listed, of, rate } from "./format.js";
import { card, facts, gauge, note, prose } from "./widgets.js";

const QUOTAS = {
  "max-bytes": ["Memory", bytes],
  "max-tables": ["Tables", count],
  "rows-per-s": ["Rows per second", rate],
  "bytes-per-s": ["Bytes per second", bytes],
};

function quota({ name, used, limit }) {
  const [label, format] = QUOTAS[name] ?? [name, count];
  if (limit === null)
    return h("li", gauge(label, [format(used), h("span.faint", " · no limit")], null));
  return h("li", gauge(label, `${format(used)} of ${format(limit)}`, limit ? used / limit : 1));
}

function tenant({ name, tables, rates, account }) {
  const traffic = [
    "its tables now",
    `${rate(rates.pulled_rows_per_s)} rows/s pulled, ${rate(rates.pushed_rows_per_s)} pushed`,
  ];
  const list = h("a", { href: link("tables", { tenant: name }) }, of(tables, "table"));
  if (!account)
    return card(
      name,
      list,
      facts([traffic]),
      note("This certificate is not shown the tenant's quotas."),
    );
  const queued =
    account.queued_us > 1e6 ? duration(account.queued_us / 1e6) : latency(account.queued_us);
  return card(
    name,
    list,
    h("ul.stack", account.quotas.map(quota)),
    facts([
      traffic,
      ["weight", account.weight],
      ["time queued", queued],
      ["throttled requests", count(account.throttled)],
      ["admins", listed(account.admins) || "none"],
    ]),
  );
}

export function tenantsPage({ tenants }) {
  return [
    h("h1", "Tenants"),
    tenants.length
      ? h("div.cards", tenants.map(tenant))
      : note(prose("There is no tenant to show. `mneme tenant create` makes one.")),
    note(
      "Rate quotas count what a tenant's clients ask of nodes, of any table. Reads in place and by RDMA READ are not among them.",
    ),
  ];
}
