"""``data publish``, ``data withdraw`` and ``data list``: what a description reveals, and for how long."""

import asyncio
import os
import random

import msgspec
import pytest
from click.testing import CliRunner
from msgspec import UNSET
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.config import template
from appliance.config.config import load
from appliance.consent.publications import Publications
from appliance.drafting.descriptions.disclosure import round_rows
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.data_descriptions import DataDescription, DescribedColumn
from appliance.protocol.settings import Data
from appliance.sdk.views.datasets import SiteDatasets, description_rows
from appliance.trainer_jobs import runner
from appliance.trainer_jobs.child_process import child_worker
from tests.ports import free_ports
from tests.unit.node.api.fake import FakeNode, served

pytestmark = pytest.mark.slow


class Site:
    def __init__(self, directory):
        [self.file] = create_cluster(directory / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))
        self.data = Data("table", directory / "visits.csv")
        self.configure(visits=self.data)
        self.write(sex=["f", "m"] * 63, died=[0, 0, 1] * 42)

    def configure(self, **data):
        self.file.write_text(template.render(replace(load(self.file), data=data)))

    def write(self, **columns):
        rows = [columns, *zip(*columns.values(), strict=True)]
        self.data.path.write_text("".join(",".join(map(str, row)) + "\n" for row in rows))

    def run(self, *args):
        return CliRunner().invoke(main, ["data", *args, "--config", str(self.file)])

    @property
    def published(self):
        return Publications(self.file).read_published()

    def publish(self, *args):
        result = self.run("publish", "visits", "--yes", *args)
        assert result.exit_code == 0, result.output
        return {column.name: column for column in self.published.datasets["visits"].columns}

    def assert_rejected(self, *args, naming):
        result = self.run("publish", *args)
        assert result.exit_code != 0
        assert naming in result.output
        assert not self.published.datasets


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_guessed_encoding_is_named_before_the_question(site):
    site.data.path.write_bytes(("Âge,died\n" + "50,0\n" * 99).encode("cp1252"))
    assert "cp1252" in site.run("publish", "visits").stderr


def test_description_is_shown_before_the_question_and_located_with_yes(site):
    assert "f, m" in site.run("publish", "visits").stdout
    assert not site.published.datasets

    first = site.run("publish", "visits", "--yes").stdout
    assert "sex, died" in first
    assert "data list visits" in first

    site.write(sex=["f", "m"] * 63, died=[0, 0, 1] * 42, ward=["a", "b"] * 63)
    repeated = site.run("publish", "visits", "--yes").stdout
    assert "ward" in repeated
    assert "died" not in repeated


@pytest.mark.parametrize(("declared", "warnings"), [(UNSET, 1), (False, 0), ("nr", 0)])
def test_site_is_asked_for_its_identifier_until_it_answers(site, declared, warnings):
    site.write(nr=list(range(60)) * 2, died=[0, 1] * 60)
    site.configure(visits=replace(site.data, id=declared))
    result = site.run("publish", "visits", "--yes")
    assert result.exit_code == 0
    assert result.stderr.lower().count("warning") == warnings
    assert ("[data.visits]" in result.stderr) == bool(warnings)


def test_yes_still_names_an_undeclared_identifier(site):
    site.write(patient_id=[f"P{row:05}" for row in range(120)], died=[0, 1] * 60)
    assert "patient_id" in site.run("publish", "visits", "--yes").output


def test_only_frequent_categories_and_classes_have_values(site):
    rng = random.Random(0)
    site.write(
        mrn=[f"X{row:05}" for row in range(120)],
        ward=["b"] * 101 + ["a"] * 10 + ["rare"] * 9,
        died=[0, 1] * 60,
        weight=[rng.uniform(50, 90) for _ in range(120)],
        seen=["2020-01-31", "2021-03-15"] * 60,
        ambiguous=["01/02/20", "03/04/21"] * 60,
        born=[1931, 1990] * 60,
        contact=["a@example.org", "b@example.org"] * 60,
        surgeon=["Ab", "Cd"] * 60,
        story=[f"fell from ladder number {row} at home" for row in range(120)],
        sparse=["x"] + [""] * 119,
    )
    columns = site.publish()

    listed = {name: column.values for name, column in columns.items() if column.values}
    assert listed == {"ward": ("a", "b"), "died": ("0", "1")}
    assert not columns["ward"].has_other_values
    assert not columns["died"].has_other_values
    types = {"mrn": "identifier", "weight": "number", "seen": "date", "story": "text", "sparse": "unknown"}
    assert {name: columns[name].type for name in types} == types


