// Reads for all views: their deadlines, retries and age.
//
// Over plain HTTP, a browser has six connections to a host for all its windows, and writes need one too. So only the window with the
// focus sends a blocking query, for the first path that it follows. All other paths are polled, a few at a time. A hidden tab reads nothing.
//
// A blocking query is as silent when nothing changes as when the agent is frozen. So `watchCluster` probes the agent and the leader.

import { ApiError, request } from "./api.js";

const WAIT_MS = 55_000;
const RESPONSE_TIMEOUT_MS = 15_000; // the agent reports its own timeout after 10 s
const BODY_TIMEOUT_MS = 60_000;
const MIN_BACKOFF_MS = 500;
const MAX_DELAY_MS = 10_000;
const MIN_INTERVAL_MS = 250;
const BYTES_PER_MS = 50;
const MIN_POLL_MS = 1_000;
const MAX_POLL_MS = 30_000;
const POLL_SLOWDOWN = 20;
// The sum of these three is the longest time for which an outage goes unnoticed.
const PROBE_EVERY_MS = 2_000;
const LEADER_TIMEOUT_MS = 3_500;
const AGENT_TIMEOUT_MS = 2_500;

const events = new EventTarget();
/** Aborted when the tab is hidden or shown, so that a hidden tab holds no connection. */
let visibility = new AbortController();
document.addEventListener("visibilitychange", () => {
  visibility.abort();
  visibility = new AbortController();
  events.dispatchEvent(new Event("change"));
});

/** Wait for an event, for `signal` to be aborted, or for `ms` if given. The event "change" means an outage's start or end, or a hidden or shown tab. */
function next(type, signal, ms) {
  const done = new AbortController();
  return new Promise((resolve) => {
    if (signal.aborted) return resolve();
    const timer = ms === undefined ? undefined : setTimeout(resolve, ms);
    done.signal.addEventListener("abort", () => clearTimeout(timer));
    events.addEventListener(type, resolve, { signal: done.signal });
    signal.addEventListener("abort", resolve, { signal: done.signal });
  }).finally(() => done.abort());
}

/** `lost` is "agent", "servers" or "leader". `asOf` is the last time at which the cluster's state was known, if it ever was. */
export class Outage extends Error {
  constructor(lost, asOf) {
    super({ agent: "The agent has been unreachable", servers: "No server has answered", leader: "The cluster has had no leader" }[lost]);
    this.lost = lost;
    this.asOf = asOf;
  }
}

let lost = "";
let confirmedAt;

/** Return the current `Outage`, or null. */
export const outage = () => (lost ? new Outage(lost, confirmedAt) : null);

/** Call `listener` whenever `outage()` may have changed, until `signal` is aborted. */
export const onOutage = (listener, signal) => events.addEventListener("change", () => listener(), { signal });

