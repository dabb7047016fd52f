// Drives `cairn ui` in Chromium, and checks each page with axe in both themes.
// Usage: node console.js LINK LINK-OF-A-CONSOLE-WITHOUT-CLUSTER ENDPOINT [FOLDER-FOR-SCREENSHOTS]
// @ts-check

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";

import axe from "axe-core";
import { chromium } from "playwright-core";

const [link, lostLink, endpoint, screenshots] = process.argv.slice(2);
const origin = new URL(link).origin;

const browser = await chromium.launch({
  executablePath: (process.env.PATH ?? "").split(delimiter).map((folder) => join(folder, "chromium")).find(existsSync),
  args: ["--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
});
const page = await browser.newPage({ viewport: { width: 1360, height: 850 } });
page.setDefaultTimeout(90_000);

/** @type {string[]} */
const problems = [];
page.on("pageerror", (error) => problems.push(error.message));
page.on("console", (message) => {
  if (message.text().includes("Content Security Policy")) problems.push(message.text());
});
page.on("request", (request) => {
  if (new URL(request.url()).hostname !== "127.0.0.1") problems.push(`a request for ${request.url()}`);
});

/** @param {string | RegExp} text */
const see = (text) => page.getByText(text).first().waitFor();
/** @param {string} name */
const follow = (name) => page.getByRole("link", { name, exact: true }).first().click();
/** @param {string} name */
const press = (name) => page.getByRole("button", { name, exact: true }).click();
/** @param {string} path */
const open = (path) => page.goto(origin + path);

/**
 * Calls the store as another client.
 * @param {string} method
 * @param {Record<string, string>} fields
 */
async function callStore(method, fields) {
  const encoded = Object.entries(fields).map(([name, text]) => [name, btoa(text)]);
  const body = JSON.stringify(Object.fromEntries(encoded));
  const response = await fetch(`${endpoint}/v3/kv/${method}`, { method: "POST", body });
  assert.ok(response.ok);
  return response.json();
}

/** @param {string} key */
async function valueOf(key) {
  const { kvs } = await callStore("range", { key });
  return kvs && atob(kvs[0].value);
}

/**
 * Checks the accessibility of the page as it is now, and that it fits its window.
 * @param {string} name
 */
async function check(name) {
  await page.evaluate(axe.source);
  for (const colorScheme of /** @type {const} */ (["dark", "light"])) {
    await page.emulateMedia({ colorScheme });
    // The second theme differs only in its colours.
    const options = colorScheme === "dark" ? { runOnly: ["color-contrast", "link-in-text-block"] } : {};
    /** @type {import("axe-core").AxeResults} */
    const results = await page.evaluate(`axe.run(${JSON.stringify(options)})`);
    for (const { id, nodes } of results.violations) problems.push(`${name}, ${colorScheme}: ${id}: ${nodes[0].html}`);
    if (screenshots) await page.screenshot({ path: join(screenshots, `${name}-${colorScheme}.png`) });
  }
  if (await page.evaluate(() => document.documentElement.scrollWidth > innerWidth)) problems.push(`${name} is too wide`);
}

async function logIn() {
  await open("/keys");
  await see("This browser is not logged in");
  await check("login");
  await page.goto(link);
  assert.equal(page.url(), `${origin}/`, "the address keeps no secret");
}

async function browseByKeyboard() {
  await page.keyboard.press("2");
  await follow("/shop/");
  await see("logging.yaml");
  await callStore("put", { key: "/shop/announcement", value: "hello" });
  await page.locator(".feed").getByText("sessions/eu/").first().waitFor();
  await check("keys");

  await page.keyboard.press("/");
  await page.keyboard.type("SETT");
  await page.keyboard.press("Enter");
  await see(/Searched [\d,]+ names/);
  await page.keyboard.press("j");
  await page.keyboard.press("Enter");
  await see('"replicas": 5');
  await check("value");
  await follow("History");
  await see('-  "replicas": 3,');
  await check("history");

  await open("/keys?prefix=/shop/carts/");
  await follow("Next page");
  await see("0100");
}

async function readValues() {
  for (const [key, text] of [["logging.yaml", "YAML"], ["thumbnail", "000000f0  f0 f1"], ["none", "does not exist"]]) {
    await open(`/key?key=/shop/${key}`);
    await see(text);
  }

  await open("/key?key=/registry/secrets/shop/db");
  await see("Kubernetes Secret");
  assert.doesNotMatch(await page.content(), /hunter2|aHVudGVy/);
  await check("secret");
  await follow("Show them");
  await see(btoa("hunter2"));

  // Markup in a key or a value stays text, and a link carries any bytes.
  await open("/keys?prefix=/odd/");
  await follow("<img src=x>&\\xff\\n");
  await see("</pre><script>document.title='broken'</script>");
  assert.equal(await page.locator("main img, main script").count(), 0);
  await follow("Undo");
  await page.getByLabel("Return to revision").fill("2");
  await press("Show the plan");
  await see("delete, because created since");
}

async function editWithConflict() {
  await open("/key?key=/shop/announcement");
  await follow("Edit");
  await page.getByLabel("Value").fill("\nmine\nü");
  await callStore("put", { key: "/shop/announcement", value: "theirs" });
  await press("Save");
  await see("another client has changed this key");
  assert.equal(await valueOf("/shop/announcement"), "theirs");
  await check("conflict");
  await press("Save");
  await see("Changed at revision");
  assert.equal(await valueOf("/shop/announcement"), Buffer.from("\nmine\nü").toString("latin1"));

  await follow("Edit");
  await page.getByLabel("I want to delete this key").check();
  await press("Delete");
  await see("Undo to before this");
  assert.equal(await valueOf("/shop/announcement"), undefined);

  await open("/edit?key=/shop/new.json");
  await page.getByLabel("Value").fill('{"a": 1,}');
  await press("Save");
  await see("not valid JSON");
  await check("broken-json");
  await page.getByLabel("Save it all the same").check();
  await press("Save");
  await see("Changed at revision");

  await open("/keys?prefix=/shop/");
  await follow("New key");
  await page.getByLabel("Name").fill("banner");
  await page.getByLabel("Value").fill("sale");
  await press("Save");
  await see("Changed at revision");
  assert.equal(await valueOf("/shop/banner"), "sale");
}

async function undoDeletion() {
  const order = await valueOf("/shop/orders/0299");
  await callStore("deleterange", { key: "/shop/orders/", range_end: "/shop/orders0" });
  await open("/keys?prefix=/shop/orders/");
  await see("No keys here");
  await check("empty");
  await follow("the history");
  await follow("Undo to before this");
  await see("several transactions");
  await check("plan");

  await callStore("put", { key: "/shop/orders/0000", value: "newer" });
  await press("Write 300 keys");
  await see("Wrote 299 keys, but skipped 1");
  await check("undone");
  assert.deepEqual([await valueOf("/shop/orders/0000"), await valueOf("/shop/orders/0299")], ["newer", order]);
  await follow("Revert these writes");
  await see("Delete 299 keys");
  await check("revert");
}

async function findSpaceLoadAndLocks() {
  await page.keyboard.press("3");
  await see("Largest keys");
  await check("space");
  await page.locator(".treemap").getByText("sessions/").last().click({ force: true });
  await page.getByRole("link", { name: "eu/", exact: true }).waitFor();

  await page.keyboard.press("4");
  await see("requestsPerSecond 5,000");
  await see("/shop/sessions/");
  await check("load");

  await page.keyboard.press("5");
  await see("writer-agent");
  await see("scheduler-7d9f");
  assert.equal(await page.getByRole("row", { name: "/locks/migration" }).locator(".badge").count(), 2, "waiters");
  await check("locks");
}

async function readArchive() {
  await open("/history?key=/shop/settings");
  await follow("Read the archive, with times and users");
  // The archiver uploads its log every ten seconds.
  while (!(await page.getByText(/\d UTC$/).count())) await page.reload();
  await see('+  "replicas": 5,');
}

async function showOverview() {
  await page.keyboard.press("1");
  await see("Healthy");
  await see("Green can be restored");
  assert.equal(await page.getByText("follower", { exact: true }).count(), 2);
  await check("overview");
  await page.setViewportSize({ width: 390, height: 850 });
  await check("narrow");
  for (const [name, text] of [["space", "Largest keys"], ["load", "/shop/prices/"], ["locks", "scheduler-7d9f"]]) {
    await open(`/${name}`);
    await see(text);
    await check(`narrow-${name}`);
    const squeezed = await page.locator("td .name").evaluateAll((names) =>
      names.filter((name) => name.clientWidth < 7 * Math.min(name.textContent?.length ?? 0, 20)).length);
    assert.equal(squeezed, 0, `names in ${name}`);
  }
  await page.setViewportSize({ width: 1360, height: 850 });

  await press("Light / dark");
  await page.reload();
  assert.equal(await page.locator("html").getAttribute("data-theme"), "dark");

  await page.goto(lostLink);
  await see("Unavailable");
  await check("unavailable");
  await page.keyboard.press("2");
  await see("The cluster does not answer");
  await check("error");
}

try {
  const keySteps = [browseByKeyboard, readValues, editWithConflict, undoDeletion];
  for (const step of [logIn, ...keySteps, findSpaceLoadAndLocks, readArchive, showOverview]) {
    console.log(step.name);
    await step();
  }
  assert.deepEqual(problems, []);
  console.log("all steps passed");
} catch (error) {
  console.error(page.url(), await page.locator("body").innerText(), problems);
  throw error;
} finally {
  await browser.close();
}