@pytest.mark.parametrize(
    ("key", "options"), [("patient_id", []), ("patient_id", ["--exclude", "patient_id"]), ("k", ["--group", "k"])]
)
@pytest.mark.parametrize(("persons", "expected"), [(2, ()), (4, ()), (12, ("Flu",))])
def test_value_of_one_person_with_many_visits_is_rare(site, key, options, persons, expected):
    keys = [f"P{person}" for person in range(persons)]
    diseases = ["Kuru"] + ["Flu"] * (persons - 1)
    site.write(**{key: keys * 50}, disease=diseases * 50)
    columns = site.publish("--has-header", *options)

    assert columns.pop("disease").values == expected
    assert not any(column.values for column in columns.values())


@pytest.mark.parametrize(("rows", "rounded"), [(19, 0), (29, 20), (999, 990), (12_999, 12_000)])
def test_row_count_is_rounded_down(rows, rounded):
    assert round_rows(rows) == rounded


@pytest.mark.parametrize(("missing", "is_group"), [(0, True), (20, False)])
def test_key_is_a_group_only_if_nearly_all_rows_have_it(site, missing, is_group):
    keys = [f"P{row // 2}" for row in range(100 - missing)] + [""] * missing
    site.write(patient_id=keys, died=[1] * 4 + [0] * 96, country=["se"] * 100)
    columns = site.publish()

    assert columns["patient_id"].is_group == is_group
    assert columns["died"].values == ("0",)
    assert columns["country"].values == ("se",)


def test_worker_process_gives_the_same_description(site, monkeypatch):
    expected = site.publish("--exclude", "died")
    monkeypatch.setattr(runner, "_start_worker", lambda *_, **__: child_worker(""))
    assert site.publish() == expected


def test_tiny_table_has_only_names(site):
    site.write(sex=["f"] * 19, died=[1] * 19)
    assert site.publish()["sex"] == DescribedColumn(name="sex", type="unknown")


@pytest.mark.parametrize("cells", [("71.5", "80"), ("ab@example.org", "cd@example.org"), ("1950-01-02", "")])
def test_table_without_header_is_rejected(site, cells):
    site.data.path.write_text(f"Ab,{cells[0]}\n" + f"Cd,{cells[1]}\n" * 30)
    site.assert_rejected("visits", "--yes", naming="--has-header")
    assert "Ab" in site.publish("--has-header")


def _visits(key):
    """Return the lines of one patient with 30 visits and a rare disease, and of 100 patients with 4 visits."""
    lines = [f"{key.format(1000)},m,Kuru,44"] * 30
    lines += [f"{key.format(1001 + row // 4)},f,flu,{20 + row // 7}" for row in range(400)]
    return "\n".join(lines) + "\n"


def _listed(columns):
    return {value for column in columns.values() for value in column.values}


@pytest.mark.parametrize("title", ["Patient,Visit,Findings,", "Export,Oncology,Jane Doe,secret"])
@pytest.mark.parametrize(("name", "key"), [("patient_id", "P0{}"), ("PatientID", "{}"), ("k", "P0{}")])
def test_line_above_the_header_never_hides_the_persons(site, title, name, key):
    site.data.path.write_text(f"{title}\n{name},sex,disease,age\n{_visits(key)}")
    site.assert_rejected("visits", "--yes", naming="--has-header")
    assert _listed(site.publish("--has-header")) <= {"f", "flu"}


@pytest.mark.parametrize(
    "start", ["Stroke register,exported by ward 7,confidential,,\nid", "Stroke register,ward 7,a,b,c\n", "NA"]
)
def test_title_or_row_above_numbers_proves_no_header(site, start):
    names = ",Male,66,25.7,0" if start == "NA" else ",gender,age,bmi,stroke"
    rows = "".join(f"{row},Male,{40 + row},25.7,{row % 2}\n" for row in range(40))
    site.data.path.write_text(f"{start}{names}\n{rows}")
    site.assert_rejected("visits", "--yes", naming="--has-header")


