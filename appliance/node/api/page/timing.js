// Where each round's time went.

import { chart, left, legend, legendEntry, pointing, rule, top } from "./charts.js";
import { findVersion, selectRound } from "./curves.js";
import { h, memo } from "./elements.js";
import { count, HOUR_S, MINUTE_S, number, percent, preciseDuration } from "./format.js";
import { extent, linearScale, roundScale } from "./scales.js";
import { store } from "./store.js";
import { card, note } from "./widgets.js";

const MAX_BARS = 60;
/** The axis has room for at least this many rounds. */
const MIN_SLOTS = 8;
/** The gap on each side of a bar, as a fraction of the bar's slot. */
const GAP_FRACTION = 0.12;
const PARTS = [
  { kind: "training", label: "Training" },
  { kind: "transfer", label: "Transfer and aggregation" },
  { kind: "waiting", label: "Waiting" },
  { kind: "unrecorded", label: "Not broken down" },
];

function sum(values) {
  return values.reduce((total, value) => total + value, 0);
}

/** Return the seconds that a round spent in each of `PARTS`. Without `times`, its whole duration is unrecorded. */
function partsOf(point) {
  if (point.times) return [...point.times, 0];
  return [0, 0, 0, point.duration_s];
}

/** Return the mean seconds that the rounds spent in each of `PARTS`. */
function meanParts(rounds) {
  const partsByRound = rounds.map(partsOf);
  return PARTS.map((_, index) => {
    const durations = partsByRound.map((parts) => parts[index]);
    return sum(durations) / rounds.length;
  });
}

function groupIntoBars(rounds, roundsPerBar) {
  const bars = [];
  for (let start = 0; start < rounds.length; start += roundsPerBar) {
    const group = rounds.slice(start, start + roundsPerBar);
    bars.push({ from: group[0].round - 0.5, to: group.at(-1).round + 0.5, parts: meanParts(group) });
  }
  return bars;
}

function timeUnit(longestSeconds) {
  if (longestSeconds > 3 * HOUR_S) return { seconds: HOUR_S, name: "h" };
  if (longestSeconds > 5 * MINUTE_S) return { seconds: MINUTE_S, name: "min" };
  return { seconds: 1, name: "s" };
}

function stackedBar(x, y, unit, { from, to, parts }) {
  const gap = GAP_FRACTION * (to - from);
  // `left` measures from the start of an axis, so it also converts a length that is added to that start.
  const axisStart = x.invert(0);
  const width = left(x, axisStart + to - from - 2 * gap);

  const rectangles = [];
  let stackedSeconds = 0;
  for (const [index, seconds] of parts.entries()) {
    stackedSeconds += seconds;
    if (seconds > 0) {
      const rectangle = h("rect", {
        class: `part ${PARTS[index].kind}`,
        x: left(x, from + gap),
        width,
        y: top(y, stackedSeconds / unit.seconds),
        height: left(y, seconds / unit.seconds),
      });
      rectangles.push(rectangle);
    }
  }
  return rectangles;
}

function drawPlot(rounds) {
  const roundsPerBar = Math.ceil(rounds.length / MAX_BARS);
  const bars = groupIntoBars(rounds, roundsPerBar);

  const firstRound = rounds[0].round;
  const lastRound = Math.max(rounds.at(-1).round, firstRound + MIN_SLOTS - 1);
  const x = roundScale(firstRound, lastRound, { parts: 8, margin: 0.5 });

  const totals = bars.map((bar) => sum(bar.parts));
  const longestSeconds = extent(totals).high;
  const unit = timeUnit(longestSeconds);
  const format = (value) => `${number(value)} ${unit.name}`;
  const y = linearScale({ low: 0, high: longestSeconds / unit.seconds }, { format });

  const marks = bars.map((bar) => stackedBar(x, y, unit, bar));
  return { x, y, roundsPerBar, marks: h("g", {}, marks), means: meanParts(rounds) };
}

/** Show the duration and the percentage of each part. A part that took no time in any round is left out. */
function partLegend(parts, means) {
  const total = sum(parts) || 1; // avoids a division by zero
  const entries = [];
  for (const [index, { kind, label }] of PARTS.entries()) {
    if (means[index] > 0) {
      const time = h("b", {}, preciseDuration(parts[index]));
      const percentage = percent(parts[index] / total, { decimals: 0 });
      entries.push(legendEntry(`part ${kind}`, `${label} `, time, ` ${percentage}`));
    }
  }
  return legend(entries);
}

const UNRECORDED_REASON = "A round is not broken down if its leader changed, or if it preceded the upgrade.";

export function timingCard(study, points) {
  const rounds = memo(`rounds ${study.name}`, [points], () => points.filter((point) => point.study_round));
  if (rounds.length === 0) return null;
  const { x, y, roundsPerBar, marks, means } = memo(`timing ${study.name}`, [rounds], () => drawPlot(rounds));

  const cursorPoint = findVersion(points, store.cursor);
  const selected = cursorPoint?.study_round ? cursorPoint : null;
  const parts = selected ? partsOf(selected) : means;
  const total = preciseDuration(sum(parts));
  const subtitle = selected ? `Round ${count(selected.round)} took ${total}` : `${total} on average`;

  const xTitle = roundsPerBar > 1 ? `Round (each bar is the mean of ${roundsPerBar})` : "Round";
  const attributes = {
    "aria-label": "The duration of each round",
    ...pointing(x, (round) => selectRound(points, round)),
  };
  const hasUnrecordedTime = means.at(-1) > 0;
  return card(
    { id: "timing", title: "Time per round", subtitle },
    chart({ x, y, xTitle, kind: "medium", attributes }, marks, selected && rule(x, selected.round, "cursor")),
    partLegend(parts, means),
    hasUnrecordedTime && note(UNRECORDED_REASON),
  );
}
