// Who gains from a study: each site's metrics alone, with the global model and with its personalized model.

import { count } from "./format.js";
import { estimateCell } from "./summary.js";
import { table } from "./tables.js";
import { card, note, siteName } from "./widgets.js";

/** Return a row for each metric that a site has. A site without figures has one row, with its state. */
function siteRows(gains, site) {
  const models = Object.keys(gains.models);
  const find = (model, metric) => site.estimates[model]?.[metric];
  const metrics = Object.keys(gains.metrics).filter((metric) => models.some((model) => find(model, metric)));
  const samples = site.samples === null ? "–" : count(site.samples);
  if (metrics.length === 0) {
    return [{ key: site.site, cells: [siteName(site.site), samples, site.state_text, ...models.map(() => "–")] }];
  }

  return metrics.map((metric) => {
    const estimates = models.map((model) => estimateCell(find(model, metric)));
    const cells = [siteName(site.site), samples, gains.metrics[metric], ...estimates];
    return { key: `${site.site} ${metric}`, cells };
  });
}

export function gainCard(summary) {
  const gains = summary?.gains;
  if (!gains) return null;

  const headings = ["Site", "Samples", "Measure", ...Object.values(gains.models)];
  const rows = gains.sites.flatMap((site) => siteRows(gains, site));
  return card(
    { id: "gains", title: "Who gains", subtitle: "Each site's models on its own validation samples" },
    table("Metrics of each site's models", headings, rows, { visibleRows: Infinity }),
    gains.notes.map((text) => note(text)),
  );
}