@pytest.mark.parametrize(
    ("lines", "row"),
    [("Register,by Jane Doe,secret\nX1,X2,class", "{0}.5,1.{0},a"), ("For Jane Doe,,\n,sex,city", "{0},f,Ulm")],
)
def test_title_above_a_narrow_table_is_refused(site, lines, row):
    site.data.path.write_text("\n".join([lines, *map(row.format, range(40))]))
    site.assert_rejected("visits", "--yes", naming="--has-header")


def test_code_above_numbers_does_not_make_a_row_the_header(site):
    site.data.path.write_text("Jane Doe,30,V58.1\n" + "".join(f"Name {row},{row},428\n" for row in range(40)))
    site.assert_rejected("visits", "--yes", naming="--has-header")


def test_word_above_numbers_proves_a_header_although_the_first_row_lacks_one(site):
    site.write(smoker=["smoker", "non-smoker"] * 20, age=["", *range(39)])
    assert site.publish()["smoker"].values


def test_row_of_words_in_place_of_the_header_is_rejected(site):
    site.data.path.write_text("".join(f"P{row},Name {row},Street {row},Male\n" for row in range(30)))
    site.assert_rejected("visits", "--yes", naming="--has-header")


def test_title_in_place_of_the_header_is_rejected(site):
    site.data.path.write_text("Export of May,,\npatient_id,disease,town\n" + "Ab Cd,flu,Bonn\nEf Gh,copd,Ulm\n" * 20)
    site.assert_rejected("visits", "--yes", naming="--has-header")


@pytest.mark.parametrize("proof", ["id", "numbers", "dates"])
def test_name_among_its_values_needs_proof_of_a_header(site, proof):
    words = {"treatment": ["placebo", "treatment"] * 30, "pain": ["None", "mild", "NA"] * 20}
    site.write(**words, key=[f"k{row}" for row in range(60)])
    site.assert_rejected("visits", "--yes", naming="--has-header")

    if proof == "id":
        site.configure(visits=replace(site.data, id="key"))
    else:
        site.write(**words, seen=[f"2020-01-{1 + row % 28}" if proof == "dates" else row / 2 for row in range(60)])
    assert _listed(site.publish()) == {"placebo", "treatment", "None", "mild"}


@pytest.mark.parametrize("start", [",sex", "row,sex", "Export of May\nrow,sex"])
def test_ordinary_header_needs_no_confirmation(site, start):
    rows = "".join(f"{row},{'fm'[row % 2]},{row % 7}\n" for row in range(40))
    site.data.path.write_text(f"{start},age\n0,f,unknown\n{rows}")
    assert site.publish()["sex"].values == ("f", "m")


@pytest.mark.parametrize("name", ["record", "", "age"])
@pytest.mark.parametrize("key", ["AB-1{:02}", "P{:06}", "abcdef0123456789{:02}"])
def test_key_is_recognized_by_its_values(site, name, key):
    rows = [f"{key.format(row % 15)},{'flu' if row % 15 else 'Kuru'},50,1\n" for row in range(450)]
    site.data.path.write_text(f"{name},disease,age,died\n" + "".join(rows))
    assert _listed(site.publish()) - {"50", "1"} == {"flu"}


@pytest.mark.parametrize(("name", "patients"), [("patient_id", 8), ("patient", 4), ("mrn", 3), ("last_name", 8)])
def test_group_never_replaces_a_column_that_is_named_after_a_person(site, name, patients):
    keys = [f"P{row % patients}" for row in range(240)]
    diseases = ["Kuru" if key == "P0" else "flu" for key in keys]
    site.write(visit_id=[f"V{row}" for row in range(240)], **{name: keys}, disease=diseases, age=range(240))
    assert not site.publish("--group", "visit_id")["disease"].values


