// Lines over time, drawn by uPlot (vendor/).

import { element, round } from "./dom.js";
import { looks } from "./metrics.js";

const COLOURS = ["#2f81d6", "#d08700", "#b3261e", "#7a8490", "#8250df"];

/** Formats the point under the cursor, or else the latest one. */
const legend = (format) => (plot, value, series, index) => {
  const shown = index == null ? plot.data[series].at(-1) : value;
  return shown == null ? "—" : format(shown);
};

/** `lines` is `[[name, () => numbers], …]`; `update` draws what has come since. */
export function chart(title, lines, times = () => looks.slice(1).map((look) => look.at)) {
  const place = element("div", { class: "chart" }, element("h2", {}, title));
  const data = () => [times(), ...lines.map(([, numbers]) => numbers())];
  let plot;
  return {
    place,
    update() {
      const width = place.clientWidth;
      if (!width || !times().length) return;
      if (!plot) {
        const ink = getComputedStyle(place).color;
        const axis = { stroke: ink, grid: { stroke: "#8883", width: 1 }, ticks: { stroke: "#8883" } };
        const series = lines.map(([label], at) => ({ label, value: legend(round), stroke: COLOURS[at % COLOURS.length], width: 2, spanGaps: true }));
        const options = { width, height: 200, axes: [axis, { ...axis, size: 60 }], series: [{ value: legend((at) => new Date(at * 1000).toLocaleTimeString()) }, ...series], scales: { x: { range: (_, min, max) => [Math.min(min, max - 60), max] }, y: { range: (_, __, max) => [0, max > 0 ? max * 1.1 : 1] } } };
        plot = new window.uPlot(options, data(), place);
      }
      if (plot.width !== width) plot.setSize({ width, height: 200 });
      plot.setData(data());
    },
  };
}
