// Shows the charts that the node has drawn, with a cursor that reads their values.

import { byId, closestWith, html, update } from "./dom.js";
import { clockTime, latency, rate } from "./format.js";

/** The only place where the page parses markup. A chart contains no text from users. */
const policy = Reflect.get(window, "trustedTypes")?.createPolicy("chart", {
  createHTML: (/** @type {string} */ markup) => markup,
});

/** @type {{chart: Chart, drawing: Element}[]} */
let shown = [];
/** The index of the values under the cursor, in all charts. Null shows the latest ones.
 * @type {number | null} */
let cursor = null;

/** @param {Chart[]} charts */
export function renderCharts(charts) {
  shown = charts.map((chart) => {
    const markup = policy?.createHTML(chart.svg) ?? chart.svg;
    const drawing = new DOMParser().parseFromString(markup, "image/svg+xml").documentElement;
    drawing.setAttribute("aria-hidden", "true");
    return { chart, drawing: document.importNode(drawing, true) };
  });
  render();
}

function render() {
  update(
    byId("charts"),
    shown.map(({ chart, drawing }, number) => figure(chart, drawing, number)),
  );
  for (const plot of byId("charts").querySelectorAll(".plot")) scaleObserver.observe(plot);
}

/** @param {Chart} chart */
const lastIndex = (chart) => (chart.series[0]?.values.length ?? 1) - 1;

/** @param {Chart} chart @param {Element} drawing @param {number} number */
function figure(chart, drawing, number) {
  const last = lastIndex(chart);
  const index = cursor ?? last;
  const legend = chart.series.map(({ name, values }, series) => {
    const value = chart.unit === "seconds" ? latency(values[index]) : rate(values[index]);
    return html("div", { class: `series-${series}` }, html("dt", {}, name), html("dd", {}, value));
  });
  const x = chart.plot_left + ((chart.plot_right - chart.plot_left) * index) / last;
  const time = clockTime(chart.end_ms - (last - index) * chart.step_ms);
  const unit = chart.unit === "seconds" ? "percentiles" : "requests/s";
  const plot = {
    class: "plot",
    tabindex: 0,
    role: "slider",
    "aria-label": `Time in the chart ${chart.title}`,
    "aria-valuemin": 0,
    "aria-valuemax": last,
    "aria-valuenow": index,
    "aria-valuetext": time,
    "data-chart": number,
  };
  return html(
    "section",
    { id: `chart-${chart.id}`, class: "card chart" },
    html(
      "header",
      {},
      html("h2", {}, chart.title),
      html("span", { class: "muted" }, cursor === null ? unit : `${unit} at ${time}`),
    ),
    html("dl", { class: "legend" }, legend),
    html(
      "div",
      plot,
      drawing.cloneNode(true),
      cursor !== null &&
        html("div", { class: "cursor", style: `left: ${(100 * x) / chart.width}%` }),
    ),
  );
}

/** Lets the style sheet keep the labels at one size, although the drawings scale. */
const scaleObserver = new ResizeObserver(([entry]) => {
  const [width, chart] = [entry?.contentRect.width, shown[0]?.chart];
  if (width && chart) byId("charts").style.setProperty("--scale", String(width / chart.width));
});

/** @param {number | null} index */
function moveCursor(index) {
  const last = shown[0] ? lastIndex(shown[0].chart) : 0;
  const clamped = index === null ? null : Math.max(0, Math.min(last, Math.round(index)));
  if (clamped === cursor) return;
  cursor = clamped;
  render();
}

byId("charts").addEventListener("pointermove", (event) => {
  const plot = closestWith(event, "chart");
  const chart = shown[Number(plot?.dataset.chart)]?.chart;
  if (!plot || !chart) return moveCursor(null);
  const box = plot.getBoundingClientRect();
  const x = ((event.clientX - box.left) / box.width) * chart.width;
  moveCursor((lastIndex(chart) * (x - chart.plot_left)) / (chart.plot_right - chart.plot_left));
});
byId("charts").addEventListener("pointerleave", () => moveCursor(null));
byId("charts").addEventListener("focusout", () => moveCursor(null));
byId("charts").addEventListener("keydown", (event) => {
  const steps = { ArrowLeft: -1, ArrowRight: 1, Home: -Infinity, End: Infinity };
  const step = Reflect.get(steps, event.key);
  if (step === undefined || !shown[0]) return;
  event.preventDefault();
  moveCursor((cursor ?? lastIndex(shown[0].chart)) + step);
});