def test_group_does_not_weaken_a_key_that_only_first_visits_have(site):
    keys = ["P0"] + [""] * 29 + [key for person in range(1, 31) for key in (f"P{person}", "", "")]
    site.write(visit_id=[f"V{row}" for row in range(120)], patient_id=keys, disease=["Kuru"] * 30 + ["flu"] * 90)
    assert site.publish("--group", "visit_id")["disease"].values == ("flu",)


def test_description_uses_names_values_and_units_of_studies(site):
    site.write(geschlecht=[1, 2] * 20, height=[5, 6] * 20)
    values = {"sex": {"1": "male", "2": "female"}}
    scale = {"height": {"cm": 30.48}}
    site.configure(visits=replace(site.data, columns={"sex": "geschlecht"}, values=values, scale=scale))
    columns = site.publish()

    assert columns["sex"].values == ("female", "male")
    assert columns["height"] == DescribedColumn(name="height", type="number", units=("cm",))
    assert list(site.publish("--exclude", "sex")) == ["height"]


@pytest.mark.parametrize("owner", ["visits", "other"])
def test_later_budget_withholds_description_and_leaves_only_names(site, tmp_path, owner):
    site.publish()
    link = tmp_path / "link.csv"
    link.hardlink_to(site.data.path)
    datasets = {"visits": site.data, "other": Data("table", link)}
    datasets[owner] = replace(datasets[owner], epsilon=3.0)
    site.configure(**datasets)
    assert not site.published.datasets

    columns = site.publish()
    assert list(columns.values()) == [DescribedColumn(name=name, type="unknown") for name in ("sex", "died")]
    assert site.published.datasets["visits"].rows is None


def test_changed_configuration_withholds_description(site, tmp_path):
    site.publish()
    unseen = Data("table", tmp_path / "hidden.csv", epsilon=1.0)
    changes = [{"other": site.data}, {"visits": replace(site.data, decimal=",")}, {"visits": site.data, "b": unseen}]
    for datasets in changes:
        site.configure(**datasets)
        assert not site.published.datasets
        assert "visits" in site.published.withheld

    assert site.publish()["sex"].values


def test_changed_file_publishes_nothing_new(site):
    site.publish()
    before = site.published
    site.write(secret=["a"] * 30, died=[1] * 30)
    assert site.published == before


def test_exclusion_lasts_until_withdrawal(site):
    site.publish("--exclude", "SEX")
    assert "sex" not in site.publish()

    assert site.run("withdraw", "visits").exit_code == 0
    assert not site.published.datasets
    assert site.run("withdraw", "visits").exit_code != 0
    assert "sex" in site.publish()


def test_damaged_publication_is_withheld_and_can_be_withdrawn(site):
    site.publish()
    (site.file.parent / "published" / "visits.json").write_text("{")
    assert "visits" in site.published.withheld
    assert site.run("withdraw", "visits").exit_code == 0


def test_mistakes_publish_nothing(site, tmp_path, monkeypatch):
    site.configure(visits=site.data, scans=Data("images", tmp_path))
    site.assert_rejected("visits", naming="--yes")
    site.assert_rejected("visits", "--yes", "--exclude", "sexx", naming="sexx")
    site.assert_rejected("scans", "--yes", naming="images")

    site.write(**{f"{'long' * 45}{index}": [1] for index in range(700)})
    site.assert_rejected("visits", "--yes", naming="KiB")

    monkeypatch.setattr(os, "access", lambda _, mode: mode != os.W_OK)
    site.assert_rejected("visits", "--yes", naming="sudo")


async def test_list_of_forty_sites_is_narrow_and_names_the_exceptions(site):
    node = FakeNode()
    for index in range(38):
        values = ("[/b]",) if index == 7 else ("f", "m")
        column = DescribedColumn(name="sex", type="category", values=values)
        description = DataDescription(published="2026-01-31", rows=120, columns=(column,))
        node.descriptions.append(SiteDatasets(site=f"site{index}", state="known", datasets={"visits": description}))
    node.descriptions += [SiteDatasets(site="down", state="unreachable"), SiteDatasets(site="quiet", state="known")]

    state = load(site.file).state
    state.mkdir(exist_ok=True)
    async with served(node, state):
        text = await asyncio.to_thread(site.run, "list", "visits")
        encoded = await asyncio.to_thread(site.run, "list", "--json")
        unknown = await asyncio.to_thread(site.run, "list", "other")

    lines = text.output.splitlines()
    assert max(map(len, lines)) <= 80
    assert any("[/b]" in line and "site7" in line for line in lines)
    assert any("down" in line and "unreachable" in line and "quiet" not in line for line in lines)
    assert msgspec.json.decode(encoded.output, type=list[SiteDatasets]) == node.descriptions
    assert unknown.exit_code != 0

    rows = description_rows(node.descriptions)
    assert len(rows) == 40
    assert rows[0].keys() == rows[-1].keys()


