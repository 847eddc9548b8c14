// API client. A view asks for its data each time it renders; that data is polled until no view asks for it any more.
// Each poll has at most one request in flight, and none in a hidden tab.

import { redraw } from "./dom.js";
import { encodeQuery, getRoute } from "./router.js";

/** @import { Query } from "./router.js" */
/** @import { Cluster, Views } from "./types.js" */
/** @template T @typedef {{data?: T, error?: Error & {status?: number}, loadedAt: number}} Polled */
/** @typedef {{mode: string, principal?: string, login_required: boolean, unprotected: boolean}} Session */

/** Views render every second, so this is about two seconds in effect. */
const POLL_DELAY_MS = 1500;
const READ_TIMEOUT_MS = 10_000;

/** @type {Map<string, Polled<any> & {variant?: string, dueAt: number, isLoading?: boolean, isUsed?: boolean}>} */
const polls = new Map();
/** @type {Map<string, string>} */
const unsavedSettings = new Map();
let host = location.host;
let clockOffsetMs = 0;

/** Settings of this origin. Where the browser blocks storage, they last until the page is reloaded. */
export const storage = {
  /** @param {string} name */
  get(name) {
    try {
      return unsavedSettings.get(name) ?? localStorage.getItem(`tepui.${name}`) ?? "";
    } catch {
      return "";
    }
  },
  /** @param {string} name @param {string} value */
  set(name, value) {
    try {
      localStorage.setItem(`tepui.${name}`, value);
    } catch {
      unsavedSettings.set(name, value);
    }
    redraw();
  },
};

/** Returns the time on the master's clock. */
export const now = () => Date.now() + clockOffsetMs;

/** Returns the master that serves the data while the page's own is down. */
export const getFallback = () => (host === location.host ? null : host);

/** @param {string} text */
export const isAddress = (text) => /^([\w.-]+|\[[\da-f:.]+\])(:\d+)?$/i.test(text);

/**
 * Sends a request below `/tepui/v1/`. The error that it throws has a `status` if the master responded.
 * @param {string} path
 * @param {RequestInit} options
 */
export async function request(path, options = {}, master = location.host) {
  const headers = new Headers(options.headers);
  // Not a cookie, which would also reach other ports of the host, where tasks listen.
  if (location.protocol === "https:") headers.set("Tepui-Session", storage.get("session"));
  const url = `${location.protocol}//${master}/tepui/v1/${path}`;
  const response = await fetch(url, { signal: AbortSignal.timeout(READ_TIMEOUT_MS), ...options, headers })
    .catch((cause) => Promise.reject(new Error(`the master at ${master} does not respond`, { cause })));
  if (response.ok) return response;
  const { status } = response;
  throw Object.assign(new Error((await response.text()).trim() || `HTTP status ${status}`), { status });
}

/** Reads from the master that currently serves the data. @param {string} path @param {Query} query */
export const get = (path, query) => request(path + encodeQuery(query), {}, host);

/** @param {string} route @param {Query} query @returns {Promise<any>} */
export const fetchView = async (route, query = {}) => (await get(`view/${route}`, query)).json();

/**
 * Returns the latest result of `load`, and calls it again when that is due.
 * @template T
 * @param {string} key
 * @param {(previous: T | undefined) => Promise<T>} load
 * @param {string} variant A change loads at once, but keeps the previous data until then.
 * @returns {Polled<T>}
 */
export function poll(key, load, variant = "") {
  const entry = polls.get(key) ?? { loadedAt: 0, dueAt: 0 };
  polls.set(key, entry);
  entry.isUsed = true;
  const isDue = entry.variant !== variant || (performance.now() >= entry.dueAt && !document.hidden);
  if (isDue && !entry.isLoading) {
    Object.assign(entry, { variant, isLoading: true });
    load(entry.data)
      .then((data) => ({ data, error: undefined, loadedAt: Date.now() }), (error) => ({ error }))
      .then((result) => {
        Object.assign(entry, result, { isLoading: false, dueAt: performance.now() + POLL_DELAY_MS });
        redraw();
      });
  }
  return entry;
}

/** Renders a view, and ends the polls that it did not ask for. @template T @param {() => T} view */
export function collectPolls(view) {
  for (const entry of polls.values()) entry.isUsed = false;
  const content = view();
  for (const [key, entry] of polls) if (!entry.isUsed) polls.delete(key);
  return content;
}

/** Reloads all data without delay. */
export function refresh() {
  for (const entry of polls.values()) entry.variant = undefined;
  redraw();
}

/**
 * @template {keyof Views} Route
 * @param {Route} route
 * @param {Query} query
 * @returns {Polled<Views[Route]>}
 */
export const pollView = (route, query = {}) => poll(route + encodeQuery(query), () => fetchView(route, query));

/**
 * @template {keyof import("./types.js").Rows} Route
 * @param {Route} route
 * @param {Query} query
 * @returns {Polled<import("./types.js").List<import("./types.js").Rows[Route]>>}
 */
export function pollList(route, query) {
  return poll(`${route} ${getRoute().segments} ${query.path}`, () => fetchView(route, query), encodeQuery(query));
}

/** Polls the login state at the page's own master, and so notices when that is back. @returns {Polled<Session>} */
export function pollSession() {
  return poll("session", async () => {
    const session = await (await request("auth/session")).json();
    host = location.host;
    return session;
  });
}

/** Polls the masters and the problems, and fails over if there is no response. @returns {Polled<Cluster>} */
export function pollCluster() {
  return poll("cluster", async (previous) => {
    try {
      /** @type {Cluster} */
      const cluster = await fetchView("cluster");
      clockOffsetMs = cluster.now_ms - Date.now();
      return cluster;
    } catch (error) {
      if (previous && !("status" in Object(error))) {
        const hosts = [...new Set([location.host, ...previous.masters.map((master) => master.api).filter(isAddress)])];
        host = hosts[(hosts.indexOf(host) + 1) % hosts.length];
      }
      throw error;
    }
  });
}
