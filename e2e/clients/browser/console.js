// Drives `cairn ui` in Chromium, and checks each page with axe in both themes.
// Usage: node console.js LINK LINK-OF-A-CONSOLE-WITHOUT-CLUSTER ENDPOINT ENDPOINT-OF-A-SMALL-STORE CAIRN [FOLDER-FOR-SCREENSHOTS]
// @ts-check

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { createServer } from "node:http";
import { delimiter, join } from "node:path";
import { createInterface } from "node:readline";

import axe from "axe-core";
import { chromium } from "playwright-core";

const [link, lostLink, endpoint, smallEndpoint, cairn, screenshots] = process.argv.slice(2);
const origin = new URL(link).origin;

const browser = await chromium.launch({
  executablePath: (process.env.PATH ?? "").split(delimiter).map((folder) => join(folder, "chromium")).find(existsSync),
  args: ["--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
});
const context = await browser.newContext({ viewport: { width: 1360, height: 850 } });
context.setDefaultTimeout(90_000);
const page = await context.newPage();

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
const open = (path) => page.goto(origin + path).then(loaded);
/** A page arrives after the browser's event `load`. */
const loaded = () => page.locator("h1:visible").waitFor();

/**
 * Calls the store as another client.
 * @param {string} method
 * @param {object} fields
 */
async function callStore(method, fields, store = endpoint) {
  const body = JSON.stringify(fields, (_, value) => (typeof value === "string" ? btoa(value) : value));
  const response = await fetch(`${store}/v3/kv/${method}`, { method: "POST", body });
  const answer = await response.json();
  assert.ok(response.ok, answer.message);
  return answer;
}

/**
 * Writes keys in one transaction.
 * @param {string[]} keys
 * @param {string} value
 */
const putAll = (keys, value, store = endpoint) =>
  callStore("txn", { success: keys.map((key) => ({ requestPut: { key, value } })) }, store);

/**
 * Runs a console of the small store while `use` runs with its link.
 * @param {string} address
 * @param {(link: string) => Promise<void>} use
 */
async function withConsole(address, use) {
  const flags = ["--write", "--exit-with-stdin", `--listen=${address}`, `--endpoints=${smallEndpoint}`];
  const child = spawn(cairn, ["ui", ...flags], { stdio: ["pipe", "pipe", "ignore"] });
  try {
    const [line] = await once(createInterface(child.stdout), "line");
    await use(line);
  } finally {
    child.kill();
    await once(child, "exit");
  }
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

async function keepSecretFromOtherPorts() {
  const other = createServer((_, response) => response.end("another server")).listen(0, "127.0.0.1");
  await once(other, "listening");
  const { port } = /** @type {import("node:net").AddressInfo} */ (other.address());
  const visit = once(other, "request");
  await page.evaluate((address) => location.assign(address), `http://127.0.0.1:${port}/`);
  const [{ headers }] = await visit;
  await see("another server");
  assert.deepEqual([headers.cookie, headers.referer, headers.authorization], [undefined, undefined, undefined]);
  assert.equal(await page.evaluate(() => localStorage.length + sessionStorage.length), 0);
  await page.goBack();
  other.close().closeAllConnections();
  await see("Healthy");

  const tab = await context.newPage();
  await tab.goto(`${origin}/?secret=of-an-earlier-console`);
  await tab.getByText("Healthy").first().waitFor();
  await tab.close();

  await open("/keys?prefix=/shop/carts/");
  await page.getByRole("link", { name: "0099" }).click();
  await see("Changed at revision");
  await page.goBack();
  await page.waitForFunction(() => scrollY > 1000);
  assert.ok(!(await page.content()).includes(new URL(link).searchParams.get("secret") ?? ""));
  await open("/");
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

async function keepTextWithItsRevision() {
  const key = "/shop/motto";
  const field = page.getByLabel("Value");
  /** @param {string} value */
  const writeAsOther = (value) => callStore("put", { key, value });
  /** @param {string} theirs */
  const saveIntoConflict = async (theirs) => {
    assert.equal(await field.inputValue(), "mine");
    await press("Save");
    await page.locator(".patch, .facts").waitFor();
    assert.equal(await valueOf(key), theirs);
    await see(`-${theirs}`);
  };
  const leaveAndReturn = async () => {
    await follow("Locks");
    await see("Locks and claims");
    await page.goBack();
  };

  await writeAsOther("first");
  await open(`/edit?key=${key}`);
  await field.fill("mine");
  // From the second round on, the text is that of the page of a conflict.
  for (const [round, comeBack] of [leaveAndReturn, () => page.reload(), leaveAndReturn].entries()) {
    await writeAsOther(`theirs ${round}`);
    await comeBack();
    await saveIntoConflict(`theirs ${round}`);
  }

  // The button that deletes has the revision of the shown page too.
  await writeAsOther("unseen");
  await leaveAndReturn();
  await see("This is the page as you left it");
  await check("restored");
  await page.getByLabel("I want to delete this key").check();
  await press("Delete");
  await see("Not deleted");
  assert.equal(await valueOf(key), "unseen");

  await writeAsOther("newest");
  await page.reload();
  await press("Discard it and reload");
  await page.waitForFunction(() => document.querySelector("textarea")?.value === "newest");
}

async function runOnlyTheShownPlan() {
  const { header } = await callStore("put", { key: "/plan/deleted", value: "old" });
  await callStore("deleterange", { key: "/plan/deleted" });
  await callStore("put", { key: "/plan/created", value: "new" });
  await open(`/undo?prefix=/plan/&to=${header.revision}`);
  const button = page.getByRole("button", { name: "Write 1 key and delete 1 key" });
  const onlyDeleted = page.getByLabel("Only recreate deleted keys");
  const revision = page.getByLabel("Return to revision");
  const leases = page.getByLabel("Keys with a lease");

  for (const [change, revert] of [
    [() => onlyDeleted.check(), () => onlyDeleted.uncheck()],
    [() => revision.fill("2"), () => revision.fill(header.revision)],
    [() => leases.selectOption("detach"), () => leases.selectOption("skip")],
  ]) {
    await change();
    assert.equal(await button.count(), 0, "the button of a plan with other choices");
    await revert();
    await button.waitFor();
  }

  await onlyDeleted.check();
  await check("outdated-plan");
  await press("Show the plan");
  await page.getByRole("button", { name: "Write 1 key", exact: true }).waitFor();
  await page.goBack();
  await button.waitFor();
  assert.equal(await onlyDeleted.isChecked(), false, "the choices of the earlier plan");
  await page.goForward();
  await press("Write 1 key");
  await see("Wrote 1 key");
  assert.deepEqual([await valueOf("/plan/deleted"), await valueOf("/plan/created")], ["old", "new"]);
  await page.reload();
  await see("Revert these writes");
}

async function undoOnlyOneChange() {
  const keys = ["apple", "lemon", "order:0041", "order:0042", "zoo"];
  const later = ["banana", "order:00411"];
  for (const [change, writes] of /** @type {[() => Promise<any>, string][]} */ ([
    [() => callStore("deleterange", { key: "order:", range_end: "order;" }), "2 keys"],
    [() => callStore("deleterange", { key: "a", range_end: "m" }), "2 keys"],
    [() => callStore("deleterange", { key: "order:0041" }), "1 key"],
    [() => putAll(["apple", "zoo"], "changed"), "2 keys"],
  ])) {
    await putAll(keys, "before");
    const { header } = await change();
    await putAll(later, "later");
    await open(`/history?to=${header.revision}`);
    await follow("Undo to before this");
    // The choices can change, and the keys stay.
    await page.getByLabel("Keys with a lease").selectOption("detach");
    await press("Show the plan");
    await page.waitForURL(/leases=detach/);
    assert.equal(await page.locator("form[method=post] button").innerText(), `Write ${writes}`);
    await press(`Write ${writes}`);
    await see(`Wrote ${writes}`);
    assert.deepEqual(await Promise.all(keys.map(valueOf)), keys.map(() => "before"));
    assert.deepEqual(await Promise.all(later.map(valueOf)), later.map(() => "later"));
    for (const key of later) await callStore("deleterange", { key });
  }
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
  await see("Include all keys with the prefix /shop/orders/");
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
  // Otherwise the page reloads itself when the store has changed.
  await press("Pause");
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
  await see("Read the cluster");
  while (!(await page.getByText(/\d UTC$/).count())) await page.reload().then(loaded);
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
    await press("Pause");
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

async function restartConsole() {
  let address = "127.0.0.1:0";
  await withConsole(address, async (firstLink) => {
    address = new URL(firstLink).host;
    await page.goto(firstLink);
    await page.goto(`http://${address}/edit?key=draft`);
    await page.getByLabel("Value").fill("unsaved");
  });
  await press("Save");
  await see("The console does not answer");

  await withConsole(address, async (secondLink) => {
    await press("Save");
    await see("this browser is not logged in");
    const [waiting, tab] = [await context.newPage(), await context.newPage()];
    await waiting.goto(`http://${address}/keys`);
    await waiting.getByText("This browser is not logged in").waitFor();
    await tab.goto(secondLink);
    await waiting.getByText("No keys here").waitFor();
    await Promise.all([waiting.close(), tab.close()]);

    await press("Save");
    await see("this form is of an earlier console");
    assert.equal(await page.getByLabel("Value").inputValue(), "unsaved");
    await check("earlier-console");
  });
}

async function findWhatFilledTheStore() {
  /** @param {string} name */
  const row = (name) => page.locator(".card", { hasText: "Prefixes" }).getByRole("link", { name: new RegExp(`^${name}`) });
  const value = "x".repeat(10_000);
  await putAll(Array.from({ length: 100 }, (_, number) => `order:${String(number * 42).padStart(4, "0")}`), value, smallEndpoint);

  await withConsole("127.0.0.1:0", async (smallLink) => {
    await page.goto(smallLink);
    await follow("Space");
    await row("order:").waitFor();
    await see(/Measured \d+ s ago/);

    await assert.rejects(async () => {
      for (let number = 0; number < 1000; number++) await putAll([`flood_${number}`], value.repeat(10), smallEndpoint);
    }, /space exceeded/);
    // The open page finds the new prefix by itself.
    await row("flood_").waitFor();
    await press("Pause");
    await check("space-of-a-full-store");
  });
}

try {
  const keySteps = [browseByKeyboard, readValues, editWithConflict, keepTextWithItsRevision];
  const undoSteps = [runOnlyTheShownPlan, undoOnlyOneChange, undoDeletion];
  const otherSteps = [findSpaceLoadAndLocks, readArchive, showOverview, restartConsole, findWhatFilledTheStore];
  for (const step of [logIn, keepSecretFromOtherPorts, ...keySteps, ...undoSteps, ...otherSteps]) {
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
