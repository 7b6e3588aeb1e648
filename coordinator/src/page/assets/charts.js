// The charts of a run: loss, learning rate, speed, data wait, and evaluations and measures if there are any.

import { Chart, kindOf } from "./chart.js";
import { byId } from "./elements.js";
import { CHARTS } from "./list.js";
import { fetchJson } from "./source.js";
import { short, titleOf, whole } from "./words.js";

/** Least time between two requests for the history, in ms. */
const EVERY = 1000;

/** Heights of the charts that are read first and of the others, in pixels. */
const MAJOR = innerWidth > 640 ? 250 : 150;
const MINOR = 110;

const listed = (name, options) => new Chart({ ...CHARTS.find((chart) => chart.name === name), ...options });

const loss = listed("loss", { height: MAJOR });
const rate = listed("learning_rate", { height: MINOR });
const speed = listed("images_per_second", { height: MAJOR, format: (value) => (value >= 100 ? whole(Math.round(value)) : short(value)) });
const wait = listed("data_wait", { height: MINOR });
let evaluation;
const measures = new Map();

loss.figure.classList.add("major");
byId("charts").append(loss.figure, speed.figure);
byId("minor-charts").append(rate.figure, wait.figure);

const columns = ["first", "last", "loss", "lowest_loss", "highest_loss", "learning_rate", "images_per_second", "data_wait"];
const nothing = () => Object.fromEntries(columns.map((name) => [name, []]));

let history = { stride: 0, ...nothing() };
let isAsking = false;
let progress;

/** Draws lines whose x are steps. The axis counts epochs, unless the run has no more than one. */
function plot(chart, lines) {
  const perEpoch = progress?.steps_per_epoch;
  if (!(progress?.total_steps > perEpoch)) return chart.show(lines);
  chart.show(lines.map((line) => ({ ...line, x: line.x.map((step) => step / perEpoch) })), [], "epoch");
}

/** Adds buckets to the history. They replace the known ones from their first step on. */
function take(more, from) {
  const known = more.stride === history.stride && from > 0;
  const keep = known ? history.first.findIndex((first) => first >= (more.first[0] ?? Infinity)) : 0;
  const n = keep < 0 ? history.first.length : keep;
  const joined = { stride: more.stride };
  for (const name of columns) joined[name] = [...(known ? history[name].slice(0, n) : []), ...more[name]];
  history = joined;
}

async function fetchMore() {
  const from = history.last.at(-1) ?? 0;
  const more = await fetchJson(`/api/history?from=${from}`);
  if (from > 0 && more.stride !== history.stride) take(await fetchJson("/api/history"), 0);
  else take(more, from);
  showMeasures(more.measures);
}

function showMeasures(curves) {
  for (const [name, { steps, values }] of Object.entries(curves)) {
    // A single value has its tile.
    if (steps.length < 2) continue;

    if (!measures.has(name)) {
      measures.set(name, new Chart({ title: titleOf(name), floor: name.startsWith("loss_") ? undefined : 0, height: MINOR }));
      rate.figure.before(measures.get(name).figure);
    }
    plot(measures.get(name), [{ x: steps, y: values }]);
  }
}

function draw() {
  const x = history.last;
  for (const id of ["charts", "minor-charts"]) byId(id).hidden = x.length === 0;
  plot(loss, [{ x, y: history.loss, low: history.lowest_loss, high: history.highest_loss }]);
  plot(rate, [{ x, y: history.learning_rate }]);
  plot(speed, [{ x, y: history.images_per_second }]);
  plot(wait, [{ x, y: history.data_wait }]);
}

/** Fetches and draws the history up to the step of the status's progress, at most once a second. */
export async function advance(newest) {
  progress = newest;
  const { step } = progress;
  if (isAsking || step === (history.last.at(-1) ?? 0)) return;
  // The run went back to an earlier checkpoint.
  if (step < (history.last.at(-1) ?? 0)) history = { stride: 0, ...nothing() };
  isAsking = true;
  try {
    await fetchMore();
    draw();
  } catch {
    // source.js reports that the coordinator does not answer.
  }
  setTimeout(() => {
    isAsking = false;
    if (progress.step !== (history.last.at(-1) ?? 0)) advance(progress);
  }, EVERY);
}

/** Returns the mean loss of the first steps, once there are later ones. */
export const firstLoss = () => (history.loss.length > 1 ? (history.loss[0] ?? undefined) : undefined);

/** Discards the history: it may have changed while the coordinator was gone or read its files. */
export function forget() {
  history = { stride: 0, ...nothing() };
}

/** `result` is what the run calls the encoder that it yields. Only a teacher has a student. */
export function showEvaluations(evaluations, result) {
  if (!evaluations.some(({ step }) => step > 0)) return;
  const lines = new Map();
  const hidden = ["untouched", "frozen", ...(result === "teacher" ? [] : ["student"])];
  const own = evaluations.filter(({ encoder }) => !hidden.includes(encoder));
  for (const { step, encoder, method, top1, segmentation } of own) {
    const name = [encoder === "teacher" ? result : encoder, segmentation ? "mIoU" : method].filter(Boolean).join(" ");
    if (!lines.has(name)) lines.set(name, { name, x: [], y: [], kind: kindOf(lines.size) });
    lines.get(name).x.push(step);
    lines.get(name).y.push(segmentation?.miou ?? top1);
  }
  const leading = own.some(({ segmentation }) => segmentation) ? "segmentation" : "knn";
  const score = ({ top1, segmentation }) => segmentation?.miou ?? top1;
  const [best] = evaluations.filter(({ encoder, method }) => encoder === "untouched" && method === leading).sort((a, b) => score(b) - score(a));
  if (best) lines.set("weights", { name: `pretrained at ${best.pixels}`, x: [0, own.at(-1).step], y: [score(best), score(best)], kind: kindOf(lines.size) });
  const title = own.every(({ segmentation }) => segmentation) ? "Segmentation mIoU" : "Top-1 accuracy and mIoU";
  evaluation ??= listed("accuracy", { height: MAJOR, ...(leading === "knn" ? {} : { title }) });
  evaluation.figure.classList.add("major");
  if (!evaluation.figure.isConnected) loss.figure.after(evaluation.figure);
  plot(evaluation, [...lines.values()]);
}
