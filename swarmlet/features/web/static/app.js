// The manager renders each view. This module merges it into the page, and sends addresses and
// actions back. Only HTML from the manager's templates is parsed; everything else becomes text.

const SILENCE_MS = 6000; // the manager sends a message every 2 s
const NEXT_ADDRESS_MS = 150000; // a browser waits two minutes for a silent address of a name
const MAX_LOG_LINES = 3000;
const FOLDED_CHARS = 160; // what is shown of a line that is more than twice as long
const DOWNLOAD_MS = 600000;

const $ = (selector, root = document) => root.querySelector(selector);
const page = $("#page"), banner = $("#banner"), dialog = $("dialog"), toast = $("#toast");
const address = () => location.pathname + location.search;

let socket, watchdog, retryTimer, toastTimer, searchTimer;
let failures = 0, manager = "", freshAt = null, arrival = null, destination = "";
let lastHtml = "", isVerdictReplaced = false;
const logKeys = new Set();

function element(tag, text, className = "") {
  return Object.assign(document.createElement(tag), { textContent: text, className });
}

// --- calls and the session ---------------------------------------------------------------------

// Storage belongs to one port, while a cookie goes to all ports of a host. A session needs both.
const sessionKey = () => localStorage.getItem("key") || "none";

async function call(name, body = {}, timeout = 40000) {
  const response = await fetch(`/api/${name}`, {
    method: "POST",
    headers: { "Swarmlet-Key": sessionKey(), "Content-Type": "application/json" },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(timeout),
  });
  if (response.headers.get("Content-Type") === "text/plain") return response.blob();
  const answer = await response.json();
  if (response.ok) return answer;
  const text = [answer.message, answer.advice].filter(Boolean).join("; ");
  throw Object.assign(new Error(text), { status: response.status });
}

function showLogin(reason = "") {
  disconnect();
  dialog.close();
  page.replaceChildren();
  setBanner("");
  freshAt = null;
  destination = lastHtml = "";
  isVerdictReplaced = false;
  document.title = "Log in · swarmlet";
  $("#login").hidden = false;
  Object.assign($("#login .notice"), { textContent: reason, hidden: !reason });
}

async function start() {
  const code = location.hash.slice(1);
  let refusal = "";
  if (code) {
    history.replaceState(null, "", address());
    try {
      localStorage.setItem("key", (await call("login", { code })).key);
    } catch (error) {
      refusal = `The login failed: ${error.message}`;
    }
  }
  if (!localStorage.getItem("key")) return showLogin(refusal);
  if (refusal) showToast([refusal], "warn");
  connect(refusal);
}

// --- the connection ----------------------------------------------------------------------------

function disconnect() {
  clearTimeout(watchdog);
  clearTimeout(retryTimer);
  if (!socket) return;
  socket.onopen = socket.onclose = socket.onmessage = null;
  socket.close();
  socket = null;
}

function connect(refusal = "") {
  disconnect();
  const expectMessage = (timeout = SILENCE_MS) => {
    clearTimeout(watchdog);
    watchdog = setTimeout(lose, timeout, refusal);
  };
  socket = new WebSocket(`wss://${location.host}/api/live`);
  socket.onopen = () => {
    expectMessage();
    socket.send(sessionKey());
    socket.send(address());
  };
  socket.onclose = () => lose(refusal);
  socket.onmessage = (event) => {
    refusal = "";
    expectMessage();
    receive(JSON.parse(event.data));
  };
  expectMessage(failures % 4 === 3 ? NEXT_ADDRESS_MS : SILENCE_MS);
}

async function lose(refusal, reason = "") {
  disconnect();
  const advice = failures < 1 ? "" : " The manager may be down, or the page may be off." +
    " For a new link, run “swarmlet web” on a manager that is up.";
  setBanner(reason || `There is no connection to ${manager || "the manager"}. Trying again…${advice}`);
  try {
    await call("session", {}, SILENCE_MS);
  } catch (error) {
    if (error.status === 401) return showLogin(refusal || "Your session has ended.");
  }
  if (!socket) retryTimer = setTimeout(connect, reason ? 5000 : Math.min(250 * 2 ** failures++, 3000));
}