/** A key's flags have 64 bits, so large ones become strings: a number would round them. */
const parse = (text) => JSON.parse(text.replace(/(Flags":\s*)(\d{16,})/g, '$1"$2"'));

/** Return a response's `headers`, its `text`, its JSON `body` (null for 404), and the time that it took. */
async function read(path, { signal, timeoutMs = RESPONSE_TIMEOUT_MS, allowed = [404], ...options } = {}) {
  const deadline = new AbortController();
  const expire = () => deadline.abort(new DOMException("the request timed out", "TimeoutError"));
  const began = performance.now();
  let timer = setTimeout(expire, timeoutMs);
  try {
    const response = await request(path, { ...options, signal: AbortSignal.any([deadline.signal, signal].filter(Boolean)) }, allowed);
    clearTimeout(timer);
    timer = setTimeout(expire, BODY_TIMEOUT_MS);
    const text = await response.text();
    return { headers: response.headers, text, body: response.status === 404 ? null : parse(text), tookMs: performance.now() - began };
  } finally {
    clearTimeout(timer);
  }
}

/** Fetch one JSON document, or null if it does not exist. */
export const get = async (path) => (await read(path)).body;

/** Return what is lost, or "". The probes carry no token, so an expired one does not matter. */
async function probe(signal) {
  try {
    // During an outage the probe waits longer, so that a slow link still recovers.
    const { body: leader } = await read("/v1/status/leader", { secret: "", signal, timeoutMs: lost ? RESPONSE_TIMEOUT_MS : LEADER_TIMEOUT_MS });
    return leader ? "" : "leader";
  } catch (error) {
    if (error instanceof ApiError && error.status < 500) return lost; // a refusal, as by a proxy, says nothing about the cluster
    return read("/ui/settings.json", { secret: "", signal, timeoutMs: AGENT_TIMEOUT_MS }).then(() => "servers", () => "agent");
  }
}

/** Keep `outage()` up to date for the lifetime of the page. */
export async function watchCluster() {
  for (;;) {
    const { signal } = visibility;
    const began = Date.now();
    const result = document.hidden ? null : await probe(signal);
    if (result !== null && !signal.aborted) {
      if (!result) confirmedAt = began;
      if (result !== lost) (lost = result), events.dispatchEvent(new Event("change"));
    }
    await next("change", signal, PROBE_EVERY_MS);
  }
}

let polls = 0;

/** Read without blocking, as soon as this tab has a connection to spare. */
async function poll(path, options) {
  while (polls >= (document.hasFocus() ? 2 : 1) && !options.signal.aborted) await next("polled", options.signal);
  options.signal.throwIfAborted();
  polls += 1;
  try {
    return await read(path, options);
  } finally {
    polls -= 1;
    events.dispatchEvent(new Event("polled"));
  }
}

/** Send a blocking query. Return null if it was cancelled, because the window lost the focus or an outage began or ended. */
async function block(path, index, signal) {
  const attempt = new AbortController();
  const cancel = () => attempt.abort();
  addEventListener("blur", cancel, { signal: attempt.signal });
  onOutage(cancel, attempt.signal);
  try {
    return await read(`${path}&index=${index}&wait=${WAIT_MS}ms`, { signal: AbortSignal.any([signal, attempt.signal]), timeoutMs: WAIT_MS + RESPONSE_TIMEOUT_MS });
  } catch (error) {
    if (attempt.signal.aborted) return null;
    throw error;
  } finally {
    cancel(); // removes the listeners
  }
}

/**
 * Call `fetchNext` and then `take` until `signal` is aborted. Both are told whether the view needs a fresh response, as after a failure.
 * `take` returns the delay before the next read. A reported error has `asOf`, the time of the last response.
 */
async function keepCurrent({ path, report, signal, needsServer, fetchNext, take }) {
  let [backoff, needsFresh, asOf] = [MIN_BACKOFF_MS, true, undefined];
  const fail = (error) => ((needsFresh = true), report(path, error));
  while (!signal.aborted) {
    // Reads that can't succeed would only occupy connections.
    const isCutOff = lost === "agent" || (lost === "servers" && needsServer);
    if (isCutOff) fail(outage());
    if (isCutOff || document.hidden) {
      await next("change", signal);
      continue;
    }
    const attempt = AbortSignal.any([signal, visibility.signal]);
    let response;
    try {
      response = await fetchNext(needsFresh, attempt);
    } catch (error) {
      if (attempt.aborted) continue;
      fail(Object.assign(error, { asOf }));
      await next("change", signal, backoff * (0.5 + Math.random() / 2));
      backoff = Math.min(2 * backoff, MAX_DELAY_MS);
      continue;
    }
    if (!response || signal.aborted) continue;
    asOf = Date.now() - Number(response.headers.get("X-Consul-LastContact"));
    // A page that is opened without a leader learns the age of the state only from the responses.
    if (lost === "leader" && Number(response.headers.get("X-Consul-LastContact"))) confirmedAt ??= asOf;
    const delay = take(response, needsFresh);
    [backoff, needsFresh] = [MIN_BACKOFF_MS, false];
    report(path, null);
    await next("change", signal, delay);
  }
}

/** The delay after a response of this size. It limits a large, constantly changing list to 50 KB per second. */
const rest = (headers) => Math.min(MAX_DELAY_MS, Math.max(MIN_INTERVAL_MS, Number(headers.get("Content-Length")) / BYTES_PER_MS));

/** The active calls of `follow`, oldest first. */
const followers = new Set();

/**
 * Watch `path` until `signal` is aborted, and call `show` with each version (null for 404). `report(path, error)` is called on failure,
 * and `report(path, null)` when it works again. Any server may answer, so that the last known state is shown while there is no leader.
 * A view should follow its largest list first, because the others are polled.
 */
export async function follow(path, show, report, signal) {
  const stale = `${path}${path.includes("?") ? "&" : "?"}stale`;
  const follower = { signal };
  const mayBlock = () => document.hasFocus() && [...followers].find((other) => !other.signal.aborted) === follower;
  let index = 0;
  let shown; // a change of permissions can change the text and keep the index
  const fetchNext = (needsFresh, attempt) => (index && !needsFresh && mayBlock() ? block(stale, index, attempt) : poll(stale, { signal: attempt }));
  const take = ({ headers, text, body, tookMs }, needsFresh) => {
    const now = Number(headers.get("X-Consul-Index"));
    if (needsFresh || !index || now !== index || text !== shown) show(body);
    shown = text;
    index = now < index ? 0 : now;
    if (!now) return MAX_DELAY_MS; // the endpoint has no blocking queries
    return mayBlock() ? rest(headers) : Math.max(MIN_POLL_MS, rest(headers), Math.min(MAX_POLL_MS, POLL_SLOWDOWN * tookMs));
  };
  followers.add(follower);
  await keepCurrent({ path, report, signal, needsServer: true, fetchNext, take }).finally(() => followers.delete(follower));
}

/** Poll an endpoint that has no blocking queries, every `ms`. A costly read waits `slowdown` times as long as it took, up to `maxMs`. */
export function repeat(path, show, report, signal, ms, slowdown = 0, maxMs = Infinity) {
  const take = ({ body, tookMs }) => (show(body), Math.max(ms, Math.min(maxMs, slowdown * tookMs)));
  return keepCurrent({ path, report, signal, needsServer: /[?&]stale\b/.test(path), fetchNext: (_, attempt) => poll(path, { signal: attempt, allowed: [] }), take });
}

/** Fetch one JSON document, and retry until that succeeds. Once `signal` is aborted, the promise never settles. */
export function getWithRetries(path, report, signal) {
  const { promise, resolve } = Promise.withResolvers();
  const done = new AbortController();
  repeat(path, (body) => (done.abort(), resolve(body)), report, AbortSignal.any([done.signal, signal]), MAX_DELAY_MS);
  signal.addEventListener("abort", () => report(path, null), { signal: done.signal });
  return promise;
}
