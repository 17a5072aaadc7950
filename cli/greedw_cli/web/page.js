// Polls the dashboard while its tab is visible, and patches the changes into the DOM.
"use strict";

const POLL_MS = 2000;
const IDLE_POLL_FACTOR = 5; // an idle page polls once per this many intervals
const IDLE_AFTER_MS = 60_000; // the page is idle after this time without user input
const TIMEOUT_MS = 10_000;
const TOUCH_CURSOR_MS = 4000; // how long the chart cursor stays after a touch

// Format a time in the browser's time zone, not the server's.
function clock(time, grain) {
  const at = new Date(1000 * time), hours = Math.abs(at - Date.now()) / 3600e3, date = {month: "short", day: "numeric"};
  if (grain === "second") return at.toLocaleTimeString();
  if (grain === "day") return at.toLocaleDateString([], date);
  const day = hours < 20 ? {} : hours < 6 * 24 ? {weekday: "short"} : date;
  return at.toLocaleString([], {...day, hour: "2-digit", minute: "2-digit"});
}

function localizeTimes(root) {
  for (const element of root.querySelectorAll("[data-at]")) element.textContent = clock(element.dataset.at, element.dataset.grain);
}

// Patch existing elements in place, to preserve focus and text selection.
function update(old, fresh) {
  for (const {name, value} of fresh.attributes) old.setAttribute(name, value);
  if (!fresh.hasAttribute("class")) old.removeAttribute("class");
  if (old.innerHTML === fresh.innerHTML) return;
  const [before, after] = [[...old.children], [...fresh.children]];
  const sameStructure = before.length === after.length && before.every((child, n) => child.tagName === after[n].tagName);
  if (old.tagName === "SECTION" && sameStructure) before.forEach((child, n) => update(child, after[n]));
  else old.replaceChildren(...fresh.childNodes);
}

function updateSections(next) {
  const main = document.querySelector("main");
  let before = null;
  for (const fresh of [...next.querySelectorAll("main > section")]) {
    const old = document.getElementById(fresh.id);
    if (!old) main.insertBefore(fresh, before ? before.nextSibling : main.firstChild);
    else if (getSelection().isCollapsed || !getSelection().containsNode(old, true)) update(old, fresh);
    before = document.getElementById(fresh.id);
    before.dataset.kept = "";
  }
  for (const section of main.querySelectorAll(":scope > section"))
    if ("kept" in section.dataset) delete section.dataset.kept; else section.remove();
}

function announce() {
  const liveRegion = document.getElementById("said"), word = document.querySelector("h1").textContent;
  if (liveRegion.dataset.word && liveRegion.dataset.word !== word)
    liveRegion.textContent = `${word}. ${document.querySelector(".sentence").textContent}`;
  liveRegion.dataset.word = word;
}

async function poll() {
  const stale = document.getElementById("stale");
  try {
    const answer = await fetch("", {signal: AbortSignal.timeout?.(TIMEOUT_MS)});
    if (!answer.ok) throw new Error(answer.statusText);
    const next = new DOMParser().parseFromString(await answer.text(), "text/html");
    localizeTimes(next);
    stale.textContent = "";
    document.title = next.title;
    document.querySelector("[rel=icon]").href = next.querySelector("[rel=icon]").href;
    const hadFocus = document.activeElement?.id === "reader", at = cursor;
    updateSections(next);
    announce();
    initCursor();
    if (hadFocus && document.activeElement?.id !== "reader") { // a new chart replaced all chart elements
      document.getElementById("reader")?.focus({preventScroll: true});
      cursor = at;
    }
    if (cursor !== null) moveCursor(cursor);
  } catch {
    stale.textContent ||= `No response since ${new Date().toLocaleTimeString()}.`;
  }
}

// -- chart cursor: mouse, touch and keyboard -----------------------------------------------------

let cursor = null; // position from 0 (left) to 1 (right), or null if hidden
let hideTimer = 0;

function timeAt(position) {
  const ends = document.getElementById("charts").dataset.pieces.trim().split(" ").map(Number);
  let rest = position * ends.reduce((sum, at, n) => sum + (n % 2 ? at : -at), 0);
  for (let n = 0; n < ends.length; n += 2) {
    if (rest <= ends[n + 1] - ends[n] || n + 2 >= ends.length) return ends[n] + rest;
    rest -= ends[n + 1] - ends[n];
  }
}

