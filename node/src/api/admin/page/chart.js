// Lines over time, drawn by uPlot (vendor/).

import { element } from "./dom.js";
import { looks } from "./metrics.js";

const COLOURS = ["#1a7f4b", "#d08700", "#b3261e", "#0b66c3", "#8250df"];

/** `lines` is `[[name, () => numbers], …]`; `update` draws what has come since. */
export function chart(title, lines) {
  const place = element("div", { class: "chart" }, element("h2", {}, title));
  const data = () => [looks.slice(1).map((look) => look.at), ...lines.map(([, numbers]) => numbers())];
  let plot;
  return {
    place,
    update() {
      const width = place.clientWidth;
      if (!width || looks.length < 2) return;
      if (!plot) {
        const ink = getComputedStyle(place).color;
        const axis = { stroke: ink, grid: { stroke: "#8883", width: 1 }, ticks: { stroke: "#8883" } };
        const series = lines.map(([label], at) => ({ label, stroke: COLOURS[at % COLOURS.length], width: 2, spanGaps: true }));
        const options = { width, height: 200, axes: [axis, { ...axis, size: 60 }], series: [{}, ...series], scales: { x: { range: (_, min, max) => [Math.min(min, max - 60), max] }, y: { range: (_, __, max) => [0, max > 0 ? max * 1.1 : 1] } } };
        plot = new window.uPlot(options, data(), place);
      }
      if (plot.width !== width) plot.setSize({ width, height: 200 });
      plot.setData(data());
    },
  };
}
