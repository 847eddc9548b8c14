// Login and logout. The token is exchanged for a session, and is not stored.

import { showResult } from "../actions.js";
import { request, storage } from "../api.js";
import { code } from "../components.js";
import { h, redraw } from "../dom.js";

let failure = "";

/** @param {RequestInit} options */
async function changeSession(options) {
  const session = await (await request("auth/session", options)).json();
  storage.set("session", session.session_key ?? "");
  location.reload();
}

/** @param {SubmitEvent & {target: HTMLFormElement}} event */
function onsubmit(event) {
  event.preventDefault();
  const token = String(new FormData(event.target).get("token")).trim();
  changeSession({ method: "POST", headers: { Authorization: `Bearer ${token}` } }).catch((error) => {
    failure = `Login failed: ${error.message}`;
    redraw();
  });
}

export function loginPage() {
  return h("main", { key: "login" }, h("form.card.login", { onsubmit },
    h("h1", {}, "Log in to Tepui"),
    h("p.muted", {}, "Use the token from your client file, or one from ", code("tepui token create --user"), "."),
    h("label", {}, "Token",
      h("input", { name: "token", type: "password", autocomplete: "current-password", required: true })),
    failure && h("p.banner.bad", { role: "alert" }, failure),
    h("button.primary", {}, "Log in")));
}

/** @param {string} principal */
export function logoutButton(principal) {
  const onclick = () => {
    // The key is forgotten even if the master is down.
    storage.set("session", "");
    changeSession({ method: "DELETE" })
      .catch((error) => showResult({ message: `Logout failed: ${error.message}`, tone: "bad" }));
  };
  return h("div.row", {}, principal, h("button.small", { onclick }, "Log out"));
}
