// The sites' last failures in a study, and the warning about named sites that have never trained.

import { h } from "./elements.js";
import { store } from "./store.js";
import { table } from "./tables.js";
import { card, siteName } from "./widgets.js";

export function neverTrainedWarning(study) {
  if (!study.never_trained_warning) return null;
  return h("p", { id: "warning" }, study.never_trained_warning);
}

/** Name the commands for a traceback. The console never has its text, which can quote rows. */
function tracebackCell(study, site, failure) {
  if (!failure.can_release) return "–";

  const command = `p2pfl-node study traceback ${study.name}`;
  const readReleased = h("code", {}, `${command} --site ${site}`);
  if (site === store.status.node) return h("code", {}, command);
  if (failure.has_traceback) return readReleased;
  return h("span", {}, `On ${site}, to release it: `, h("code", {}, command), ". Then, for the author: ", readReleased);
}

export function failureCard(study) {
  const failures = Object.entries(study.failures ?? {});
  if (failures.length === 0) return null;

  const rows = failures.map(([site, failure]) => ({
    key: site,
    cells: [siteName(site), failure.text, tracebackCell(study, site, failure)],
  }));
  return card(
    { id: "failures", title: "Failures", subtitle: "Each site's last failure, also if it has recovered since" },
    table("Last failure of each site", ["Site", "Failure", "Traceback"], rows, { kind: "words wrapped" }),
  );
}