@pytest.mark.parametrize(("usual", "rare"), [(["No"], "Yes"), (["a", "b"], "c"), ([0], 1), ([0, 1], 0.5)])
def test_few_rows_with_another_value_leave_no_trace(site, usual, rare):
    descriptions = []
    for count in (0, 1, 9):
        site.write(drug=[rare] * count + (usual * 40)[count:40], died=[0, 1] * 20)
        descriptions.append(site.publish())
    assert descriptions[0] == descriptions[1] == descriptions[2]


@pytest.mark.parametrize(("visits", "has_others"), [(1, True), (2, False)])
def test_other_values_are_indicated_only_for_ten_persons(site, visits, has_others):
    site.write(patient_id=[f"P{row // visits}" for row in range(100)], ward=["a"] * 90 + ["b", "c"] * 5)
    assert site.publish()["ward"].has_other_values == has_others


def test_side_column_does_not_erase_the_values(site):
    columns = {"patient_id": [f"P{row // 2}" for row in range(120)], "sex": ["f", "m"] * 60}
    site.write(**columns, mother_patient_id=["P1", "P2", "P3", "P4"] + [""] * 116)
    assert site.publish()["sex"].values

    site.write(**columns, tariff=["AC10001", "AC10002", "AC10003"] * 40)
    assert "--group" in site.run("publish", "visits").output
    assert "not counted by tariff" in site.run("publish", "visits", "--group", "patient_id").output
    assert site.publish("--group", "patient_id")["sex"].values


def test_preview_explains_omissions_and_takes_no_diagnosis_for_a_name(site):
    names = ["Aa Bb", "Cc Dd"] * 20
    site.write(dose=["500 mg", "1000 mg"] * 20, resident=names, status=["Breast Cancer", "Tumor Free"] * 20)
    site.configure(visits=replace(site.data, id=False))
    output = site.run("publish", "visits", "--has-header").output
    assert "four digits" in output
    assert "warning" not in output.lower()
    assert not site.publish("--has-header")["resident"].values


def test_short_dates_are_not_listed_but_similar_values_are(site):
    dates = ["3 Mar 61", "Mar-61", "03MAR61", "3rd of March", "Sept. 5", "3. März", "5.3.", "03/61", "3 3 61"]
    others = ["10-19", "120/80", "2 decades", "2.5 mg", "marker 1", "May", "Omar 2"]
    site.write(event=(dates + others) * 10, died=[0, 1] * 80)
    assert set(site.publish()["event"].values) == set(others)


def test_withdrawal_prints_the_forgotten_options(site):
    site.publish("--exclude", "sex")
    assert "--exclude sex" in site.run("withdraw", "visits").output


@pytest.mark.parametrize("column", [{"hospital": ["H00123"] * 60}, {"subject": ["math", "physics", "art"] * 20}])
def test_group_replaces_a_column_of_few_codes(site, column):
    site.write(patient_id=[f"P{row // 2:05}" for row in range(60)], sex=["f", "f", "m", "m"] * 15, **column)
    assert site.publish("--group", "patient_id")["sex"].values == ("f", "m")


@pytest.mark.parametrize("options", [(), ("--group", "uuid")])
def test_key_of_each_row_does_not_replace_a_few_subjects(site, options):
    subjects = [f"P1000{row % 3}" for row in range(60)]
    site.write(uuid=[f"u{row:05}" for row in range(60)], subject=subjects, disease=["ALS", "flu", "gout"] * 20)
    assert not site.publish("--has-header", *options)["disease"].values