function setBanner(reason) {
  banner.hidden = !reason;
  document.body.classList.toggle("stale", Boolean(reason));
  const title = freshAt ? `Not live since ${formatTime(freshAt)}.` : "Not live.";
  const sentence = reason.replace(/^the |^this /, (word) => `T${word.slice(1)}`);
  for (const [part, text] of [[$("b", banner), title], [$("span", banner), sentence]]) {
    if (part.textContent !== text) part.textContent = text;
  }
  document.body.style.setProperty("--banner-height", `${banner.offsetHeight}px`);
  // Without a connection, no view arrives that would take back "All is well".
  const verdict = reason && $(".verdict :is(.good, .busy, [data-risks])");
  if (verdict) {
    Object.assign(verdict, { textContent: "The present state is not known", className: "status warn" });
    isVerdictReplaced = true;
  }
  showTitle();
}

function showTitle() {
  const heading = $("h1", page)?.textContent, problems = $("[data-problems]")?.textContent;
  const prefix = `${banner.hidden ? "" : "Not live · "}${problems ? `(${problems}) ` : ""}`;
  const cluster = $("[data-cluster]")?.textContent;
  if (heading) document.title = `${prefix}${heading} · ${cluster ?? "swarmlet"}`;
}

function receive(message) {
  if (message.refusal) return lose("", message.refusal);
  if (message.waiting) return setBanner("The manager is slow to send this view.");
  if (message.address !== address()) return;
  if (message.lines) return addLines(message.lines);
  if (message.notes) return addNotes(message.notes);
  failures = 0;
  manager = message.manager;
  if (!message.stale) freshAt = new Date();
  setBanner(message.stale);
  if (message.html || isVerdictReplaced) show(message.html || lastHtml);
  showTimes();
}

// --- merging -----------------------------------------------------------------------------------

function show(html) {
  const template = document.createElement("template");
  template.innerHTML = html;
  $("#login").hidden = true;
  mergeChildren(page, template.content);
  lastHtml = html;
  isVerdictReplaced = false;
  showTitle();
  if (destination === address()) return;
  destination = address();
  logKeys.clear();
  for (const owned of page.querySelectorAll("[data-owned]")) owned.replaceChildren();
  showOptions();
  $(".side nav").scrollLeft = ($(".side [aria-current]")?.offsetLeft ?? 0) - innerWidth / 3;
  if (arrival) {
    $("#main").focus({ preventScroll: true });
    scrollTo(0, arrival.scroll);
  }
  arrival = null;
}

// Nodes are kept wherever possible, and with them focus, selection and scroll positions.
function mergeChildren(parent, source) {
  const keyOf = (node) => `${node.nodeName} ${node.dataset?.key ?? ""}`;
  const spare = new Map();
  for (const node of parent.childNodes) {
    if (!spare.has(keyOf(node))) spare.set(keyOf(node), []);
    spare.get(keyOf(node)).push(node);
  }
  const wanted = [...source.childNodes].map((node) => {
    const old = spare.get(keyOf(node))?.shift();
    if (old) mergeNode(old, node);
    return old ?? node;
  });
  for (const node of [...spare.values()].flat()) node.remove();
  const focused = document.activeElement;
  wanted.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  });
  if (focused !== document.activeElement && focused.isConnected) focused.focus({ preventScroll: true });
}

function mergeNode(old, node) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (!node.hasAttribute(name) && name !== "open" && name !== "style") old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (!old.matches("[data-owned], time")) mergeChildren(old, node);
}

// --- times -------------------------------------------------------------------------------------

const clock = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const calendar = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });
const relative = new Intl.RelativeTimeFormat("en");

function formatTime(date) {
  const isToday = date.toDateString() === new Date().toDateString();
  return `${isToday ? "" : `${calendar.format(date)} `}${clock.format(date)}`;
}

function formatAge(date) {
  const minutes = Math.floor((Date.now() - date) / 60000);
  if (minutes < 1) return "just now";
  if (minutes < 120) return relative.format(-minutes, "minute");
  const hours = Math.floor(minutes / 60);
  return hours < 48 ? relative.format(-hours, "hour") : relative.format(-Math.floor(hours / 24), "day");
}

function showTimes() {
  for (const time of page.querySelectorAll("time[data-form]")) {
    const date = new Date(time.dateTime);
    const text = time.dataset.form === "age" ? formatAge(date) : formatTime(date);
    if (time.textContent !== text) time.textContent = text;
    time.title = date.toString();
  }
}

