// A line chart over steps or another unit, as SVG, with a band between extremes and the values at the pointer.

import { element, say, shape } from "./elements.js";
import { percent, short, whole } from "./words.js";

const heightOf = (width) => (width < 420 ? 130 : width < 520 ? 170 : 220);
const EDGE = { left: 52, right: 12, top: 10, bottom: 22 };
/** Mean width of a letter in the name of a line, in pixels. */
const LETTER = 8;
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export function ticks(low, high, n) {
  const rough = (high - low) / n || 1;
  const power = 10 ** Math.floor(Math.log10(rough));
  const size = [1, 2, 2.5, 5, 10].map((factor) => factor * power).find((candidate) => candidate >= rough);
  const found = [];
  for (let i = Math.ceil(low / size); i * size <= high + size * 1e-9; i += 1) found.push(Number((i * size).toPrecision(12)));
  return found;
}

function extent(lists) {
  let [low, high] = [Infinity, -Infinity];
  for (const list of lists) {
    for (const value of list ?? []) {
      if (value === null || !Number.isFinite(value)) continue;
      low = Math.min(low, value);
      high = Math.max(high, value);
    }
  }
  return [low, high];
}

/** Returns the CSS classes that tell line `i` from eleven others. */
export const kindOf = (i) => `colour-${i % 6}${i % 12 >= 6 ? " dashed" : ""}`;

export class Chart {
  /** `levels` chooses the ticks, and `format` applies to ticks and readings; values with a `unit` are shares. The axis always includes `floor` and `ceiling`. Without a `height`, the width decides. */
  constructor({ title, unit, levels = ticks, format = unit ? percent : short, floor, ceiling, height, restsOnMedian }) {
    this.options = { title, levels, format, floor, ceiling, height, restsOnMedian };
    this.reading = element("output", { "aria-hidden": "true" });
    this.plot = shape("svg", { role: "img", height: heightOf(0) });
    this.figure = element("figure", {}, element("figcaption", {}, element("span", {}, title), this.reading), this.plot);
    this.lines = [];
    this.plot.addEventListener("pointermove", (event) => this.point(event));
    this.plot.addEventListener("pointerleave", () => this.rest());
    new ResizeObserver(() => this.draw()).observe(this.figure);
  }

  /** lines: [{name, x, y, low, high, kind}], x ascending. marks: [{x, name}], drawn as vertical lines. `unit` is that of x. */
  show(lines, marks = [], unit = "step") {
    this.marks = marks;
    this.unit = unit;
    this.formatX = { step: whole, image: compact.format }[unit] ?? short;
    this.lines = lines.filter((line) => line.x.length > 0);
    this.draw();
  }

  draw() {
    const width = this.plot.clientWidth;
    if (width === 0) return;
    this.height = this.options.height ?? heightOf(width);
    this.plot.setAttribute("height", this.height);
    this.plot.setAttribute("viewBox", `0 0 ${width} ${this.height}`);
    if (this.lines.length === 0) {
      this.plot.replaceChildren(shape("text", { x: EDGE.left, y: this.height / 2 }, "no data yet"));
      return;
    }
    this.scale(width);
    this.plot.replaceChildren(...this.axes(), ...this.verticals(), ...this.lines.flatMap((line) => this.curve(line)), ...this.names());
    this.cross = shape("line", { class: "cross", y1: EDGE.top, y2: this.height - EDGE.bottom, visibility: "hidden" });
    this.plot.append(this.cross);
    this.rest();
  }

  scale(width) {
    const names = this.lines.length > 1 ? Math.max(...this.lines.map((line) => line.name.length)) * LETTER : 0;
    this.right = width - EDGE.right - Math.min(names, width / 2);
    const { floor, ceiling } = this.options;
    const [left, right] = extent(this.lines.map((line) => line.x));
    let [low, high] = extent(this.lines.flatMap((line) => [line.y, line.low, line.high]));
    if (!Number.isFinite(low)) [low, high] = [0, 1];
    low = Math.min(low, floor ?? low);
    high = Math.max(high, ceiling ?? high);
    const room = (high - low) * 0.05 || Math.abs(high) * 0.1 || 1;
    [low, high] = [low === floor ? low : low - room, high + room];
    this.range = { left, right, low, high };
    this.toX = (step) => EDGE.left + ((step - left) / (right - left || 1)) * (this.right - EDGE.left);
    this.toY = (value) => EDGE.top + ((high - value) / (high - low)) * (this.height - EDGE.top - EDGE.bottom);
  }

