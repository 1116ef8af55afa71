// Shows the view that the address names: #/jobs is /view/jobs. The console's process renders and escapes all HTML.

const [main, menu, problem] = ["main", "#menu", "#problem"].map((name) => document.querySelector(name));
const FOCUSABLE = "a, button, pre";
let shown = "";
let timer;
let request = new AbortController();

const route = () => (/^#\/[a-z]+(\/[\w-]+)?(\?.*)?$/.test(location.hash) ? location.hash.slice(2) : "cluster");
const ended = (why) => ({ ended: true, html: document.getElementById(why).innerHTML });

async function ask(path, options, secret = sessionStorage.token) {
  try {
    const response = await fetch(path, { ...options, headers: { Authorization: `Bearer ${secret}` } });
    return response.status === 401 ? ended("locked") : { ok: response.ok, html: await response.text() };
  } catch {
    return ended("stopped");
  }
}

// Keeps the reader's place: the focus, and the position in a log unless it was at the end.
function show(html) {
  if (html === shown) return;
  const focus = [...main.querySelectorAll(FOCUSABLE)].indexOf(document.activeElement);
  const log = main.querySelector(".log");
  const top = log && log.scrollTop + log.clientHeight < log.scrollHeight - 4 ? log.scrollTop : 1e8;
  main.innerHTML = shown = html;
  for (const cell of main.querySelectorAll("td")) { // on a phone, each cell has its column's name
    const head = cell.closest("table").rows[0].cells[cell.cellIndex];
    const [label, value] = [document.createElement("span"), document.createElement("div")];
    label.className = "label";
    label.append(...head.cloneNode(true).childNodes);
    value.append(...cell.childNodes);
    cell.append(label, value);
  }
  main.querySelector(".log")?.scrollTo(0, top);
  main.querySelectorAll(FOCUSABLE)[focus]?.focus({ preventScroll: true });
  document.title = `${main.querySelector("h1")?.textContent ?? "Console"} · keyquorum`;
}

async function load(path = route(), method = "GET") {
  clearTimeout(timer);
  request.abort();
  const { signal } = (request = new AbortController());
  if (!menu.firstChild) {
    const answer = await ask("/view/menu", { signal });
    if (answer.ok) menu.innerHTML = answer.html;
  }
  for (const link of menu.querySelectorAll("a")) link.ariaCurrent = route().startsWith(link.hash.slice(2)) ? "page" : null;
  const answer = await ask(`/view/${path}`, { method, signal });
  if (signal.aborted) return;
  const stale = !answer.ok && method === "GET";
  main.inert = main.ariaBusy = false;
  main.classList.toggle("stale", stale);
  problem.innerHTML = answer.ok ? "" : answer.html;
  if (answer.ended) return show("");
  if (answer.ok) show(answer.html);
  if (method === "POST") scrollTo(0, 0);
  const seconds = stale ? 5 : main.querySelector("[data-refresh]")?.dataset.refresh;
  if (seconds) timer = setTimeout(refresh, 1000 * seconds);
}

function refresh() {
  const inUse = !getSelection().isCollapsed || document.activeElement.matches("input, select") || main.querySelector("details[open]");
  if (document.hidden || inUse) timer = setTimeout(refresh, 500);
  else load();
}

async function navigate() {
  const code = location.hash.match(/^#code=([\w-]+)$/)?.[1];
  if (code) {
    history.replaceState(null, "", "#/cluster");
    const answer = await ask("/session", { method: "POST" }, code);
    if (answer.ok) sessionStorage.token = answer.html;
  }
  show("");
  problem.replaceChildren();
  main.ariaBusy = true;
  await load();
  main.focus({ preventScroll: true });
}

main.addEventListener("submit", (event) => {
  event.preventDefault();
  const form = event.target;
  const path = `${form.getAttribute("action")}?${new URLSearchParams(new FormData(form, event.submitter))}`;
  if (form.method === "get") {
    location.hash = `/${path}`;
  } else {
    main.inert = main.ariaBusy = true;
    load(path, "POST");
  }
});
addEventListener("hashchange", navigate);
navigate();
