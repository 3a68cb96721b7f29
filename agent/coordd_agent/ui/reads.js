// Reads for all views.

import { request } from "./api.js";

const WAIT = "55s";
const MIN_BACKOFF_MS = 500;
const MAX_DELAY_MS = 10_000;
const MIN_INTERVAL_MS = 250;
const BYTES_PER_MS = 50;

/** A key's flags have 64 bits, so large ones become strings: a number would round them. */
const parse = async (response) => JSON.parse((await response.text()).replace(/(Flags":\s*)(\d{16,})/g, '$1"$2"'));

/** Fetch one JSON document, or null if it does not exist. */
export async function get(path) {
  const response = await request(path, {}, [404]);
  return response.status === 404 ? null : parse(response);
}

const visible = (signal) =>
  new Promise((resolve) => {
    if (!document.hidden || signal.aborted) return resolve();
    document.addEventListener("visibilitychange", () => resolve(), { once: true, signal });
    signal.addEventListener("abort", () => resolve(), { once: true });
  });

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** The delay after a response of this size. It limits a large, constantly changing list to 50 KB per second. */
const rest = (response) => Math.min(MAX_DELAY_MS, Math.max(MIN_INTERVAL_MS, Number(response.headers.get("Content-Length")) / BYTES_PER_MS));

/**
 * Watch `path` with blocking queries until `signal` is aborted, and call `show` with each version (null for 404).
 * `report(path, error)` is called on failure, and `report(path, null)` when it works again. Any server may answer, so that the last known
 * state is shown while there is no leader. A hidden tab cancels its query and sends no more: a browser has few
 * connections for all its tabs.
 */
export async function follow(path, show, report, signal) {
  let index = 0;
  let backoff = MIN_BACKOFF_MS;
  const mark = path.includes("?") ? "&" : "?";
  while (!signal.aborted) {
    await visible(signal);
    if (signal.aborted) return;
    const attempt = new AbortController();
    const cancel = () => attempt.abort();
    signal.addEventListener("abort", cancel, { signal: attempt.signal });
    document.addEventListener("visibilitychange", cancel, { signal: attempt.signal });
    let response, body;
    try {
      response = await request(`${path}${mark}stale${index ? `&index=${index}&wait=${WAIT}` : ""}`, { signal: attempt.signal }, [404]);
      body = response.status === 404 ? null : await parse(response);
    } catch (error) {
      if (attempt.signal.aborted) continue;
      report(path, error);
      index = 0;
      await sleep(backoff);
      backoff = Math.min(2 * backoff, MAX_DELAY_MS);
      continue;
    } finally {
      cancel(); // removes the listeners
    }
    const now = Number(response.headers.get("X-Consul-Index"));
    if (!index || now !== index) show(body);
    index = now < index ? 0 : now;
    backoff = MIN_BACKOFF_MS;
    report(path, null);
    await sleep(now ? rest(response) : MAX_DELAY_MS); // no index means no blocking query, so poll
  }
}

/** Poll an endpoint that has no blocking queries, every `ms`. */
export async function repeat(path, show, report, signal, ms, slowdown = 0) {
  while (!signal.aborted) {
    await visible(signal);
    const began = performance.now();
    let body;
    try {
      body = await (await request(path, { signal })).json();
    } catch (error) {
      if (signal.aborted) return;
      report(path, error);
    }
    if (body !== undefined) {
      show(body);
      report(path, null);
    }
    // A costly read waits `slowdown` times as long as it took.
    await sleep(Math.max(ms, body === undefined ? 0 : slowdown * (performance.now() - began)));
  }
}

const RETRY_MS = 2_000;

/** Fetch one JSON document, and retry until that succeeds. Once `signal` is aborted, the promise never settles. */
export function getWithRetries(path, report, signal) {
  const { promise, resolve } = Promise.withResolvers();
  const done = new AbortController();
  repeat(path, (body) => (done.abort(), resolve(body)), report, AbortSignal.any([done.signal, signal]), RETRY_MS);
  signal.addEventListener("abort", () => report(path, null), { signal: done.signal });
  return promise;
}