  axes() {
    const { left, right, low, high } = this.range;
    const across = this.options.levels(low, high, this.height / 26).flatMap((value) => [
      shape("line", { class: "grid", x1: EDGE.left, x2: this.right, y1: this.toY(value), y2: this.toY(value) }),
      shape("text", { x: EDGE.left - 6, y: this.toY(value) + 4, "text-anchor": "end" }, this.options.format(value)),
    ]);
    const places = ticks(left, right, Math.max(2, Math.floor(this.right / 60))).filter((x) => this.unit !== "step" || Number.isInteger(x));
    const along = places.map((x) => shape("text", { x: this.toX(x), y: this.height - 5, "text-anchor": "middle" }, this.formatX(x)));
    return [...across, ...along, shape("text", { x: 0, y: this.height - 5 }, this.unit)];
  }

  verticals() {
    const within = this.marks.filter(({ x }) => x >= this.range.left && x <= this.range.right);
    return within.map(({ x, name }) =>
      shape("line", { class: "cross", x1: this.toX(x), x2: this.toX(x), y1: EDGE.top, y2: this.height - EDGE.bottom }, shape("title", {}, name)));
  }

  curve({ x, y, low, high, kind = "" }) {
    const at = (values) => (i) => `${this.toX(x[i]).toFixed(1)},${this.toY(values[i]).toFixed(1)}`;
    const known = x.map((_, i) => i).filter((i) => y[i] !== null);
    const drawn = [];
    if (low && high && known.length > 1) {
      const around = [...known.map(at(high)), ...known.toReversed().map(at(low))];
      drawn.push(shape("polygon", { class: `band ${kind}`, points: around.join(" ") }));
    }
    drawn.push(shape("polyline", { class: `line ${kind}`, points: known.map(at(y)).join(" ") }));
    const last = known.at(-1);
    if (last !== undefined) drawn.push(shape("circle", { class: `dot ${kind}`, r: 3, cx: this.toX(x[last]), cy: this.toY(y[last]) }));
    return drawn;
  }

  /** Labels each line at its newest value, because not everyone can tell the colours apart. */
  names() {
    if (this.lines.length < 2) return [];
    const ends = this.lines.map(({ name, kind = "", y }) => ({ name, kind, x: this.right + 8, y: this.toY(y.at(-1)) + 4 }));
    ends.sort((a, b) => a.y - b.y);
    ends.forEach((end, i) => {
      if (i > 0) end.y = Math.max(end.y, ends[i - 1].y + 12);
    });
    return ends.map(({ name, kind, x, y }) => shape("text", { class: `name ${kind}`, x, y }, name));
  }

  /** Shows the newest values or the medians, also as the chart's description for screen readers. */
  rest() {
    if (this.cross) this.cross.setAttribute("visibility", "hidden");
    const { restsOnMedian } = this.options;
    const median = ({ y }) => y.indexOf(y.filter(Number.isFinite).sort((a, b) => a - b).at(y.filter(Number.isFinite).length >> 1));
    const values = this.lines.map((line) => this.told(line, restsOnMedian ? median(line) : line.x.length - 1)).join(" · ");
    say(this.reading, restsOnMedian ? `median: ${values}` : values);
    const { left, right } = this.range;
    this.plot.setAttribute("aria-label", `${this.options.title} from ${this.unit} ${this.formatX(left)} to ${this.formatX(right)}; ${restsOnMedian ? "median" : "latest"}: ${values}`);
  }

  point(event) {
    if (this.lines.length === 0) return;
    const { x } = this.lines.find((line) => line.x.at(-1) === this.range.right);
    const { left, right } = this.range;
    const width = this.right - EDGE.left;
    const step = left + ((event.offsetX - EDGE.left) / width) * (right - left);
    let i = x.findIndex((candidate) => candidate >= step);
    if (i < 0) i = x.length - 1;
    this.cross.setAttribute("x1", this.toX(x[i]));
    this.cross.setAttribute("x2", this.toX(x[i]));
    this.cross.setAttribute("visibility", "visible");
    const reaching = this.lines.filter((line) => line.x.at(-1) >= x[i]);
    const values = reaching.map((line) => this.told(line, line.x.findIndex((candidate) => candidate >= x[i])));
    say(this.reading, `${this.unit} ${this.formatX(x[i])}: ${values.join(" · ")}`);
  }

  told(line, i) {
    const value = this.options.format(line.y[i]);
    return line.name ? `${line.name} ${value}` : value;
  }
}
