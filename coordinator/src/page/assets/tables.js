// The tiles of figures, the checkpoints and the log.

import { byId, element, fillTable, say } from "./elements.js";
import { bytes, macs, moment, percent, short, span, titleOf, whole } from "./words.js";

const tiles = new Map();

/** What is known of the encoder goes to the front. */
function tile(name, value, below, place = "append") {
  if (!tiles.has(name)) {
    const [number, word] = [element("dd"), element("dd")];
    byId("numbers")[place](element("div", {}, element("dt", {}, name), number, word));
    tiles.set(name, [number, word]);
  }
  const [number, word] = tiles.get(name);
  say(number, value);
  say(word, below);
}

const sizeAndCost = ({ pixels, multiply_adds: cost }) => (cost > 0 ? `at ${pixels} pixels, ${macs(cost)} per image` : "by its file of features");

export function showNumbers(status) {
  const at = status.progress;
  tile("Images per second", at && at.images_per_second > 0 ? short(at.images_per_second) : "–", status.world ? `batch of ${whole(status.world * status.batch_per_rank)}` : "no recipe yet");
  tile("Learning rate", short(at?.learning_rate), at ? `momentum ${at.parameter_momentum.toFixed(4)}` : "");
  tile("Waiting for data", at ? percent(at.data_wait) : "–", at?.bottleneck ? `slowest stage: ${at.bottleneck}` : "highest of all devices");
  tile("Generation", String(status.generation), status.generation === 0 ? "none yet" : "placements of ranks so far");
  const checkpoint = status.checkpoint;
  const behind = checkpoint && at ? at.step - checkpoint.step : 0;
  tile("Checkpoint", checkpoint ? `step ${whole(checkpoint.step)}` : "none yet", checkpoint ? (behind === 0 ? "up to date" : behind === 1 ? "1 step ago" : `${whole(behind)} steps ago`) : "");
  if (status.goodput) showGoodput(status.goodput);
  if (status.traffic) showTraffic(status.traffic);
  if (status.mirror) showMirror(status.mirror);
  if (status.verification) showVerification(status.verification);
  for (const [name, value] of Object.entries(status.measures)) {
    tile(titleOf(name), short(value), name.startsWith("loss_") ? "in the last step" : "of the encoder", "prepend");
  }
  const teacher = status.comparison?.teacher;
  if (teacher) tile("Frozen teacher, k-NN", percent(teacher.top1), sizeAndCost(teacher), "prepend");
  const [baseline] = status.comparison?.baselines ?? [];
  if (baseline) tile("Baseline, k-NN", percent(baseline.top1), sizeAndCost(baseline), "prepend");
  const online = status.online_evaluation;
  if (online) tile("Accuracy, online probe", percent(online.top1), `top-5 ${percent(online.top5)}; after epoch ${online.epoch}`, "prepend");
  const accuracy = status.evaluations[0];
  if (accuracy) {
    const { standard_error: error, largest_class_share: guess } = accuracy.context ?? {};
    const context = accuracy.context ? `± ${percent(error)}; largest class ${percent(guess)}` : `after epoch ${accuracy.epoch}`;
    tile(`Accuracy, ${accuracy.method === "knn" ? "k-NN" : accuracy.method}`, percent(accuracy.top1), status.comparison ? `${sizeAndCost(status.comparison.result)}; ${context}` : context, "prepend");
  }
  if (status.miou_evaluation) showMiou(status.miou_evaluation, status.miou_comparison);
  if (at?.replaced > 0) tile("Replaced files", whole(at.replaced), "could not be decoded");
}

function showMiou({ segmentation, n_images: n }, comparison) {
  const { teacher, baselines: [baseline] = [] } = comparison ?? {};
  if (teacher) tile("Frozen teacher, mIoU", percent(teacher.miou), sizeAndCost(teacher), "prepend");
  if (baseline) tile("Baseline, mIoU", percent(baseline.miou), sizeAndCost(baseline), "prepend");
  const context = `± ${percent(segmentation.standard_error)} on ${whole(n)} images${segmentation.only_boxes ? "; of boxes, and not mAP" : ""}`;
  tile("Segmentation, mIoU", percent(segmentation.miou), context, "prepend");
}

const LOSSES = {
  missing: "missing devices",
  imbalance: "imbalance",
  recovery: "recovery",
  repeated: "repeated steps",
  data_stalls: "stalls of the data",
  other_stalls: "other stalls",
};
/** Smallest loss of goodput that is listed. */
const LEAST_LOSS = 0.0005;

function showGoodput(goodput) {
  const all = Math.max(1, Object.values(goodput).reduce((sum, images) => sum + images));
  const causes = Object.keys(LOSSES).filter((cause) => goodput[cause] / all >= LEAST_LOSS);
  const losses = causes.map((cause) => `${LOSSES[cause]} ${percent(goodput[cause] / all)}`);
  tile("Goodput", percent(goodput.trained / all), losses.join(", ") || "of the full cluster");
}

function showTraffic({ bytes_per_step: bytes, bytes_per_second: rate, wait_share: wait, setting, one_machine_gain: gain }) {
  const notes = [
    `${short(bytes / 1e6)} MB per step; ${percent(wait)} of a step waits`,
    setting && `faster with --set ${setting}`,
    gain && `one machine alone would be ${gain.toFixed(1)} times as fast`,
  ];
  tile("Network", `${whole(Math.round((8 * rate) / 1e6))} Mbit/s`, notes.filter(Boolean).join("; "));
}

function showMirror({ step, lag, lag_steps: steps, problem }) {
  const behind = lag === 0 ? "up to date" : `${whole(steps)} ${steps === 1 ? "step" : "steps"} and ${span(lag)} behind`;
  tile("Mirror", step === null ? "none yet" : `step ${whole(step)}`, problem ? `failing; ${behind}` : behind);
}

function showVerification({ cycle, passed, unchecked }) {
  const but = unchecked.length === 0 ? "" : `, but for ${unchecked.length}`;
  tile("Verified", passed === 0 ? "none yet" : `step ${whole(passed)}`, `each device, every ${cycle === 1 ? "step" : `${whole(cycle)} steps`}${but}`);
}

const cost = (told) => (checkpoint) => (checkpoint.bytes > 0 ? told(checkpoint) : "–");

const COLUMNS = [
  { title: "Step", number: true, cell: (checkpoint) => whole(checkpoint.step) },
  { title: "Completed", cell: (checkpoint) => (checkpoint.at === null ? "–" : moment(checkpoint.at)) },
  { title: "Size", number: true, cell: cost((checkpoint) => bytes(checkpoint.bytes)) },
  { title: "Write time", number: true, cell: cost((checkpoint) => span(checkpoint.write_seconds)) },
  { title: "Training paused", number: true, cell: cost((checkpoint) => span(checkpoint.stall_seconds)) },
  { title: "Digest", cell: (checkpoint) => element("code", { title: checkpoint.state_digest }, checkpoint.state_digest.slice(0, 8)) },
];

export function showCheckpoints(checkpoints) {
  fillTable(byId("checkpoints"), COLUMNS, checkpoints.toReversed(), "None yet.");
}

export function showLog(log) {
  // Checkpoints have their table.
  const notable = log.filter(({ kind }) => kind !== "checkpoint_complete");
  const lines = notable.toReversed().map(({ at, text, weight }) =>
    element("li", {}, element("time", { datetime: new Date(at).toISOString() }, moment(at)), element("span", { class: weight }, text)));
  byId("log").replaceChildren(...lines);
}
