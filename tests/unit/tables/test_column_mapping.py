"""Mapping a site's column names and codes to the study's schema, and the report of mismatches."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, TaskSettings, Training
from appliance.tables.table import Table
from appliance.trainer.datasets.sample_datasets import Samples
from appliance.trainer.tabular import schema_check
from appliance.trainer.tabular.predict import predict
from appliance.trainer.tabular.task import tabular
from appliance.trainer.trainer import Trainer

OPTIONS: dict[str, Any] = {
    "label": "ill",
    "classes": ["no", "yes"],
    "numbers": ["age", "weight"],
    "categories": {"sex": ["f", "m"], "town": 8},
}
STUDY_CSV = "age,weight,sex,town,ill\n" + "41,60.5,f,Zug,yes\n52,,m,Bern,no\n33,70,m,,no\n" * 20
SITE_CSV = "Alter;Gewicht;Geschlecht;town;krank\n" + "41;60,5;1;Zug;ja\n52;-999;2;Bern;nein\n33;70;2;;nein\n" * 20
COLUMNS: dict[str, str | bool] = {"AGE": "alter", "weight": "Gewicht", "sex": "Geschlecht", "ill": "krank"}
VALUES: dict[str, dict[str, str | int]] = {
    "sex": {"1": "f", "2": "m"},
    "weight": {"-999": ""},
    "ill": {"Ja": "yes", "nein": "no"},
}

pytestmark = pytest.mark.slow


def site(directory: Path, name: str, content: str, **more: Any) -> Data:
    path = directory / f"{name}.csv"
    path.write_text(content)
    return Data("table", path, **more)


def rows(data: Data, **options: object) -> tuple[torch.Tensor, torch.Tensor]:
    task = tabular(data, OPTIONS | options, Path("unused"))
    assert isinstance(task.training, Samples)
    return task.training.features, task.training.targets


def test_mapped_columns_and_values_give_same_samples(tmp_path: Path) -> None:
    theirs = rows(site(tmp_path, "theirs", STUDY_CSV))
    ours = rows(site(tmp_path, "ours", SITE_CSV, columns=COLUMNS, values=VALUES))
    for one, other in zip(theirs, ours, strict=True):
        assert torch.equal(one.nan_to_num(-1), other.nan_to_num(-1))


def test_mapping_applies_to_validation_file(tmp_path: Path) -> None:
    held_out = site(tmp_path, "tests", SITE_CSV).path
    task = tabular(
        site(tmp_path, "ours", SITE_CSV, held_out=held_out, columns=COLUMNS, values=VALUES), OPTIONS, Path("unused")
    )
    assert (len(task.training), len(task.held_out)) == (60, 60)


def test_missing_column_is_error_unless_declared_absent(tmp_path: Path) -> None:
    without = STUDY_CSV.replace("weight,", "wieght,")
    with pytest.raises(OperatorError) as raised:
        rows(site(tmp_path, "without", without))
    assert str(raised.value).endswith(
        "without.csv has no column weight; it has wieght, age, sex, town, ill. To use one of them, map it in "
        'node.toml, under this data: columns = {weight = "wieght"}; false instead of a name declares the column '
        "absent"
    )
    features, _ = rows(site(tmp_path, "without", without, columns={"weight": False, "sex": False}))
    assert features[:, 1].isnan().all()
    assert (features[:, 2] == 0).all(), "the code of a missing category"


def test_predict_applies_column_mapping(tmp_path: Path) -> None:
    theirs, ours = site(tmp_path, "theirs", STUDY_CSV), site(tmp_path, "ours", SITE_CSV, columns=COLUMNS, values=VALUES)
    model = Trainer(Training(), tabular(theirs, OPTIONS, Path("unused"))).initial_model()
    predictions = []
    for data in (theirs, ours):
        assert data.path is not None
        predict(OPTIONS, model, data.path, tmp_path / "predictions.csv", data)
        table = Table(tmp_path / "predictions.csv", ["ill_yes"], [])
        predictions.append(table.numeric_column("ill_yes"))
    assert np.array_equal(predictions[0], predictions[1])
    assert (tmp_path / "predictions.csv").read_text().splitlines()[1].startswith('"41";"60,5";"1";"Zug";"ja";')


# --- match report -----------------------------------------------------------------------------------------------------


def test_unmatched_codes_produce_warning_with_remedy(tmp_path: Path) -> None:
    content = STUDY_CSV.replace(",f,", ",1,").replace(",m,", ",2,")
    data = site(tmp_path, "codes", content, columns={"weight": False})
    assert schema_check.match_report(TaskSettings("tabular", "x", options=OPTIONS), data).lines == [
        "WARNING: sex: 0 of 60 rows match, 60 have other values: 2 (40), 1 (20). The study lists f, m. Other values "
        "count as one, so new categories need unlisted_buckets in the study. If this site uses different codes "
        'for the listed values, map them in node.toml, under this data: values.sex = {2 = "..."}',
        "weight: declared absent in node.toml",
        "town: 40 of 60 rows match, 20 missing",
        "every other column matches in all 60 rows",
    ]
    assert (
        list(tabular(data, OPTIONS, Path("unused")).notes)
        == schema_check.match_report(TaskSettings("tabular", "x", options=OPTIONS), data).lines
    )


def test_report_suggests_mapping_for_stripped_leading_zeros(tmp_path: Path) -> None:
    options = {"label": "y", "classes": [0, 1], "categories": {"postcode": ["01067", "8001"]}}
    data = site(tmp_path, "zeros", "postcode,y\n" + "1067,0\n8001,1\n" * 10)
    [line] = schema_check.match_report(TaskSettings("tabular", "x", options=options), data).lines
    assert line.startswith("WARNING: postcode: 10 of 20 rows match, 10 have other values: 1067 (10).")
    assert line.endswith('values.postcode = {1067 = "01067"}')


def test_report_escapes_control_characters(tmp_path: Path) -> None:
    data = site(tmp_path, "codes", STUDY_CSV.replace(",f,", ",\x1b[31mf\u202e,").replace(",m,", ",\x07,"))
    lines = schema_check.match_report(TaskSettings("tabular", "x", options=OPTIONS), data).lines
    assert r"\x07 (40), \x1b[31mf\u202e (20)" in lines[0]
    assert all(line.isprintable() for line in lines)


def test_report_handles_non_tabular_task_and_unreadable_file(tmp_path: Path) -> None:
    assert schema_check.match_report(TaskSettings("ann"), Data()).lines == []
    assert schema_check.match_report(TaskSettings("tabular", options=OPTIONS), None).lines == []
    [line] = schema_check.match_report(
        TaskSettings("tabular", options=OPTIONS), Data("table", tmp_path / "none.csv")
    ).lines
    assert line.endswith("none.csv can't be read (No such file or directory)")
