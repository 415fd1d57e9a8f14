// A plot of samples over time. The pointer and the arrow keys read single values.

import { element, fill, svg } from "./dom.js";
import { bytes, timeOfDay } from "./format.js";

// Samples that lie further apart than this share of the span are not joined.
const GAP_MAX = 1 / 25;

export class Plot {
  #samples = [];
  #spanMs = 1;
  // The time that the viewer points at.
  #chosenMs = null;
  #legend = element("div.legend");
  #values = element("div.axis-y");
  #times = element("div.axis-x");
  #area = svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" });

  // `series` maps the fields of a sample to their labels.
  constructor(title, format, series) {
    this.format = format;
    this.series = Object.entries(series);
    const attributes = {
      tabindex: 0,
      role: "group",
      "aria-label": `${title}; the arrow keys go through its values`,
      onpointermove: (event) => this.#point(event),
      onpointerleave: () => this.#choose(null),
      onblur: () => this.#choose(null),
      onkeydown: (event) => this.#step({ ArrowLeft: -1, ArrowRight: 1 }[event.key]),
    };
    this.node = element("div.card.plot", attributes,
      element("h2", title), this.#legend, element("div.axes", this.#values, this.#area, this.#times));
  }

  show(samples, spanMs) {
    this.#samples = samples;
    this.#spanMs = spanMs;
    this.#draw();
  }

  get #endMs() {
    return this.#samples.at(-1)?.at_ms ?? Date.now();
  }

  get #chosen() {
    return this.#samples.find((it) => it.at_ms >= (this.#chosenMs ?? Infinity)) ?? this.#samples.at(-1);
  }

  #point({ clientX }) {
    const { right, width } = this.#area.getBoundingClientRect();
    this.#choose(this.#endMs - (this.#spanMs * (right - clientX)) / width);
  }

  #step(by) {
    const sample = this.#samples[this.#samples.indexOf(this.#chosen) + by];
    if (sample) this.#choose(sample.at_ms);
  }

  #choose(ms) {
    this.#chosenMs = ms;
    this.#draw();
  }

  #draw() {
    const most = Math.max(2, ...this.series.flatMap(([field]) => this.#samples.map((it) => it[field] ?? 0)));
    const top = roundUp(most, this.format === bytes);
    const chosen = this.#chosen;
    const isChosen = this.#chosenMs != null && chosen != null;
    const valueOf = (field) => (chosen?.[field] == null ? "none" : this.format(chosen[field]));
    fill(this.#values, [top, top / 2, 0].map((value) => element("span", value && this.format(value))));
    fill(this.#times, [1, 0.5, 0].map((share) => element("span", timeOfDay(this.#endMs - share * this.#spanMs))));
    fill(this.#legend,
      this.series.map(([field, label], index) => element(`span.series-${index}`, element("b", valueOf(field)), label)),
      isChosen && element("time", timeOfDay(chosen.at_ms)));
    fill(this.#area,
      svg("path", { class: "rule", d: `M0,0H100 M0,50H100 M0,100H100 ${isChosen ? `M${this.#x(chosen)},0V100` : ""}` }),
      this.series.map(([field], index) => svg("path", { class: `series-${index}`, d: this.#line(field, top) })));
  }

  #x(sample) {
    return (100 - (100 * (this.#endMs - sample.at_ms)) / this.#spanMs).toFixed(2);
  }

  #line(field, top) {
    const steps = this.#samples.map((sample, index) => {
      if (sample[field] == null) return "";
      const before = this.#samples[index - 1];
      const point = `${this.#x(sample)},${(100 - (100 * sample[field]) / top).toFixed(2)}`;
      const isJoined = before?.[field] != null && sample.at_ms - before.at_ms <= GAP_MAX * this.#spanMs;
      return isJoined ? `L${point}` : `M${point}h0.01`;
    });
    return steps.join("");
  }
}

function roundUp(value, isBinary) {
  if (isBinary) return 2 ** Math.ceil(Math.log2(value));
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 4, 6, 8, 10].find((factor) => factor * power >= value);
}
