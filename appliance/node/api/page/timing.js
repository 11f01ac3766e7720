// Where each round's time went.

import { chart, left, legend, pointing, rule, top } from "./charts.js";
import { selectRound, findVersion } from "./curves.js";
import { h, memo } from "./elements.js";
import { count, number, percent, preciseDuration } from "./format.js";
import { extent, linearScale, roundScale } from "./scales.js";
import { store } from "./store.js";
import { card, note } from "./widgets.js";

const MAX_BARS = 60;
const MIN_SLOTS = 8;
const PARTS = [
  ["training", "Training"],
  ["transfer", "Transfer and aggregation"],
  ["waiting", "Waiting"],
  ["unrecorded", "Not broken down"],
];

const sum = (values) => values.reduce((total, value) => total + value, 0);
const partsOf = ({ times, duration_s }) => (times ? [...times, 0] : [0, 0, 0, duration_s]);
const meanParts = (points) => PARTS.map((_, index) => sum(points.map((point) => partsOf(point)[index])) / points.length);

function plot(rounds) {
  const size = Math.ceil(rounds.length / MAX_BARS);
  const bars = Array.from({ length: Math.ceil(rounds.length / size) }, (_, index) => rounds.slice(index * size, (index + 1) * size)).map((group) => ({
    from: group[0].round - 0.5,
    to: group.at(-1).round + 0.5,
    parts: meanParts(group),
  }));
  const longest = extent(bars.map(({ parts }) => sum(parts)))[1];
  const [unit, unitName] = longest > 3 * 3600 ? [3600, "h"] : longest > 300 ? [60, "min"] : [1, "s"];
  const x = roundScale(rounds[0].round, Math.max(rounds.at(-1).round, rounds[0].round + MIN_SLOTS - 1), { parts: 8, margin: 0.5 });
  const y = linearScale(0, longest / unit, { format: (value) => `${number(value)} ${unitName}` });
  const marks = bars.map(({ from, to, parts }) =>
    parts.map((seconds, index) => {
      const gap = 0.12 * (to - from);
      const box = { x: left(x, from + gap), width: left(x, x.invert(0) + to - from - 2 * gap), y: top(y, sum(parts.slice(0, index + 1)) / unit), height: left(y, seconds / unit) };
      return seconds > 0 && h("rect", { class: `part ${PARTS[index][0]}`, ...box });
    }),
  );
  return { x, y, size, marks: h("g", {}, marks), means: meanParts(rounds) };
}

export function timingCard(study, points) {
  const rounds = memo(`rounds ${study.name}`, [points], () => points.filter((point) => point.study_round));
  if (!rounds.length) return null;
  const { x, y, size, marks, means } = memo(`timing ${study.name}`, [rounds], () => plot(rounds));
  const pointed = findVersion(points, store.cursor);
  const selected = pointed?.study_round ? pointed : null;
  const parts = selected ? partsOf(selected) : means;
  const entries = PARTS.map(([kind, label], index) => means[index] > 0 && [`part ${kind}`, `${label} `, h("b", {}, preciseDuration(parts[index])), ` ${percent(parts[index] / (sum(parts) || 1), 0)}`]);
  const attributes = { "aria-label": "The duration of each round", ...pointing(x, (round) => selectRound(points, round)) };
  return card(
    "timing",
    "Time per round",
    selected ? `Round ${count(selected.round)} took ${preciseDuration(sum(parts))}` : `${preciseDuration(sum(means))} on average`,
    chart({ x, y, xTitle: size > 1 ? `Round (each bar is the mean of ${size})` : "Round", kind: "medium", attributes }, marks, selected && rule(x, selected.round, "cursor")),
    legend(entries),
    means.at(-1) > 0 && note(store.status.protocol < 2 ? "The parts of a round are recorded after p2pfl-node member finalize." : "A round is not broken down if its leader changed, or if it preceded the upgrade."),
  );
}
