// The window in which a reader types a question and chooses a result.

const SHOWN = 12;
const TYPING_PAUSE_MS = 120;

const dialog = document.querySelector("#search");
const input = dialog.querySelector("input");
const status = dialog.querySelector("[role=status]");
const list = dialog.querySelector("ol");

function element(name, properties, ...children) {
  const made = Object.assign(document.createElement(name), properties);
  made.append(...children);
  return made;
}

function listItem({ meta, excerpt }) {
  const link = element(
    "a",
    { href: new URL(meta.link, import.meta.url) },
    element("small", { textContent: meta.place }),
    element("strong", { textContent: meta.title }),
    element("span", { innerHTML: excerpt }), // Pagefind escapes the text, and marks the matches
  );
  return element("li", {}, link);
}

async function answer(question) {
  try {
    const { search } = await import("./search.js");
    const sections = await search(question, SHOWN);
    const isMiss = question.trim() && !sections.length;
    return { sections, message: isMiss ? "Nothing was found. Try other words." : "" };
  } catch (error) {
    console.error(error);
    return { sections: [], message: "The search could not be loaded. Reload the page." };
  }
}

input.addEventListener("input", async () => {
  const question = input.value;
  list.ariaBusy = "true";
  await new Promise((resume) => setTimeout(resume, TYPING_PAUSE_MS));
  if (question !== input.value) return; // the reader has typed on
  const { sections, message } = await answer(question);
  if (question !== input.value) return;
  list.replaceChildren(...sections.map(listItem));
  list.scrollTop = 0;
  status.textContent = message;
  list.ariaBusy = "false";
});

function open(event) {
  event.preventDefault();
  dialog.showModal();
  input.select();
}

for (const button of document.querySelectorAll(".search button, label[for=__search]")) {
  button.addEventListener("click", open);
}

document.addEventListener("keydown", (event) => {
  const isShortcut = event.ctrlKey || event.metaKey ? event.key === "k" : event.key === "/";
  if (isShortcut && !dialog.open) open(event);
});

dialog.addEventListener("keydown", (event) => {
  event.stopPropagation(); // the theme turns the page on "n" and "p"
  const stops = [input, ...list.querySelectorAll("a")];
  const at = stops.indexOf(document.activeElement);
  if (event.key === "ArrowDown") stops[at + 1]?.focus();
  else if (event.key === "ArrowUp") stops[at - 1]?.focus();
  else if (event.key === "Enter" && at === 0) stops[1]?.click();
  else if (event.key === "Escape") dialog.close();
  else return;
  event.preventDefault();
});

// A result on the same page loads nothing, so the window would stay in front of it.
dialog.addEventListener("click", ({ target }) => {
  if (target === dialog || target.closest("a")) dialog.close();
});
