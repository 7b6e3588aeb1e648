// The three answers at the top of the page: is the run healthy, is it learning, and when will it end.

import { firstLoss } from "./charts.js";
import { byId, element, say } from "./elements.js";
import { ago, capital, clauses, counted, day, health, isOver, moment, percent, short, span, whole } from "./words.js";

/** Lost machines that are named here. The others have their cards. */
const MAX_NAMED = 3;

/** `mood` is good, warn, bad or idle. */
function reply(id, mood, text) {
  byId(id).className = mood;
  say(byId(id).querySelector(".reply"), text);
}

function shortfall(status) {
  const lost = status.lost_machines ?? [];
  const able = status.machines.filter((machine) => health(machine) !== "bad").length;
  const all = status.machines.length + lost.length;
  if (able === all) return undefined;

  // During a regroup, the share is still that of the group which has ended.
  const share = status.phase === "regrouping" ? undefined : status.speed_share;
  const cost = share === undefined ? "" : share === 1 ? ", at full speed" : `, at about ${Math.round(100 * share)} % speed`;
  const hasFailed = able < status.machines.length || lost.some((machine) => !machine.has_left);
  return [hasFailed ? "bad" : "warn", `${able} of ${counted(all, "machine")}${cost}`];
}

/** Returns the gravest thing that is wrong, or that nothing is. */
function diagnosis(status) {
  const devices = status.machines.flatMap((machine) => machine.devices);
  const quarantined = devices.filter((device) => device.is_quarantined).length;
  const slow = devices.filter((device) => device.slowdown).length;
  const missing = shortfall(status);

  if (status.phase === "failed") return ["bad", "The run has failed"];
  if (isOver(status.phase)) return ["idle", "The run has ended"];
  if (status.paused_by) return ["bad", "Paused by a fault"];
  if (missing) return missing;
  if (quarantined > 0) return ["bad", `${counted(quarantined, "device")} in quarantine`];
  if (status.mirror?.problem) return ["bad", "The mirror is failing"];
  if (status.phase === "paused") return ["idle", "Paused"];
  if (status.phase === "gathering") return ["warn", "Waiting for devices"];
  if (status.phase !== "training") return ["warn", capital(status.phase)];
  if (status.machines.some((machine) => machine.activity === "waiting_for_data")) return ["warn", "Waiting for data"];
  if (slow > 0) return ["warn", counted(slow, "slow device")];
  return ["good", status.machines.length === 1 ? "The machine is up" : `All ${status.machines.length} machines are up`];
}

function risk(work) {
  if (!work || work.is_replicated) return "";
  const lack = work.only_machine ? "has the state or verifies steps" : "has the local teacher statistics";
  return `. No second machine ${lack}: ${counted(work.steps, "step")} (${span(work.duration)}) at risk`;
}

function showHealth(status) {
  reply("health", ...diagnosis(status));
  const gain = status.elastic_gain ? `. Elastic batches would be about ${status.elastic_gain.toFixed(1)} times as fast.` : "";
  say(byId("reason"), `${capital(status.reason)}${risk(status.at_risk)}${gain}`);

  const lost = (status.lost_machines ?? []).toSorted((a, b) => b.at - a.at);
  const lines = lost.slice(0, MAX_NAMED).map(({ name, at, cause }) => `${name} was lost ${ago(status.at - at)}, at ${moment(at)}: ${cause}`);
  if (lost.length > MAX_NAMED) lines.push(`and ${lost.length - MAX_NAMED} more`);

  const list = byId("missing");
  if (list.textContent !== lines.join("")) list.replaceChildren(...lines.map((line) => element("li", {}, line)));
}

/** A falling loss alone does not show that the encoder gets better, so only a comparison gives the answer a colour. */
function progressOfEncoder(status) {
  const accuracy = status.evaluations[0] ?? status.online_evaluation;
  const [baseline] = status.comparison?.baselines ?? [];
  const change = (status.miou_comparison ?? status.comparison ?? status.closeness)?.change;
  const mood = { better: "good", closer: "good", worse: "warn", further: "warn" }[change] ?? "idle";

  if (status.verdicts.some(({ kind }) => kind === "collapsed")) return ["bad", "The encoder has collapsed"];
  const when = ({ step }) => (step === 0 ? " before training" : "");
  if (status.miou_evaluation) {
    const [start] = status.miou_comparison?.baselines ?? [];
    return [mood, `mIoU ${percent(status.miou_evaluation.segmentation.miou)}${start ? `, from ${percent(start.miou)}` : when(status.miou_evaluation)}`];
  }
  if (baseline) return [mood, `k-NN ${percent(status.comparison.result.top1)}, from ${percent(baseline.top1)}`];
  if (accuracy) return [mood, `${accuracy.method === "knn" ? "k-NN" : capital(accuracy.method)} ${percent(accuracy.top1)}${when(accuracy)}`];
  return [mood, undefined];
}

function showLearning(status) {
  const loss = status.progress?.loss ?? null;
  const first = firstLoss();
  const trend = loss === null ? "" : `Loss ${short(loss)}${first === undefined ? "" : `, from ${short(first)}`}`;
  const rank = status.measures.effective_rank;

  const [mood, text] = progressOfEncoder(status);
  reply("learning", mood, text ?? (trend || "No step yet"));
  const details = [text && trend, rank !== undefined && `Effective rank ${short(rank)}`, !text && trend && "No accuracy is measured yet"];
  say(byId("trend"), details.filter(Boolean).join(" · "));

  // A run that is worse has the verdict among its warnings, unless it may still catch up.
  const comparison = status.miou_comparison ?? status.comparison ?? status.closeness;
  const place = byId("comparison");
  place.hidden = !comparison || status.verdicts.some((verdict) => verdict.text === comparison.text);
  if (place.hidden) return;

  const [headline, ...others] = clauses(comparison.text).map(capital);
  say(place.firstElementChild, headline);
  say(place.lastElementChild, others.join("\n"));
}

function timeLeft(status) {
  const left = status.progress?.remaining;
  if (isOver(status.phase) || status.phase === "paused") return capital(status.phase);
  if (status.phase !== "training" || !left) return "Not known yet";
  return `${span(left)}${left > 3600 || status.deadline ? `, until ${day(status.at + left * 1000)}` : ""}`;
}

function showFinish(status) {
  reply("finish", "idle", timeLeft(status));

  const at = status.progress;
  const bar = byId("bar");
  bar.hidden = !at;
  if (!at) {
    say(byId("advance"), "");
    return;
  }

  const ratio = at.step / at.total_steps;
  bar.setAttribute("aria-valuemax", at.total_steps);
  bar.setAttribute("aria-valuenow", at.step);
  byId("bar-done").style.width = `${ratio * 100}%`;

  const epochs = Math.ceil(at.total_steps / at.steps_per_epoch);
  const steps = `${whole(at.step)} of ${whole(at.total_steps)} steps, ${(ratio * 100).toFixed(ratio < 0.1 ? 2 : 1)} %`;
  const deadline = status.deadline ? ` · deadline ${day(status.deadline)}` : "";
  say(byId("advance"), `${steps} · epoch ${Math.min(at.epoch + 1, epochs)} of ${epochs}${deadline}`);
}

export function showAnswers(status) {
  showHealth(status);
  showLearning(status);
  showFinish(status);
}

/** Withdraws the answers that only a living coordinator can give. */
export function showUnknown() {
  reply("health", "idle", "Unknown");
  reply("finish", "idle", "Unknown");
}