// --- logs --------------------------------------------------------------------------------------

function addLines(lines) {
  const log = $("#log");
  if (!log) return;
  const follows = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
  const search = new URLSearchParams(location.search).get("q")?.toLowerCase();
  for (const [stamp, task, name, node, isError, text, place] of lines) {
    const key = `${stamp} ${task} ${place} ${text}`;
    if (logKeys.has(key)) continue; // a new connection repeats the last lines
    logKeys.add(key);
    const line = Object.assign(element("div", "", isError ? "stderr" : ""), { key });
    const source = Object.assign(element("span", name), { title: `task ${task} on ${node}` });
    line.append(element("time", formatTime(new Date(stamp))), source, folded(text, search));
    log.append(line);
    log.nameWidth = Math.max(log.nameWidth ?? 0, name.length);
  }
  log.style.setProperty("--name-width", `${log.nameWidth}ch`);
  // Lines that somebody is reading stay for longer.
  while (log.childElementCount > MAX_LOG_LINES * (follows ? 1 : 3)) {
    logKeys.delete(log.firstChild.key);
    log.firstChild.remove();
  }
  if (follows && !log.contains(getSelection().isCollapsed ? null : getSelection().anchorNode)) {
    log.scrollTop = log.scrollHeight;
  }
}

// A long line is closed, and shows its beginning or the place of the match.
function folded(text, search) {
  if (text.length <= 2 * FOLDED_CHARS) return highlighted(text, search);
  const start = Math.max(0, text.toLowerCase().indexOf(search ?? "") - FOLDED_CHARS / 4);
  const part = `${start ? "… " : ""}${text.slice(start, start + FOLDED_CHARS)} …`;
  const details = element("details", ""), summary = details.appendChild(element("summary", ""));
  summary.append(highlighted(part, search), element("small", "long line"));
  details.append(highlighted(text, search));
  return details;
}

async function download(button) {
  if (button.ariaDisabled === "true") return;
  button.ariaDisabled = "true";
  try {
    const href = URL.createObjectURL(await call("log", { address: address() }, DOWNLOAD_MS));
    Object.assign(element("a", ""), { href, download: button.dataset.download }).click();
    URL.revokeObjectURL(href);
  } catch (error) {
    showToast([`The log was not downloaded: ${error.message}`], "bad");
  }
  button.ariaDisabled = "false";
}

function highlighted(text, search) {
  const start = search ? text.toLowerCase().indexOf(search) : -1;
  if (start < 0) return element("samp", text);
  const result = element("samp", text.slice(0, start)), end = start + search.length;
  result.append(element("mark", text.slice(start, end)), text.slice(end));
  return result;
}

// A note stays after its cause has ended, so it has the time at which it last arrived.
function addNotes(notes) {
  const box = $("#log-notes");
  for (const note of box ? notes : []) {
    const time = element("time", formatTime(new Date()), "dim");
    const shown = [...box.children].find((child) => child.lastChild.data === note);
    if (shown) shown.firstChild.replaceWith(time);
    else box.appendChild(element("p", "", "notice warn")).append(time, " ", note);
    if (box.childElementCount > 5) box.firstChild.remove();
  }
}

// --- navigation --------------------------------------------------------------------------------

function request() {
  if (socket?.readyState === WebSocket.OPEN) socket.send(address());
  destination = "";
}

function navigate(target, { keepsPlace = false, replaces = false } = {}) {
  clearTimeout(searchTimer);
  history.replaceState({ scroll: scrollY }, "");
  history[replaces || target === address() ? "replaceState" : "pushState"](null, "", target);
  arrival = keepsPlace ? null : { scroll: 0 };
  request();
}

// Fields keep what was typed, so they are set from the address only when the address changes.
function showOptions() {
  const query = new URLSearchParams(location.search);
  for (const field of page.querySelectorAll("[data-option]")) {
    const value = query.get(field.dataset.option) ?? "";
    if (field === document.activeElement && !arrival) continue;
    if (field.type !== "datetime-local" || !Number(value)) field.value = value;
    else field.valueAsNumber = (value - 60 * new Date(value * 1000).getTimezoneOffset()) * 1000;
  }
}

