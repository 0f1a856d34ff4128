// Requests to the console's server, and the page's place in the address.

const token = new URLSearchParams(location.search).get("token") ?? "";

/** Fired whenever the page should be drawn again. */
export const changes = new EventTarget();
export const redraw = () => changes.dispatchEvent(new Event("change"));

function query(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined);
  return given.length ? `?${new URLSearchParams(given)}` : "";
}

/** The JSON of a route. A failure has the `status` of the answer, if there was one. */
export async function get(path, parameters = {}) {
  const options = {
    headers: { Authorization: `Bearer ${token}` },
    signal: AbortSignal.timeout(30000),
  };
  const answer = await fetch(`api/${path}${query(parameters)}`, options);
  if (answer.ok) return answer.json();
  const isJson = answer.headers.get("Content-Type") === "application/json";
  const why = isJson ? (await answer.json()).error : await answer.text();
  throw Object.assign(new Error(why), { status: answer.status });
}

let slots = new Map();
let round = 0;

/** Says that a new sample has come, so that what `use` holds has aged. */
export const nextRound = () => (round += 1);

/** Forgets what the last page has used. */
export const forget = () => (slots = new Map());

/**
 * The last `{ data, error }` of a route, which is fetched again every `rounds` samples. When only
 * the parameters change, the old data stays until the new has come, and `isCurrent` is false.
 */
export function use(path, parameters = {}, rounds = 1) {
  if (!slots.has(path)) slots.set(path, {});
  const [slot, wanted] = [slots.get(path), query(parameters)];
  const age = slot.error ? Math.min(rounds, 3) : rounds;
  if (!slot.isLoading && (slot.answered !== wanted || round - slot.round >= age)) {
    Object.assign(slot, { isLoading: true, round });
    get(path, parameters)
      .then(
        (data) => ({ data, error: undefined }),
        // `fetch` throws a TypeError if the console is down. The banner says so, and old data stays.
        (error) => !(error instanceof TypeError) && { data: undefined, error: error.message },
      )
      .then((result) => {
        slot.isLoading = false;
        if (!result) return;
        Object.assign(slot, result, { answered: wanted });
        redraw();
      });
  }
  return { data: slot.data, error: slot.error, isCurrent: slot.answered === wanted };
}

/** The address of a page, such as `link("tables/7")`. */
export const link = (path, parameters = {}) => `#/${path}${query(parameters)}`;

/** The page in the address: its name, the id after it, and its parameters. */
export function route() {
  const [, name = "", id, parameters] =
    location.hash.match(/^#\/(\w*)(?:\/(\d+))?(?:\?(.*))?$/) ?? [];
  return { name, id, parameters: Object.fromEntries(new URLSearchParams(parameters)) };
}

/** Changes parameters of this page, without an entry in the browser's history. */
export function choose(changed) {
  const { name, id, parameters } = route();
  history.replaceState(null, "", link(id ? `${name}/${id}` : name, { ...parameters, ...changed }));
  redraw();
}
