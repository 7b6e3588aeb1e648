// Draws the report from the data that page.rs puts into it.

import { Chart, kindOf, ticks } from "./chart.js";
import { byId, element, fillTable, shape } from "./elements.js";
import { capital, clauses, percent, short, span, whole } from "./words.js";

const { runs, charts, axis, scales, rankings, results, overview, facts, recipes, features, views, masks, version } = JSON.parse(byId("data").textContent);
const several = runs.length > 1;

const logarithm = (value) => (value > 0 ? Math.log10(value) : null);

/** Returns the logarithms of about `n` round numbers, between the logarithms `low` and `high`. */
function logarithmicTicks(low, high, n) {
  if (high - low < 1) return ticks(10 ** low, 10 ** high, n / 2).map(Math.log10);
  if (3 * (high - low) > n) return ticks(low, high, n).filter(Number.isInteger);
  const decades = Array.from({ length: Math.ceil(high - low) + 1 }, (_, i) => Math.floor(low) + i);
  const all = decades.flatMap((decade) => [1, 2, 5].map((factor) => decade + Math.log10(factor)));
  return all.filter((power) => low <= power && power <= high);
}

const LOGARITHMIC = { levels: logarithmicTicks, format: (power) => (power === null ? "–" : short(10 ** power)) };
const MAX_REGROUPS = 40;
const MAX_NAMED_CLASSES = 12;
const MAX_COMPARED_KEYS = 8;
const AXES = ["epochs", "images", "time", "steps"].filter((name) => name in scales);

/** The running mean over an eightieth of the values on each side. Its window shrinks towards the ends. */
function smoothed(values) {
  return values.map((value, i) => {
    const reach = Math.min(Math.floor(values.length / 80), i, values.length - 1 - i);
    const near = values.slice(i - reach, i + reach + 1).filter((other) => other !== null);
    return value === null ? null : near.reduce((sum, other) => sum + other) / near.length;
  });
}

/** Returns the values of a line as places on the axis. Means are smoothed, and get a band between their extremes. */
function placed({ x, y: values, low, high }, place) {
  if (low.length === 0) return { x, y: values.map(place) };
  const y = smoothed(values.map(place));
  const edge = (extreme, column) => column.map((value, k) => (y[k] === null ? null : extreme(place(value) ?? y[k], y[k])));
  return { x, y, low: edge(Math.min, low), high: edge(Math.max, high) };
}

/** Returns where a step of run `i` lies on an axis, as `Scale::place` does. */
function along({ knots }, i, step) {
  const found = knots[i].findIndex(([known], k) => k > 0 && known >= step);
  const next = found < 0 ? knots[i].length - 1 : found;
  const [from, start] = knots[i][next - 1];
  const [to, end] = knots[i][next];
  return start + ((end - start) * (step - from)) / (to - from || 1);
}

/** Returns the figure, and a function that draws it over a scale. Returns nothing if there is no line. */
function plot({ name: id, title: subject, unit, floor, ceiling, is_logarithmic: isLogarithmic, lines: ofRuns }) {
  const all = ofRuns.flatMap((own, i) =>
    own.map((line, k) => ({
      run: i,
      name: [several && runs[i].name, line.kind].filter(Boolean).join(": "),
      kind: several ? kindOf(i) + (k > 0 ? " dotted" : "") : kindOf(k),
      ...placed(line, isLogarithmic ? logarithm : (value) => value),
    })));
  const lines = all.filter(({ y }) => y.some((value) => value !== null));
  if (lines.length === 0) return [];

  const title = capital(subject) + (isLogarithmic ? " (logarithmic)" : "");
  const chart = new Chart({ title, unit, floor, ceiling, restsOnMedian: id === "images_per_second", ...(isLogarithmic && LOGARITHMIC) });
  chart.figure.append(saveButtons(chart.plot, title, id));

  const drawn = [...new Set(lines.map(({ run }) => run))];
  const draw = (scale) => {
    const marks = drawn.flatMap((i) => runs[i].regroups.map(({ step, generation }) => ({ x: along(scale, i, step), name: `${runs[i].name}: generation ${generation}` })));
    for (const i of drawn.filter((i) => runs[i].branch)) {
      const { name, branch } = runs[i];
      marks.push({ x: along(scale, i, branch.step), name: `${name} leaves ${branch.parent}` });
    }
    chart.show(lines.map((line) => ({ ...line, x: line.x.map((step) => along(scale, line.run, step)) })), marks, scale.unit);
  };
  return [{ figure: chart.figure, draw }];
}

