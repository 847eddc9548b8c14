// Hash router. The page, its tab, and each table's search, filters, order and offset are all part of the address.

import { redraw } from "./dom.js";

/** @typedef {Record<string, string | number | boolean | null | undefined>} Query */

/** Returns the decoded segments and the parameters of the current address. */
export function getRoute() {
  const [path, ...query] = location.hash.replace(/^#\/?/, "").split("?");
  return { segments: path.split("/").map(decodeSegment), params: new URLSearchParams(query.join("?")) };
}

/** @param {string} segment */
function decodeSegment(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/** @param {string} name */
export const getParam = (name) => getRoute().params.get(name) ?? "";

/** Encodes a query string, without its empty values. @param {Query} query */
export function encodeQuery(query) {
  const pairs = Object.entries(query).filter(([, value]) => value != null && value !== "");
  return pairs.length ? `?${new URLSearchParams(pairs.map(([name, value]) => [name, String(value)]))}` : "";
}

/** @param {string[]} segments @param {Query} query */
export const toHref = (segments, query = {}) => `#/${segments.map(encodeURIComponent).join("/")}${encodeQuery(query)}`;

/** Changes parameters without adding to the browser's history. @param {Query} changes */
export function setParams(changes) {
  const { segments, params } = getRoute();
  history.replaceState(null, "", toHref(segments, { ...Object.fromEntries(params), ...changes }));
  redraw();
}
