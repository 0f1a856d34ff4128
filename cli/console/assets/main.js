// The frame of the page, the choice of what is in it, and the loop that keeps it current.

import { changes, forget, get, link, nextRound, redraw, route } from "./api.js";
import { bundlesPage } from "./bundles.js";
import { clientsPage } from "./clients.js";
import { clusterPage } from "./cluster.js";
import { h, update } from "./dom.js";
import { clock, of } from "./format.js";
import { keyPage } from "./key.js";
import { tablePage } from "./table.js";
import { tablesPage } from "./tables.js";
import { tenantsPage } from "./tenants.js";
import { trafficPage } from "./traffic.js";
import { note, prose } from "./widgets.js";

/** By the name in the address: the title and the view. The digits 1 to 7 choose one. */
const PAGES = new Map([
  ["", ["Cluster", clusterPage]],
  ["tables", ["Tables", (overview, at) => (at.id ? tablePage : tablesPage)(overview, at)]],
  ["traffic", ["Traffic", trafficPage]],
  ["tenants", ["Tenants", tenantsPage]],
  ["key", ["Key", keyPage]],
  ["clients", ["Clients", clientsPage]],
  ["bundles", ["Bundles", bundlesPage]],
]);
/** A sample comes every second. After this long without one the page says so. */
const LATE_MS = 4000;

/** The only problem that is known while the console does not answer. */
const DOWN = {
  severity: "critical",
  what: "The console does not answer, so the cluster may be down.",
  remedy:
    "Start `mneme dev` again with the same `--data`, or `mneme console` if the cluster runs apart. " +
    "`mneme status` asks the cluster itself.",
};
const LOCKED_OUT = {
  severity: "critical",
  what: "The token is no longer valid.",
  remedy: "Open the address that the console printed when it started.",
};
const cutOff = () => (failure.status === 403 ? LOCKED_OUT : DOWN);

const [header, main, footer] = ["header", "main", "footer"].map((tag) =>
  document.querySelector(tag),
);
let [overview, heardMs, failure, isDrawDue] = [null, 0, null, false];

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  localStorage.setItem("theme", theme);
}

function toggleTheme() {
  const current = document.documentElement.dataset.theme;
  const isDark = current ? current === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  setTheme(isDark ? "light" : "dark");
}

/** The state of the cluster in two words, and their tone. */
function health() {
  if (failure) return ["Disconnected", "critical"];
  if (!overview) return ["Connecting", undefined];
  if (overview.problems.length)
    return [of(overview.problems.length, "problem"), overview.problems[0].severity];
  return Date.now() - heardMs > LATE_MS ? ["No news", "warning"] : ["Healthy", "good"];
}

function bar(current) {
  const [state, tone] = health();
  const tab = ([name, [title]]) =>
    h("a", { href: link(name), "aria-current": name === current && "page" }, title);
  return h(
    "div.bar",
    h("a.brand", { href: link("") }, h("img", { src: "icon.svg", alt: "" }), "mneme"),
    h("nav", { "aria-label": "Pages" }, [...PAGES].map(tab)),
    h("a.badge.health", { href: link(""), class: tone }, h("span", { role: "status" }, state)),
    h(
      "button.plain.theme",
      {
        onclick: toggleTheme,
        title: "Light or dark",
        "aria-label": "Switch between light and dark",
      },
      h("i"),
    ),
  );
}

function warning() {
  const since = overview?.answered_ms
    ? ` This is the cluster as of ${clock(overview.answered_ms)}.`
    : "";
  if (failure) return prose(`${cutOff().what} ${cutOff().remedy}${since}`);
  return (
    overview && overview.answered_ms < overview.time_ms && `The catalogue does not answer.${since}`
  );
}

function draw() {
  isDrawDue = false;
  const at = route();
  const name = PAGES.has(at.name) ? at.name : "";
  const [title, view] = PAGES.get(name);
  document.title = `${overview?.problems.length ? `(${overview.problems.length}) ` : ""}${title} · mneme`;
  update(header, bar(name));
  const known = failure ? { ...overview, problems: [cutOff()] } : overview;
  const content = overview ? view(known, at) : note("Asking the cluster…");
  const focused = main.contains(document.activeElement) && document.activeElement.closest("a")?.hash;
  update(main, [
    h("p.banner", { role: "alert" }, warning()),
    h("div.page", { class: failure && "outdated" }, content),
  ]);
  // Elements are reused by position, so the focused link may have become that of another row.
  if (focused && document.activeElement.hash !== focused)
    [...main.querySelectorAll("a")].find((a) => a.hash === focused)?.focus({ preventScroll: true });
  const about = overview?.cluster && [
    `cluster ${overview.cluster}`,
    `version ${overview.version}`,
    `seen as ${overview.viewer.principal}`,
    "read-only",
  ];
  update(footer, about && about.map((text) => h("span", text)));
}

async function follow() {
  for (;;) {
    try {
      const next = await get("overview", { after: overview?.time_ms });
      if (next.time_ms && next.time_ms !== overview?.time_ms)
        [overview, heardMs] = [next, Date.now()];
      failure = null;
      nextRound();
    } catch (error) {
      failure = error;
    }
    redraw();
    if (failure) await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}

changes.addEventListener("change", () => {
  // A hidden tab draws nothing, and so asks for nothing but the overview.
  if (!isDrawDue) requestAnimationFrame(draw);
  isDrawDue = true;
});

addEventListener("hashchange", ({ oldURL, newURL }) => {
  const path = (url) => new URL(url).hash.split("?")[0];
  if (path(oldURL) !== path(newURL)) {
    forget();
    main.replaceChildren();
    main.focus();
    scrollTo(0, 0);
  }
  redraw();
});

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target.matches("input")) return event.key === "Escape" && main.focus();
  const [name, input] = [[...PAGES.keys()][event.key - 1], main.querySelector("input")];
  if (name !== undefined) location.hash = link(name);
  if (event.key === "/" && input) {
    event.preventDefault();
    input.focus();
  }
});

if (localStorage.getItem("theme")) setTheme(localStorage.getItem("theme"));
draw();
follow();
