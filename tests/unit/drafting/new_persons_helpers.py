"""What ``test_new_persons.py`` shares with other tests."""

from pathlib import Path

from appliance.study_setup.study_file import load_study
from tests.unit.drafting.new_helpers import CONFIG, run


def draft(options):
    source = CONFIG if Path("c").exists() else ("--data", "t.csv")
    result = run("study", "new", "s", "--force", *source, *options.split())
    return load_study(Path("s.toml")), result
