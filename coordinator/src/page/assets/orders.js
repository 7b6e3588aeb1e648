// Buttons that send commands to the run, and the coordinator's replies.

import { byId, element, say } from "./elements.js";
import { isOver } from "./words.js";

const meta = document.querySelector('meta[name="m2t-token"]');

let takesOrders = false;

export const mayOrder = () => takesOrders;

/** Applies the user's permissions, as `enter` returns them. */
export function allow(me) {
  takesOrders = me.orders;
}

/** Resolves when the page's token is up to date. Commands wait for it. */
let renewal = Promise.resolve();

/** Fetches the new token of the page after the coordinator has restarted. */
export function renewToken() {
  const renewed = async () => {
    const page = new DOMParser().parseFromString(await (await fetch("/")).text(), "text/html");
    meta.content = page.querySelector('meta[name="m2t-token"]')?.content ?? "";
  };
  // If this fails, the coordinator refuses the next command and says why.
  renewal = renewed().catch(() => {});
}

/** Time for which a reply is shown, in ms. After that, the status tells what became of the command. */
const REPLY_LASTS = 10000;

let expiry;

function answer(text, isRefused) {
  clearTimeout(expiry);
  if (text !== "") expiry = setTimeout(() => answer("", false), REPLY_LASTS);

  const place = byId("answer");
  place.classList.toggle("refused", isRefused);
  say(place, text);
}

async function give(order) {
  await renewal;
  try {
    const response = await fetch("/api/orders", {
      method: "POST",
      headers: { "Content-Type": "application/json", "M2t-Token": meta.content },
      body: JSON.stringify(order),
      signal: AbortSignal.timeout(15000),
    });
    const said = await response.json();
    answer(said.accepted ?? said.refused, said.accepted === undefined);
  } catch {
    answer("The coordinator did not answer. It may not have received the command.", true);
  }
}

let decide = () => {};

function close(isMeant) {
  byId("confirm").close();
  decide(isMeant);
}

byId("confirm-yes").addEventListener("click", () => close(true));
byId("confirm-no").addEventListener("click", () => close(false));
byId("confirm").addEventListener("cancel", () => decide(false));

function ask(question, yes) {
  decide(false);
  say(byId("confirm-text"), question);
  say(byId("confirm-yes"), yes);
  byId("confirm").showModal();
  return new Promise((resolve) => {
    decide = resolve;
  });
}

/** Creates a button that sends a command, after a confirmation if there is a `question`. */
export function orderButton(label, order, question) {
  const button = element("button", { type: "button", id: order.machine ? undefined : `order-${order.order}`, hidden: !mayOrder(), class: question ? "grave" : undefined }, label);
  button.addEventListener("click", async () => {
    if (question && !(await ask(question, label))) return;
    button.disabled = true;
    await give(order);
    button.disabled = false;
  });
  return button;
}

const begin = orderButton("Begin with these devices", { order: "begin" });
const elastic = orderButton("Go elastic", { order: "elastic" }, "Turn elastic batches on for the rest of the run? The devices then share each batch by their speed. Batch size and samples stay the same, but the result is no longer bit-reproducible.");
const pause = orderButton("Pause", { order: "pause" });
const resume = orderButton("Resume", { order: "resume" });
const stop = orderButton("Stop", { order: "stop" }, "Stop the run? All devices stop after the current step, with a checkpoint. Then the coordinator and the workers exit. The same commands continue the run.");
byId("orders").append(begin, elastic, pause, resume, stop);

export function offer({ phase, machines, elastic_gain: gain }) {
  if (isOver(phase)) answer("", false);

  const may = mayOrder() && !isOver(phase);
  begin.hidden = !may || phase !== "gathering" || !machines.some((machine) => machine.activity === "ready");
  elastic.hidden = !may || gain === undefined;
  pause.hidden = !may || phase === "paused";
  resume.hidden = !may || phase !== "paused";
  stop.hidden = !may;
}