/** Returns the buttons that choose the axis of all `plots`, and draws these over the first choice. */
function axisButtons(plots) {
  const buttons = AXES.map((name) => element("button", { value: name }, capital(name)));
  const choose = (name) => {
    for (const button of buttons) button.setAttribute("aria-pressed", button.value === name);
    for (const { draw } of plots) draw(scales[name]);
  };

  for (const button of buttons) button.onclick = () => choose(button.value);
  choose(axis);
  return element("div", { class: "orders", id: "axes", role: "group", "aria-label": "Horizontal axis" }, ...buttons);
}

/** Returns a drawing as the address of an SVG or PNG file that needs no style sheet. */
async function asFile(svg, title, format) {
  const [copy, box] = [svg.cloneNode(true), svg.viewBox.baseVal];
  const [x, y, width, height] = [-8, -28, box.width + 16, box.height + 34];
  const originals = svg.querySelectorAll("*");
  copy.querySelectorAll("*").forEach((node, i) => {
    const style = getComputedStyle(originals[i]);
    for (const name of ["fill", "stroke", "stroke-width", "stroke-dasharray", "opacity", "font-family", "font-size"]) {
      node.setAttribute(name, style.getPropertyValue(name));
    }
  });
  const colour = (name) => getComputedStyle(svg).getPropertyValue(name);
  const paper = shape("rect", { x, y, width, height, fill: colour("--panel") });
  const heading = shape("text", { y: -8, fill: colour("--ink"), "font-family": "sans-serif" }, title);
  const file = shape("svg", { viewBox: [x, y, width, height].join(" "), width, height }, paper, heading, ...copy.children);
  const image = element("img", { src: `data:image/svg+xml,${encodeURIComponent(new XMLSerializer().serializeToString(file))}` });
  if (format === "svg") return image.src;
  await image.decode();
  const canvas = element("canvas", { width: 3 * width, height: 3 * height });
  canvas.getContext("2d").drawImage(image, 0, 0, canvas.width, canvas.height);
  return canvas.toDataURL();
}

function saveButtons(svg, title, name) {
  const buttons = ["svg", "png"].map((format) => {
    const button = element("button", { class: "quiet", title: `Save as ${name}.${format}` }, format.toUpperCase());
    button.onclick = async () => element("a", { download: `${name}.${format}`, href: await asFile(svg, title, format) }).click();
    return button;
  });
  return element("p", { class: "save" }, ...buttons);
}

const note = (text) => element("p", { class: "summary" }, text);
const section = (title, ...content) => element("section", {}, element("h2", {}, title), ...content);

/** Each row is a list of cells. */
function table(titles, rows, nothing) {
  const node = element("table");
  fillTable(node, titles.map((title, i) => ({ title, cell: (row) => row[i] })), rows, nothing);
  return element("div", { class: "scroll" }, node);
}

function featureMap({ name, points, labels, classes }) {
  const [toX, toY] = [[10, 380], [390, -380]].map(([from, length], axis) => {
    const [low, high] = [Math.min, Math.max].map((extreme) => extreme(...points.map((point) => point[axis])));
    return (point) => from + ((point[axis] - low) / (high - low || 1)) * length;
  });
  const dot = (cx, cy, label) =>
    shape("circle", { cx, cy, r: 2.6, class: `${label % 12 < 6 ? "dot" : "line"} ${kindOf(label % 6)}` }, shape("title", {}, classes[label]));
  const named = classes.length > MAX_NAMED_CLASSES || classes.length < 2 ? [] : classes;
  const legend = named.flatMap((text, i) => [dot(410, 16 + 18 * i, i), shape("text", { x: 420, y: 20 + 18 * i }, text)]);
  const dots = points.map((point, i) => dot(toX(point), toY(point), labels[i]));
  const map = shape("svg", { viewBox: "0 0 520 400", role: "img", "aria-label": `Features of ${name}` }, ...dots, ...legend);
  return element("figure", {}, map, saveButtons(map, `Features of ${name}`, `features-${name}`));
}

const caption = (text) => element("figcaption", { title: text }, text);

function viewSection({ name, pixels, are_own: areOwn, distils, further, rows }) {
  const [views, lesson] = distils ? ["view", "the teacher's features of the image from it"] : ["two views", "to ignore what differs between the views"];
  const triple = ({ file, images }) => {
    const shown = images.Ok?.map((src, i) => element("img", { src, alt: i === 0 ? file : `View ${i}` })) ?? [element("small", {}, images.Err)];
    return element("figure", {}, element("div", {}, ...shown), caption(file));
  };
  return section(
    several ? `What ${name} sees` : "What the network sees",
    note(`${areOwn ? "Training images" : "Images"} as m2t reads them, each with its ${views} of ${pixels} × ${pixels} pixels${further.map((kind) => `, and ${kind}`).join("")}. The encoder learns ${lesson}.`),
    element("div", { class: "views" }, ...rows.map(triple)),
  );
}