function valueAt(figure, position) {
  const points = [...figure.querySelector("path").getAttribute("d").matchAll(/([\d.]+) ([\d.]+)/g)];
  const found = points.findLast(([, at]) => +at <= 1000 * position) ?? points[0];
  const [low, high, log] = ["low", "high", "log"].map(name => +figure.dataset[name]);
  const place = found[2] / 100;
  const value = log ? high * (low / high) ** place : high + (low - high) * place;
  if (figure.dataset.unit) return `${(100 * value).toFixed(1)} %`;
  return value >= 100 ? Math.round(value).toLocaleString("en") : String(+value.toPrecision(3));
}

function moveCursor(position) {
  const charts = document.getElementById("charts");
  if (!charts) return;
  cursor = Math.min(1, Math.max(0, position));
  const when = clock(timeAt(cursor), charts.dataset.grain), descriptions = [when];
  for (const figure of charts.querySelectorAll("figure")) {
    const newest = figure.querySelector("b"), plot = figure.querySelector(".plot");
    newest.dataset.newest ??= newest.textContent;
    newest.textContent = `${when}: ${valueAt(figure, cursor)}`;
    descriptions.push(`${figure.querySelector("span").textContent} ${valueAt(figure, cursor)}`);
    let line = plot.querySelector(".cursor");
    if (!line) {
      line = document.createElementNS("http://www.w3.org/2000/svg", "line");
      line.setAttribute("class", "cursor");
      line.setAttribute("y2", "100%");
      plot.append(line);
    }
    for (const end of ["x1", "x2"]) line.setAttribute(end, `${100 * cursor}%`);
  }
  const marks = [...charts.querySelector(".plot").querySelectorAll(".loss, .gain")];
  const near = marks.find(mark => Math.abs(parseFloat(mark.getAttribute("x1")) / 100 - cursor) < 0.012);
  if (near) descriptions.push(near.textContent);
  if (marks.length) document.getElementById("near").textContent = near?.textContent ?? "";
  const reader = document.getElementById("reader");
  reader.setAttribute("aria-valuenow", Math.round(100 * cursor));
  reader.setAttribute("aria-valuetext", descriptions.join(", "));
}

function hideCursor() {
  cursor = null;
  for (const newest of document.querySelectorAll("figcaption b"))
    if (newest.dataset.newest) newest.textContent = newest.dataset.newest;
  for (const line of document.querySelectorAll(".cursor")) line.remove();
  const near = document.getElementById("near");
  if (near) near.textContent = "";
}

function onPointer(event) {
  const box = event.currentTarget.querySelector(".plot").getBoundingClientRect();
  moveCursor((event.clientX - box.left) / box.width);
  clearTimeout(hideTimer);
  if (event.pointerType !== "mouse") hideTimer = setTimeout(hideCursor, TOUCH_CURSOR_MS);
}

function onKey(event) {
  const steps = {ArrowLeft: -0.01, ArrowRight: 0.01, PageDown: -0.1, PageUp: 0.1, Home: -1, End: 1};
  if (event.key === "Escape") hideCursor();
  if (!(event.key in steps)) return;
  event.preventDefault();
  moveCursor((cursor ?? 1) + steps[event.key]);
}

function initCursor() {
  const charts = document.getElementById("charts"), reader = document.getElementById("reader");
  if (!charts || reader.tabIndex === 0) return;
  reader.tabIndex = 0;
  for (const [name, value] of Object.entries({role: "slider", "aria-label": "Chart time cursor", "aria-valuenow": 100}))
    reader.setAttribute(name, value);
  charts.onpointerdown = charts.onpointermove = onPointer;
  charts.onpointerleave = event => event.pointerType === "mouse" && hideCursor();
  reader.onkeydown = onKey;
  reader.onblur = hideCursor;
}

localizeTimes(document);
announce();
initCursor();
let lastInput = Date.now(), idleIntervals = 0;
for (const kind of ["pointerdown", "pointermove", "keydown", "scroll"])
  addEventListener(kind, () => { lastInput = Date.now(); }, {passive: true});
setInterval(() => {
  const shouldPoll = Date.now() - lastInput < IDLE_AFTER_MS || ++idleIntervals % IDLE_POLL_FACTOR === 0;
  if (shouldPoll && !document.hidden) poll();
}, POLL_MS);
document.addEventListener("visibilitychange", () => document.hidden || poll()); // phones suspend timers in the background
