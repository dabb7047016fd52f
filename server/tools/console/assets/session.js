// Loads pages and sends forms with the secret, and keeps unsaved work for Back, a reload and a duplicated tab.
//
// The secret is in localStorage, which only pages of this port can read. A browser cannot add it to a navigation. So a
// link first gets the page "not logged in", and this script then fetches the real one.
// @ts-check
"use strict";

const STOPPED = "The console does not answer. Is 'cairn ui' still running?";
const LOGGED_OUT = "Nothing was changed: this browser is not logged in. Open the link that 'cairn ui' has printed.";

const offeredSecret = new URLSearchParams(location.search).get("secret");
/** Names this entry of the tab's history in sessionStorage. */
const entry = history.state ?? String(Math.random());
history.replaceState(entry, "", location.href.replace(/[?&]secret=[^&#]*$/, ""));
document.documentElement.classList.add("loading");

/** The content of the page, as the server has rendered it. */
let rendered = "";

const content = () => /** @type {HTMLElement} */ (document.querySelector("main"));
const textFields = () =>
  /** @type {HTMLInputElement[]} */ ([...document.querySelectorAll("#edit input:not([type]), #edit textarea")]);

/**
 * @param {string} address
 * @param {RequestInit} [options]
 */
async function fetchPage(address, options) {
  const headers = { Authorization: `Bearer ${localStorage.getItem("secret")}` };
  const response = await fetch(address, { ...options, headers });
  return { response, page: new DOMParser().parseFromString(await response.text(), "text/html") };
}

/** @param {Document} page */
function show(page) {
  document.title = page.title;
  if (page !== document) document.body.replaceWith(page.body);
  rendered = content().innerHTML;
  dispatchEvent(new Event("page"));
}

/**
 * Shows a message above the page, in place of the last one.
 * @param {string} tone
 * @param {(string | Node)[]} parts
 */
function notify(tone, ...parts) {
  document.getElementById("message")?.remove();
  const message = Object.assign(document.createElement("p"), { id: "message", className: `notice ${tone}`, role: "alert" });
  message.append(...parts);
  content().prepend(message);
  message.scrollIntoView({ block: "nearest" });
}

/** Keeps the typed text only together with its whole page, whose forms have the revision that the text was read at. */
function keep() {
  sessionStorage.removeItem(entry);
  try {
    sessionStorage.setItem(entry, JSON.stringify({ rendered, texts: textFields().map((field) => field.value) }));
  } catch {
    // The storage is full. The next visit shows the present value.
  }
}

/**
 * Shows the page that was kept for this entry of the history, or else the new one.
 * @param {Document} page
 */
function restoreOrShow(page) {
  const kept = JSON.parse(sessionStorage.getItem(entry) ?? "null");
  const main = page.querySelector("main");
  if (!kept || !main) return show(page);
  main.innerHTML = kept.rendered;
  show(page);
  textFields().forEach((field, index) => (field.value = kept.texts[index]));

  const discard = Object.assign(document.createElement("button"), { textContent: "Discard it and reload" });
  discard.addEventListener("click", () => {
    sessionStorage.removeItem(entry);
    location.reload();
  });
  notify("info", "This is the page as you left it. ", discard);
}

async function load() {
  if (!document.getElementById("login")) {
    // Only a secret that the console has accepted is stored, so an old link logs no tab out.
    if (offeredSecret && document.getElementById("main")) localStorage.setItem("secret", offeredSecret);
    return show(document);
  }
  if (!localStorage.getItem("secret")) return;
  const { response, page } = await fetchPage(location.href);
  if (response.status === 401) return;
  restoreOrShow(page);
  scrollTo(0, Number(sessionStorage.getItem(`${entry}-scroll`)));
}

/** @param {HTMLFormElement} form */
async function send(form) {
  const body = new URLSearchParams([...new FormData(form)].map(([name, value]) => [name, String(value)]));
  const { response, page } = await fetchPage(form.action, { method: "POST", body });
  if (response.redirected) {
    sessionStorage.removeItem(entry);
    location.assign(response.url);
  } else if (response.ok || page.querySelector("form[method=post]")) {
    show(page);
    scrollTo(0, 0);
    keep();
  } else {
    // The form stays, with its text.
    const reason = page.querySelector(".notice, .refusal p")?.textContent ?? response.statusText;
    notify("danger", response.status === 401 ? LOGGED_OUT : reason);
  }
}

addEventListener("DOMContentLoaded", () =>
  load()
    .catch(() => notify("danger", STOPPED))
    .finally(() => document.documentElement.classList.remove("loading")));

addEventListener("submit", (event) => {
  const [form, main] = [event.target, content()];
  if (!(form instanceof HTMLFormElement) || form.method !== "post") return;
  event.preventDefault();
  // What was sent cannot be edited or sent again until the answer is there.
  main.inert = true;
  send(form)
    .catch(() => notify("danger", STOPPED))
    .finally(() => (main.inert = false));
});

addEventListener("input", (event) => textFields().some((field) => field === event.target) && keep());
// The browser's own restoration comes before the page is there.
addEventListener("pagehide", () => sessionStorage.setItem(`${entry}-scroll`, String(scrollY)));
// A login in another tab also opens this one.
addEventListener("storage", (event) => event.key === "secret" && document.getElementById("login") && location.reload());