function maskSection({ name, start, end }) {
  const figure = ([alt, src]) => element("figure", {}, element("img", { src, alt }), caption(alt));
  const row = ({ image, mask, map, predicted }, i) => {
    const before = start?.[i] ?? {};
    const all = { Image: image, "Map before": before.map, "Map after": map, "Predicted before": before.predicted, "Predicted after": predicted, Labels: mask };
    return element("div", { class: "row masks" }, ...Object.entries(all).filter(([, src]) => src).map(figure));
  };
  return section(
    several ? `Feature maps and masks of ${name}` : "Feature maps and masks",
    note("A map shows the first three principal components of its own patches as colours. A linear probe that has not seen these labels predicts the masks. Black pixels are ignored."),
    ...end.map(row),
  );
}

/** A row is an image and its neighbours. Without labels, the captions are the names of the files. */
function photos(row, hasLabels) {
  const photo = ({ label, file, image }, i) => {
    const isJudged = hasLabels && label && row[0].label;
    const [kind, sign] = i === 0 ? ["query", ""] : !isJudged ? ["", ""] : label === row[0].label ? ["right", "✓ "] : ["wrong", "✗ "];
    const shown = image.Ok ? element("img", { src: image.Ok, alt: file, title: file }) : element("small", {}, image.Err);
    return element("figure", { class: kind }, shown, caption(hasLabels && label ? sign + label : file));
  };
  return element("div", { class: "row" }, ...row.map(photo));
}

function patchSection({ name, step, patches }) {
  const figure = ([alt, src]) => element("figure", {}, element("img", { src, alt }), caption(alt));
  const row = ({ file, image, patches: [end, start] }) => {
    const all = [[file, image], ["At the start", start], [`At step ${whole(step)}`, end]];
    return element("div", { class: "row patches" }, ...all.filter(([, src]) => src).map(figure));
  };
  return section(
    several ? `Patch features of ${name}` : "Patch features",
    note("The first three principal components of each image's patch features, as red, green and blue. Cells of one colour have similar features; colours of different pictures are unrelated."),
    element("div", { class: "features" }, ...patches.map(row)),
  );
}

function featureSections(view) {
  const hasLabels = view.classes.filter(Boolean).length > 1;
  const column = (title, rows) => (rows.length > 0 ? element("div", {}, element("h3", {}, title), ...rows.map((row) => photos(row, hasLabels))) : null);
  const neighbours = section(
    several ? `Nearest neighbours in ${view.name}` : "Nearest neighbours",
    note(`Each framed image with the five of ${whole(view.n_images)} images whose features are most like its own${hasLabels ? ": ✓ same class, ✗ another class" : ""}.`),
    element("div", { class: "features" }, column("At the start", view.examples_at_start), column(view.step === null ? "In the file of features" : `At step ${whole(view.step)}`, view.examples)),
  );
  const map = section(
    `Features of ${view.name}`,
    note(`${whole(view.points.length)} images in the plane of the first two principal components, with ${view.shares.map(percent).join(" + ")} of the variance.${hasLabels ? " Colours are classes, which pretraining never saw." : ""}`),
    element("div", { class: "map" }, featureMap(view)),
  );
  const hasPatches = view.patches.some(({ patches: [end] }) => end);
  return [hasPatches ? patchSection(view) : null, view.examples.length > 0 ? neighbours : null, map];
}

function regroupSection({ name, regroups }) {
  const rows = regroups.slice(0, MAX_REGROUPS).map(({ step, generation, seconds, reason }) =>
    [whole(step), generation, seconds === null ? "not measured" : span(seconds), reason]);
  const more = regroups.length > rows.length ? note(`${regroups.length - rows.length} more are in events.jsonl.`) : null;
  return section(`Regroups of ${name}`, table(["Step", "Generation", "Duration", "Reason"], rows), more);
}

function recipeSection({ names, differences }) {
  const rows = differences.map(({ key, default: usual, values }) =>
    [element("code", {}, key), usual ?? "–", ...values.map((value) => element(new Set(values).size > 1 ? "b" : "span", {}, value ?? "–"))]);
  const text = `Keys that differ ${several ? "between the runs (bold) or " : ""}from the default. Keys of [run] may change when a run is resumed.`;
  return section("Recipe differences", note(text), table(["Key", "Default", ...names], rows, "none"));
}