function applyOption(field) {
  const query = new URLSearchParams(location.search), name = field.dataset.option;
  const isTime = field.type === "datetime-local" && field.value;
  const replaces = query.has(name);
  query.delete("page");
  query.set(name, isTime ? new Date(field.value).getTime() / 1000 : field.value);
  if (!field.value) query.delete(name);
  navigate(location.pathname + (query.size ? `?${query}` : ""), { keepsPlace: true, replaces });
}

// --- actions -----------------------------------------------------------------------------------

function showToast(lines, style) {
  const [first, ...warnings] = lines;
  toast.replaceChildren(
    element("p", first, `notice ${style}`),
    ...warnings.map((warning) => element("p", warning, "notice warn")),
  );
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => toast.replaceChildren(), style === "done" && !warnings.length ? 8000 : 30000);
}

async function openDialog(button) {
  if (document.body.classList.contains("stale")) {
    return showToast(["Actions are off while the page is not live."], "warn");
  }
  const { action, target, version } = button.dataset;
  try {
    dialog.innerHTML = (await call("plan", { action, target, version: Number(version) })).html;
  } catch (error) {
    return showToast([error.message], "bad");
  }
  const planned = $("h2", dialog).dataset;
  dialog.request = { action, target, version: Number(planned.version), digest: planned.digest };
  if (!dialog.open) dialog.showModal();
}

async function confirmDialog() {
  const button = $("[data-confirm]", dialog), failure = $("[role=alert]", dialog);
  if (button.ariaDisabled === "true") return;
  button.ariaDisabled = "true";
  try {
    const { lines } = await call("act", { ...dialog.request, value: $("input", dialog)?.value ?? "" });
    dialog.close();
    showToast(lines, "done");
  } catch (error) {
    const unknown = "No answer arrived, so the result is not known. Check the state before you try again.";
    Object.assign(failure, { textContent: error.status ? error.message : unknown, hidden: false });
    if (!dialog.open) showToast([failure.textContent], "bad");
  }
  button.ariaDisabled = "false";
}

async function logOut() {
  try {
    await call("logout");
    localStorage.removeItem("key");
    showLogin();
  } catch (error) {
    showToast([`You are still logged in: ${error.message}`], "bad");
  }
}

// --- events ------------------------------------------------------------------------------------

addEventListener("click", (event) => {
  const target = event.target.closest("a, button, #toast");
  if (!target) return;
  if (target.matches("[data-action]")) openDialog(target);
  else if (target.matches("[data-confirm]")) confirmDialog();
  else if (target.matches("[data-download]")) download(target);
  else if (target.matches("[data-close]")) dialog.close();
  else if (target.matches("[data-logout]")) logOut();
  else if (target.matches("#skip")) $("#main")?.focus();
  else if (target === toast) toast.replaceChildren();
  else if (target.matches("a") && !(event.ctrlKey || event.metaKey || event.shiftKey || event.altKey)) {
    event.preventDefault();
    navigate(target.pathname + target.search, { keepsPlace: target.matches("[data-keep]") });
  }
});

addEventListener("input", ({ target }) => {
  if (target.matches("[data-option]")) {
    clearTimeout(searchTimer);
    searchTimer = setTimeout(applyOption, target.matches("select") ? 0 : 300, target);
  } else if (dialog.contains(target)) {
    const command = $("[data-command]", dialog), typed = target.value.trim();
    command.textContent = command.dataset.command.replace(/REPLICAS$/, (word) => (/^\d+$/.test(typed) ? typed : word));
    $("[data-zero]", dialog).hidden = !/^0+$/.test(typed);
  }
});

addEventListener("keydown", (event) => {
  if (event.key === "Enter" && event.target.matches("dialog input")) {
    event.preventDefault();
    confirmDialog();
  } else if (event.key === "/" && !event.target.matches("input") && $("[type=search]")) {
    event.preventDefault();
    $("[type=search]").focus();
  }
});

addEventListener("popstate", (event) => {
  if (location.hash) return;
  dialog.close();
  clearTimeout(searchTimer);
  arrival = { scroll: event.state?.scroll ?? 0 };
  request();
});
addEventListener("hashchange", () => location.hash && start());
addEventListener("storage", () => (localStorage.getItem("key") ? connect() : showLogin()));

addEventListener("beforeunload", () => history.replaceState({ scroll: scrollY }, ""));

history.scrollRestoration = "manual";
if (history.state?.scroll) arrival = history.state;
start();
