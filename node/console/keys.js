// The key browser. It reads only when asked to, and the node has already escaped all keys and values.

import { UNKNOWN, byId, bytes, html, period, plural, show } from "./dom.js";
import { heading, muted, table, withCode } from "./panels.js";

let get = null;
// The query of the listing, the tokens of the pages up to the current one, and that page.
let [query, tokens, page] = ["", [], null];
let selected = null;
// Counts the requests for each panel, so that the reply to a superseded one is dropped.
const requests = { "key-list": 0, "key-detail": 0 };

function failure({ status, message }) {
  const advice = { 401: " Sign in first.", 403: " Enter a prefix that you may read." }[status] ?? "";
  return html(
    "p",
    { class: "refused", role: "alert" },
    withCode(`${message[0].toUpperCase()}${message.slice(1)}.${advice}`),
  );
}

async function load(id, path, render) {
  const own = ++requests[id];
  byId(id).classList.add("loading");
  const { reply, error } = await get(path).then(
    (reply) => ({ reply }),
    (error) => ({ error }),
  );
  if (own !== requests[id]) return;
  byId(id).classList.remove("loading");
  show(id, error ? failure(error) : render(reply));
}

function listing() {
  const open = (it) =>
    html("button", { class: "link", "aria-pressed": it.encoded === selected }, html("code", {}, it.key));
  const columns = [
    ["Key", "key", open],
    ["Version", "number", (it) => it.version],
    ["Expires", "number", (it) => (it.has_lease ? "with lease" : it.ttl_ms ? `in ${period(it.ttl_ms)}` : UNKNOWN)],
  ];
  const turn = (name, isPossible) => html("button", { "data-turn": name, disabled: isPossible ? null : "" }, name);
  const nothing = page.next
    ? "No keys on this page, but more may follow."
    : `No ${tokens.length > 1 ? "more " : ""}keys have this prefix.`;
  return [
    page.keys.length ? table(columns, page.keys, (it) => ({ "data-key": it.encoded })) : muted(nothing),
    (tokens.length > 1 || page.next) &&
      html(
        "div",
        { class: "pages" },
        turn("Previous", tokens.length > 1),
        `Page ${tokens.length}`,
        turn("Next", page.next),
      ),
  ];
}

function leaseOf({ error, id, has_ended, remaining_ms, ttl_ms }) {
  if (error) return `unknown: ${error}`;
  return [
    html("code", {}, id),
    has_ended ? ", ended" : ttl_ms && `, ${period(remaining_ms)} of ${period(ttl_ms)} left`,
  ];
}

function lock({ found, lease, queue, version }) {
  if (queue?.error) return muted(`Its waiters as a lock are unknown: ${queue.error}.`);
  if (!queue || !(lease?.id || queue.length)) return null;
  let state = found ? "The key has no lease, so it blocks the waiters until it is deleted." : "The lock is free.";
  if (lease) state = lease.id ? `Held by the lease above, with fencing token ${version}.` : "";
  const unlisted = queue.length - queue.waiters.length;
  return [
    heading(
      queue.length ? "Lock" : "If this key is a lock",
      `${queue.is_complete ? "" : "at least "}${plural(queue.length, "waiter")}`,
    ),
    html("p", {}, state),
    queue.is_complete
      ? [
          html(
            "ol",
            { class: "queue" },
            queue.waiters.map((waiter) => html("li", {}, "lease ", html("code", {}, waiter))),
          ),
          unlisted > 0 && muted(`And ${unlisted} more.`),
        ]
      : muted(withCode("The queue is too long to show here. Use `kvctl lock --status`.")),
  ];
}

function detail(key) {
  const row = (name, value) => [html("dt", {}, name), html("dd", {}, value)];
  const isCut = key.preview_bytes < key.bytes;
  return [
    html("h2", {}, html("code", {}, key.key)),
    key.found
      ? [
          html(
            "dl",
            {},
            row("Version", key.version),
            row("Size", bytes(key.bytes)),
            key.lease
              ? row("Lease", leaseOf(key.lease))
              : row("Expires", key.ttl_ms === null ? "never" : `in ${period(key.ttl_ms)}`),
          ),
          key.bytes > 0 && html("pre", { tabindex: 0 }, key.preview),
          isCut &&
            muted(withCode(`These are the first ${bytes(key.preview_bytes)}. \`kvctl get\` prints the whole value.`)),
        ]
      : muted("This key does not exist."),
    lock(key),
  ];
}

function list() {
  return load("key-list", `api/keys?${query}&page=${tokens.at(-1)}`, (reply) => {
    page = reply;
    return listing();
  });
}

// Lists the first page of the prefix in the form.
export function search() {
  [query, tokens, selected] = [new URLSearchParams({ prefix: byId("prefix").value }), [""], null];
  requests["key-detail"]++;
  show("key-detail", muted("Select a key to see its value, lease and waiters."));
  byId("key-detail").classList.remove("loading");
  list();
}

export function start(getter) {
  get = getter;
  byId("browse").addEventListener("submit", (event) => {
    event.preventDefault();
    search();
  });
  byId("key-list").addEventListener("click", async ({ target }) => {
    if (byId("key-list").classList.contains("loading")) return;
    const { turn, key } = target.closest("[data-turn], [data-key]")?.dataset ?? {};
    if (turn) {
      tokens = turn === "Next" ? [...tokens, page.next] : tokens.slice(0, -1);
      list();
    } else if (key) {
      selected = key;
      show("key-list", listing());
      await load("key-detail", `api/key?key=${key}`, detail);
      byId("key-detail").scrollIntoView({ block: "nearest" });
    }
  });
}
