// Optional enhancements: auto-refresh, local times, keyboard shortcuts and copy buttons. The dashboard works without them.
"use strict";

const root = document.documentElement;
const select = (selector) => document.querySelector(selector);
const selectAll = (selector, within = document) => [...within.querySelectorAll(selector)];

// Times, and the labels that a table's cells show on a phone

function localize(time) {
  const timestamp = new Date(time.dateTime);
  const local = (date) => new Date(date - date.getTimezoneOffset() * 60_000).toISOString();
  const [day, clock] = local(timestamp).slice(0, time.dateTime.length - 1).split("T");
  const utc = document.createElement("small");
  utc.textContent = timestamp.getTimezoneOffset() ? `${time.dateTime.slice(11, 16)} UTC` : "UTC";
  time.title = time.dateTime;
  time.replaceChildren(local(new Date()).startsWith(day) ? `${clock} ` : `${day} ${clock} `, utc);
}

function enhance(page) {
  selectAll("time", page).forEach(localize);
  for (const cell of selectAll("td:not(.do)", page)) {
    cell.dataset.label = cell.closest("table").rows[0].cells[cell.cellIndex].textContent;
  }
  return page;
}

root.classList.add("js");
enhance(document);

// Refreshing: in place, to keep the focus, open sections and a screen reader's position

let refreshed = Date.now();
const findings = () => selectAll(".finding h2").map((title) => title.textContent).join(". ") || select("h1").textContent;
let announced = findings();

function refresh() {
  const due = Date.now() - refreshed >= (select("[data-pending]") ? 900 : 4900);
  if (!due || document.hidden || root.classList.contains("paused")) return;
  refreshed = Date.now();
  htmx.trigger("#live", "refresh");
}

setInterval(refresh, 1000);
document.addEventListener("visibilitychange", refresh);
Idiomorph.defaults.callbacks.beforeAttributeUpdated = (name) => name !== "open";
Idiomorph.defaults.callbacks.beforeNodeMorphed = (node) => node.id !== "filters";

document.addEventListener("htmx:beforeSwap", ({ detail }) => {
  const page = new DOMParser().parseFromString(detail.serverResponse, "text/html");
  detail.shouldSwap &&= page.getElementById("live") !== null; // otherwise this is the host application's login form
  // The rows must not move while an operator selects them, but a server's new error must appear.
  const countErrors = (parent) => parent.querySelectorAll(".unavailable:not([data-pending])").length;
  const keepsSelection = select(".selection :checked") !== null && countErrors(page) <= countErrors(document);
  select("#selecting").hidden = !keepsSelection;
  detail.shouldSwap &&= !keepsSelection;
  detail.serverResponse = enhance(page).documentElement.outerHTML;
});

document.addEventListener("htmx:afterRequest", ({ detail: { xhr } }) => {
  const ok = xhr.status === 200 && xhr.responseText.includes('id="live"');
  const expired = !ok && [200, 401, 403].includes(xhr.status);
  select("#expired").hidden = !expired;
  select("#offline").hidden = ok || expired;
  root.classList.toggle("stale", !ok);
  if (!ok) document.title = select("#offline").dataset.title; // the next successful refresh replaces it
  if (findings().replace(/[\d,.]/g, "") !== announced.replace(/[\d,.]/g, "")) select("#announcement").textContent = announced = findings();
});

// Buttons and keys

async function copy(button) {
  const text = button.previousElementSibling;
  if (!navigator.clipboard) { // there is no clipboard API over plain HTTP
    text.hidden = false;
    return getSelection().selectAllChildren(text);
  }
  await navigator.clipboard.writeText(text.textContent);
  select("#announcement").textContent = button.textContent = button.dataset.copied;
}

document.addEventListener("click", ({ target }) => {
  if (target.closest("#pause")) root.classList.toggle("paused");
  if (target.matches("[data-copy]")) copy(target);
});

document.addEventListener("change", ({ target }) => {
  if (target.name === "verdict") target.form.answer.required = target.value === "done";
});

document.addEventListener("submit", (event) => {
  if (event.target.ariaBusy) event.preventDefault();
  if (event.target.method === "post") event.target.ariaBusy = "true";
});
addEventListener("pageshow", () => selectAll("form").forEach((form) => (form.ariaBusy = null)));

function move(event, stops, step, start) {
  const at = stops.findIndex((stop) => stop.contains(document.activeElement));
  const next = stops[(at < 0 ? start : at) + step];
  if (!next) return;
  event.preventDefault();
  (next.querySelector(".actions a") ?? next.querySelector("a, summary") ?? next).focus();
}

document.addEventListener("keydown", (event) => {
  if (event.key === "Escape") event.target.blur();
  if (event.target.matches("input, pre, .scrolls") || event.altKey || event.ctrlKey || event.metaKey) return;
  const tabs = selectAll("#tabs a");
  const rows = selectAll(".finding, tbody tr:not(.finding *), .rows li, .checks details").filter((row) => row.querySelector("a, summary"));
  const step = { ArrowDown: 1, ArrowRight: 1, ArrowUp: -1, ArrowLeft: -1 }[event.key];
  if (event.key === "/") move(event, selectAll("#find"), 1, -1);
  else if (step && /Up|Down/.test(event.key)) move(event, rows, step, -1);
  else if (step) move(event, tabs, step, tabs.findIndex((tab) => tab.ariaCurrent));
});

// On a phone, the menu is one line that scrolls sideways. Show the current tab.
const currentTab = select("#tabs [aria-current]");
if (currentTab) currentTab.parentElement.scrollLeft = currentTab.offsetLeft - (innerWidth - currentTab.offsetWidth) / 2;
