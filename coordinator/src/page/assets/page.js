// Entry point of the page: receives the status and passes it to the modules that show it.

import { advance, forget, showEvaluations } from "./charts.js";
import { byId, say } from "./elements.js";
import { showFleet } from "./fleet.js";
import { allow, offer, renewToken } from "./orders.js";
import { showAnswers, showUnknown } from "./questions.js";
import { enter } from "./session.js";
import { fetchJson, watch } from "./source.js";
import { showCheckpoints, showLog, showNumbers } from "./tables.js";
import { passTime, showGenerations } from "./timeline.js";
import { capital, clauses, isOver, moment, mood } from "./words.js";

/** Least time between two requests for the events, in ms. */
const CHRONICLE_EVERY = 500;

let connection = "connecting";
let phase = "";
let newest = "";
let isAsking = false;
let goneSince = 0;
let shown;

const WORDS = { connecting: "connecting", live: "live", polling: "asking again and again", gone: "not connected", over: "the run has ended" };

function showMismatches(mismatches) {
  const place = byId("mismatches");
  place.hidden = mismatches.length === 0;
  place.classList.toggle("settled", !mismatches.some((mismatch) => mismatch.is_open));

  const lines = mismatches.map(({ step, cause, ruling }) => `Mismatch at step ${step}: ${cause}. ${capital(ruling)}.`);
  say(place, lines.reverse().join("\n"));
}

function showHead(status) {
  say(byId("experiment"), status.name);
  const warnings = status.verdicts.flatMap(({ text }) => clauses(text));
  if (status.mirror?.problem) warnings.push(`the mirror ${status.mirror.url} falls behind: ${status.mirror.problem}`);
  byId("verdicts").hidden = warnings.length === 0;
  say(byId("verdicts"), warnings.map(capital).join("\n"));
  showMismatches(status.mismatches ?? []);
  const place = byId("phase");
  place.className = `phase ${mood(status.phase)}`;
  say(place, status.phase);
  if (phase !== status.phase) {
    if (phase !== "") say(byId("announcement"), `The run is now ${status.phase}: ${status.reason}`);
    phase = status.phase;
  }
  offer(status);

  const at = status.progress;
  document.title = `${at ? `${Math.floor((100 * at.step) / at.total_steps)} % ` : ""}${status.phase} · ${status.name}`;
}

async function askChronicle() {
  if (isAsking) return;
  isAsking = true;
  const asked = newest;
  let again = false;
  try {
    const events = await fetchJson("/api/events");
    showGenerations(events.generations);
    showCheckpoints(events.checkpoints);
    showLog(events.log);
    showEvaluations(events.evaluations, events.result_name);
    if (events.reading) {
      forget();
      again = true;
    }
  } catch {
    again = true;
  }
  setTimeout(() => {
    isAsking = false;
    if (again || asked !== newest) askChronicle();
  }, CHRONICLE_EVERY);
}

function show(status) {
  shown = status;
  showHead(status);
  showAnswers(status);
  showNumbers(status);
  showFleet(status);
  passTime(status);
  if (status.progress) advance(status.progress).then(() => connection !== "gone" && showAnswers(shown));
  const last = status.events.at(-1);
  // The epoch is part of the key because evaluations, which follow epochs, may come without an event.
  const key = `${last?.at} ${last?.text} ${status.progress?.epoch}`;
  if (key !== newest) {
    newest = key;
    askChronicle();
  }
}

function connect(state) {
  if (state === "gone" && connection === "gone") return;
  // After the end of a run the coordinator exits, which is not an error.
  const isRight = state === "gone" && (connection === "over" || isOver(phase));
  const next = isRight ? "over" : state;
  const wasAway = connection === "gone" || connection === "over";
  if (wasAway && (next === "live" || next === "polling")) {
    renewToken();
    forget();
    newest = "";
  }
  if (next === "gone" && connection !== "gone") goneSince = Date.now();
  connection = next;
  document.body.dataset.connection = connection;
  say(byId("connection"), WORDS[connection]);
  const banner = byId("gone");
  banner.hidden = connection !== "gone";
  if (connection === "gone") {
    say(banner, `The coordinator has not answered since ${moment(goneSince)}. Training may continue without it. This page shows the last known status and reconnects as soon as it can.`);
    showUnknown();
    document.title = `no coordinator · ${byId("experiment").textContent}`;
  }
}

/** Logs in: at the start, and again when the session has ended. */
async function begin() {
  for (;;) {
    try {
      return allow(await enter());
    } catch {
      connect("gone");
      await new Promise((resolve) => setTimeout(resolve, 1000));
    }
  }
}

await begin();
watch(show, connect, begin);
