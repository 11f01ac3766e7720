"""A study for other sites gets another seed, so that its first sum does not repeat their updates."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from appliance.drafting.draft import Draft
from appliance.drafting.site_choice import choose_sites
from appliance.study_setup.study_file import parse_study

OUT = Path("copy.toml")
NAME = 'name = "copy"\n'


def with_sites(text, sites):
    return parse_study(choose_sites(Draft(NAME + text, []), list(sites), OUT).text, OUT)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[training]  # local\nepochs = 2\n",
        "[training]\r\nepochs = 2\r\n",
        "[task.options]\nseed = 7\n[training]\n# seed = 3\n  seed=7  # lucky\n",
        "training = { epochs = 2 }\n",
        "training = { seed = 1_000 }\n",
        "training.epochs = 2\n",
        '[privacy]\nsites = ["a", "b", "c", "d"]\n',
    ],
)
def test_other_sites_change_the_seed_and_nothing_else(text):
    original = parse_study(NAME + text, OUT)
    copy = with_sites(text, "abc")

    assert len({original.training.seed, copy.training.seed, with_sites(text, "abd").training.seed}) == 3
    assert copy == replace(
        original,
        training=replace(original.training, seed=copy.training.seed),
        privacy=replace(original.privacy, sites=("a", "b", "c")),
    )


@pytest.mark.parametrize(
    ("text", "sites"),
    [
        ("", ""),
        ('[privacy]\nsites = ["c", "b", "a"]\n', "abc"),
        ('initial = "study:old"\n[rounds]\nlast = 0\n', "abc"),
        ('[task]\nname = "statistics"\nkind = "analysis"\n[privacy]\nexchange = "sum"\n', "abc"),
    ],
    ids=["no choice", "same sites", "evaluation", "analysis"],
)
def test_seed_stays_for_the_same_sites_or_without_training(text, sites):
    assert with_sites(text, sites).training.seed == 0
