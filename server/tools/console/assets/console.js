// Keeps the live parts of a page current, switches the theme, and handles keys.
// @ts-check
"use strict";

const root = document.documentElement;
// This runs before the page is drawn, so it never flashes in the other theme.
root.dataset.theme = localStorage.getItem("theme") ?? "";

/** @type {EventSource[]} */
let sources = [];
let isPaused = false;
/** @type {Map<HTMLElement, string>} The updates that wait for the end of a selection. */
const postponed = new Map();

/** @param {string} text */
function showConnection(text) {
  const status = document.getElementById("connection");
  if (status && status.textContent !== text) status.textContent = text;
  root.classList.toggle("stale", text !== "");
}

/**
 * Replaces a part with HTML that the server has rendered and escaped. The focus stays on the link that had it.
 * @param {HTMLElement} part
 * @param {string} html
 */
function update(part, html) {
  const selection = getSelection();
  if (selection && !selection.isCollapsed && selection.containsNode(part, true)) {
    postponed.set(part, html);
    return;
  }
  postponed.delete(part);
  const focused = part.contains(document.activeElement) ? document.activeElement?.getAttribute("href") : null;
  part.innerHTML = html;
  if (focused) [...part.querySelectorAll("a")].find((link) => link.getAttribute("href") === focused)?.focus();
  if (part.querySelector("[data-reload]")) location.reload();
}

// A browser allows six connections to one address, so a hidden tab gives up its own.
function connect() {
  for (const source of sources) source.close();
  sources = [];
  if (document.hidden || isPaused) return;
  for (const part of document.querySelectorAll("div")) {
    if (!part.dataset.live) continue;
    // An EventSource cannot send a header.
    const address = new URL(part.dataset.live, location.href);
    address.searchParams.set("secret", localStorage.getItem("secret") ?? "");
    const source = new EventSource(address);
    source.onmessage = (event) => {
      showConnection("");
      update(part, event.data);
    };
    source.onerror = () => showConnection("Live updates have stopped. Is 'cairn ui' still running?");
    sources.push(source);
  }
}

function switchTheme() {
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("theme", root.dataset.theme);
}

/**
 * A key activates the element that names it in `data-key`. j and k move through the rows of tables.
 * @param {KeyboardEvent} event
 */
function handleKey(event) {
  const isTyping = event.target instanceof Element && event.target.matches("input, textarea, select");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  const target = document.querySelector(`[data-key="${CSS.escape(event.key)}"]`);
  if (target instanceof HTMLElement) {
    event.preventDefault();
    target.focus();
    target.click();
  } else if (event.key === "j" || event.key === "k") {
    const links = [...document.querySelectorAll("a")].filter((link) => link.matches("td:first-child a"));
    const index = links.findIndex((link) => link === document.activeElement);
    links[index + (event.key === "j" ? 1 : -1)]?.focus();
  }
}

/** Hides the plan of an undo, with its button, while the form shows other choices than those that it was made with. */
function followChoices() {
  const [form, plan, outdated] = ["choices", "plan", "outdated"].map((id) => document.getElementById(id));
  if (!(form instanceof HTMLFormElement) || !plan || !outdated) return;
  const readChoices = () => JSON.stringify([...new FormData(form).values()]);
  const planned = readChoices();
  form.addEventListener("input", () => {
    plan.hidden = readChoices() !== planned;
    outdated.hidden = !plan.hidden;
  });
}

// session.js sends this event for each page that it shows.
addEventListener("page", () => {
  document.getElementById("theme")?.addEventListener("click", switchTheme);
  const pause = document.getElementById("pause");
  isPaused = false;
  pause?.addEventListener("click", () => {
    isPaused = !isPaused;
    pause.setAttribute("aria-pressed", String(isPaused));
    connect();
  });
  followChoices();
  connect();
});
addEventListener("storage", (event) => event.key === "secret" && connect());
document.addEventListener("visibilitychange", connect);
document.addEventListener("selectionchange", () => postponed.forEach((html, part) => update(part, html)));
document.addEventListener("keydown", handleKey);
// Leaving the page would otherwise look like a lost connection.
addEventListener("beforeunload", () => sources.forEach((source) => (source.onerror = null)));