/** Returns a row for each key that changes the result and differs between the runs. */
function differingKeys() {
  const differ = ({ key, values }) => !key.startsWith("run.") && !key.endsWith("digest") && new Set(values).size > 1;
  const cell = (values, name) => (recipes.names.includes(name) ? values[recipes.names.indexOf(name)] ?? "default" : "–");
  return recipes.differences.filter(differ).map(({ key, values }) => [element("code", {}, key), ...names.map((name) => cell(values, name))]);
}

function comparisonSection() {
  const accuracies = rankings.map(({ title, cells, winners }) =>
    [capital(title), ...cells.map((cell, i) => (winners.includes(i) ? element("b", { class: "right" }, `${cell} ✓`) : cell ?? "–"))]);
  const keys = differingKeys();
  const rows = [...accuracies, ...overview.map(factRow), ...keys.slice(0, MAX_COMPARED_KEYS)];

  const notes = [
    rankings.some(({ cells }) => cells.some((cell) => cell?.includes("("))) && "In brackets: the difference from the best run ± its standard error on these images. Other seeds may differ by more.",
    keys.length > MAX_COMPARED_KEYS && `${keys.length - MAX_COMPARED_KEYS} more keys differ; see Recipe differences.`,
  ];
  return element("section", { id: "overview" }, table(["", ...names], rows, "none"), note(notes.filter(Boolean).join(" ")));
}

/** Says which run is better. It is green only if every method finds a better one. */
function rankingBanner() {
  const findings = rankings.flatMap(({ title, findings: own }) => own.map((finding) => ({ ...finding, title })));
  const lines = findings.map(({ title, text }) => element("p", {}, `${capital(title)}: ${text}.`));
  if (lines.length === 0) lines.push(element("p", {}, "No two runs have an accuracy to compare. m2t knn RUN --against OTHER measures one."));

  const isDecided = findings.length > 0 && findings.every((finding) => finding.is_decided);
  return element("div", { id: "ranking", class: `banner ${isDecided ? "better" : "unknown"}` }, ...lines);
}

/** Shows the first clause of a verdict, and the others below it. */
function banner(run, text, kind) {
  const [first, ...others] = clauses(text);
  const headline = element("p", {}, several ? `${run.name}: ${first}` : capital(first));
  return element("div", { class: `banner ${kind}` }, headline, ...others.map((clause) => element("p", { class: "clause" }, capital(clause))));
}

const problems = ({ verdicts, copies }) => [...verdicts.map(({ text }) => text), copies].filter(Boolean);
const problemBanners = (run) => problems(run).map((text) => banner(run, text, "worse"));
const verdictBanners = (run) => (run.worth && !problems(run).includes(run.worth) ? [banner(run, run.worth, (run.miou_comparison ?? run.comparison)?.change ?? "unknown")] : []);
const summary = (run, i) => element("p", {}, several ? element("b", { class: kindOf(i) }, `${run.name} `) : null, run.summary);
const factRow = ([name, values]) => [name, ...values.map((value) => value ?? "–")];

const names = runs.map(({ name }) => name);
const plots = charts.flatMap(plot);
const warnings = runs.flatMap((run) => run.warnings.map((sentence) => note(`${run.name}: ${sentence}`)));
const head = several ? [rankingBanner()] : [summary(runs[0], 0), ...verdictBanners(runs[0]), ...problemBanners(runs[0])];

document.title = `${names.join(", ")} · m2t report`;
document.body.append(
  element("header", {}, element("h1", {}, several ? `${runs.length} runs` : names[0]), ...head),
  element(
    "main",
    {},
    ...(several ? [comparisonSection(), ...runs.flatMap(problemBanners)] : []),
    results.rows.length > 0 ? section("Results", table(results.titles, results.rows), ...results.notes.map((text) => note(text))) : null,
    plots.length > 0 ? axisButtons(plots) : null,
    element("section", { class: "charts" }, ...plots.map(({ figure }) => figure)),
    note(plots.length > 0 ? "Lines are running means; bands reach to the extremes. Vertical lines mark regroups and branches. Time counts only the training steps." : "There is no step to draw yet."),
    several ? section("Each run against its start", ...runs.flatMap((run, i) => [summary(run, i), ...verdictBanners(run)])) : null,
    ...masks.map(maskSection),
    ...views.map(viewSection),
    ...features.flatMap(featureSections),
    section("Facts", table(["", ...names], facts.map(factRow), "none")),
    ...runs.filter(({ regroups }) => regroups.length > 0).map(regroupSection),
    recipes.names.length > 0 ? recipeSection(recipes) : null,
    warnings.length > 0 ? section("Missing and unreadable data", ...warnings) : null,
  ),
  element("footer", {}, `Generated by m2t report ${version}.`),
);
