"""What ``test_random_histories.py`` shares with other tests."""

import itertools

from tests.unit.trainer.changing_table import COLUMNS, GROUP, aged, make_rows

STUDIES = {
    "features": {},
    "columns": {"split": COLUMNS},
    "trees": {"split": COLUMNS, "model": "trees"},
    "few columns": {"split": {"columns": ["patient"], "copies": "separate"}},
    "group alone": {"split": GROUP},
    "group": {"split": GROUP | COLUMNS},
    "time": {"split": {"time": "age"}},
    "group and time": {"split": GROUP | {"time": "age"}},
}
CHANGES = ("append", "remove", "edit", "edit healthy", "round", "return edited", "revert", "copy", "rename")


class Table:
    def __init__(self, rng):
        self.rng = rng
        self.ids = itertools.count()
        self.rows = make_rows(itertools.islice(self.ids, 240))
        self.previous = self.rows
        self.withdrawn = []

    def apply(self, step):
        ids = sorted({row.id for row in self.rows})
        chosen_ids = set(self.rng.sample(ids, self.rng.choice([1, 8, 30])))
        chosen = [row for row in self.rows if row.id in chosen_ids]
        others = [row for row in self.rows if row.id not in chosen_ids]

        match step:
            case "append":
                rows = self.rows + make_rows(itertools.islice(self.ids, 30))
            case "remove":
                rows = others
                self.withdrawn = chosen
            case "edit":
                rows = others + aged(chosen)
            case "edit healthy":
                rows = [row if row.sick else aged([row])[0] for row in self.rows]
            case "round":
                rows = [row._replace(age=round(row.age)) for row in self.rows]
            case "return edited":
                rows = self.rows + aged(row for row in self.withdrawn if row.id not in ids)
            case "revert":
                rows = self.previous
            case "copy":
                rows = self.rows + chosen
            case "rename":
                # A row that is edited as well as renamed can't be recognized, so the withdrawn rows stay away.
                patients = {row.patient for row in chosen}
                rows = [
                    row._replace(patient=row.patient + "x") if row.patient in patients else row for row in self.rows
                ]
                self.withdrawn = []
            case "reorder":
                rows = self.rng.sample(self.rows, len(self.rows))

        self.previous = self.rows
        self.rows = rows


def is_selected_remainder(before, after, rows, study):
    """Return whether there are metrics, although over a tenth of the former validation rows are present but unused."""
    if study == "time":  # its boundary moves
        return False
    unused = {row.id for row in rows if row.id in before and row.id not in after and "x" not in row.patient}
    return bool(after) and len(unused) > len(before) / 10
