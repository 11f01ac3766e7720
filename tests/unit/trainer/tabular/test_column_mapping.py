"""A site whose table has other columns and other codes learns the same, and is told where it doesn't."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from appliance.common.errors import OperatorError
from appliance.common.settings import Data, TaskSettings, Training
from appliance.trainer.samples import Samples
from appliance.trainer.tabular import schema_check
from appliance.trainer.tabular.predict import predict
from appliance.trainer.tabular.table import Table
from appliance.trainer.tabular.task import tabular
from appliance.trainer.trainer import Trainer

OPTIONS: dict[str, Any] = {
    "label": "ill",
    "classes": ["no", "yes"],
    "numbers": ["age", "weight"],
    "categories": {"sex": ["f", "m"], "town": 8},
}
STUDY = "age,weight,sex,town,ill\n" + "41,60.5,f,Zug,yes\n52,,m,Bern,no\n33,70,m,,no\n" * 20
OWN = "Alter;Gewicht;Geschlecht;town;krank\n" + "41;60,5;1;Zug;ja\n52;-999;2;Bern;nein\n33;70;2;;nein\n" * 20
COLUMNS: dict[str, str | bool] = {"AGE": "alter", "weight": "Gewicht", "sex": "Geschlecht", "ill": "krank"}
VALUES: dict[str, dict[str, str | int]] = {
    "sex": {"1": "f", "2": "m"},
    "weight": {"-999": ""},
    "ill": {"Ja": "yes", "nein": "no"},
}


def site(folder: Path, name: str, content: str, **more: Any) -> Data:
    path = folder / f"{name}.csv"
    path.write_text(content)
    return Data("table", path, **more)


def rows(data: Data, **options: object) -> tuple[torch.Tensor, torch.Tensor]:
    task = tabular(data, OPTIONS | options, Path("unused"))
    assert isinstance(task.training, Samples)
    return task.training.features, task.training.targets


def test_the_same_rows_with_other_names_are_the_same(tmp_path: Path) -> None:
    theirs = rows(site(tmp_path, "theirs", STUDY))
    ours = rows(site(tmp_path, "ours", OWN, columns=COLUMNS, values=VALUES))
    for one, other in zip(theirs, ours, strict=True):
        assert torch.equal(one.nan_to_num(-1), other.nan_to_num(-1))


def test_a_file_to_judge_by_has_the_same_names(tmp_path: Path) -> None:
    held_out = site(tmp_path, "tests", OWN).path
    task = tabular(
        site(tmp_path, "ours", OWN, held_out=held_out, columns=COLUMNS, values=VALUES), OPTIONS, Path("unused")
    )
    assert (len(task.training), len(task.held_out)) == (60, 60)


def test_a_column_is_missing_only_if_the_site_says_so(tmp_path: Path) -> None:
    without = STUDY.replace("weight,", "wieght,")
    with pytest.raises(OperatorError) as refusal:
        rows(site(tmp_path, "without", without))
    assert str(refusal.value).endswith(
        "without.csv has no column weight; it has wieght, age, sex, town, ill. If one of them is meant, say so in "
        'node.toml, under this data: columns = { "weight" = "wieght" }; false in place of a name says that this site '
        "has no such column"
    )
    features, _ = rows(site(tmp_path, "without", without, columns={"weight": False, "sex": False}))
    assert features[:, 1].isnan().all()
    assert (features[:, 2] == 0).all(), "a category that is missing"


def test_a_model_is_applied_to_a_table_with_other_names(tmp_path: Path) -> None:
    theirs, ours = site(tmp_path, "theirs", STUDY), site(tmp_path, "ours", OWN, columns=COLUMNS, values=VALUES)
    model = Trainer(Training(), tabular(theirs, OPTIONS, Path("unused"))).initial_model()
    told = []
    for data in (theirs, ours):
        assert data.path is not None
        predict(OPTIONS, model, data.path, tmp_path / "told.csv", data)
        table = Table(tmp_path / "told.csv", ["ill_yes"], [])
        told.append(table.numeric_column("ill_yes"))
    assert np.array_equal(told[0], told[1])
    assert (tmp_path / "told.csv").read_text().splitlines()[1].startswith('"41","60,5","1","Zug","ja",')


# --- what an operator is told -----------------------------------------------------------------------------------------


def test_codes_that_match_nothing_are_a_warning_with_its_cure(tmp_path: Path) -> None:
    content = STUDY.replace(",f,", ",1,").replace(",m,", ",2,")
    data = site(tmp_path, "codes", content, columns={"weight": False})
    assert schema_check.match_report(TaskSettings("tabular", "x", options=OPTIONS), data) == [
        "WARNING: sex: 0 of 60 rows match, 60 have other values: 2 (40), 1 (20). The study knows f, m. If this site "
        'means the same by its own codes, say so in node.toml, under this data: values."sex" = { "2" = "..." }',
        "weight: node.toml says that this site has none",
        "town: 40 of 60 rows match, 20 have none",
        "age: 60 of 60 rows match",
    ]
    assert list(tabular(data, OPTIONS, Path("unused")).notes) == schema_check.match_report(
        TaskSettings("tabular", "x", options=OPTIONS), data
    )


def test_zeros_that_a_spreadsheet_ate_are_found(tmp_path: Path) -> None:
    options = {"label": "y", "classes": [0, 1], "categories": {"postcode": ["01067", "8001"]}}
    data = site(tmp_path, "zeros", "postcode,y\n" + "1067,0\n8001,1\n" * 10)
    [line] = schema_check.match_report(TaskSettings("tabular", "x", options=options), data)
    assert line.startswith("WARNING: postcode: 10 of 20 rows match, 10 have other values: 1067 (10).")
    assert line.endswith('values."postcode" = { "1067" = "01067" }')


def test_control_codes_of_a_table_reach_no_terminal(tmp_path: Path) -> None:
    data = site(tmp_path, "codes", STUDY.replace(",f,", ",\x1b[31mf\u202e,").replace(",m,", ",\x07,"))
    lines = schema_check.match_report(TaskSettings("tabular", "x", options=OPTIONS), data)
    assert r"\x07 (40), \x1b[31mf\u202e (20)" in lines[0]
    assert all(line.isprintable() for line in lines)


def test_other_studies_and_files_that_can_not_be_read(tmp_path: Path) -> None:
    assert schema_check.match_report(TaskSettings("ann"), Data()) == []
    assert schema_check.match_report(TaskSettings("tabular", options=OPTIONS), None) == []
    [line] = schema_check.match_report(TaskSettings("tabular", options=OPTIONS), Data("table", tmp_path / "none.csv"))
    assert line.endswith("none.csv can't be read (No such file or directory)")
