"""Keys are set in a study file of any layout."""

import tomllib

import pytest

from appliance.drafting.study_edits import with_keys


@pytest.mark.parametrize(
    "text",
    [
        "# mine\n[task]\ncode = 'a'\n\n[task.options.more]\nseed = 1\n\n[rounds]\nlast = 3",
        "# mine\r\ntask = { code = 'a', options = { more = { seed = 1 } } }\r\nrounds = { last = 3 }\r\n",
        "task.code = 'a'  # code\nrounds.last = 3  # mine\ntask.options.more.seed = 1\n",
        "[task.options.more]\nseed = 1\n[rounds]\nlast = 3\n# mine\n[ task ]\n'code' = 'a'\n",
    ],
    ids=["sections", "inline", "dotted", "out of order"],
)
def test_keys_are_replaced_added_and_removed_and_comments_stay(text):
    words = ["]" * 50, "#" * 50]
    text = with_keys(text, "task", {"code": None, "bundle": "b"})
    text = with_keys(text, "task.options", {"seed": 2, "arguments": words}, {"seed": "a note"})
    text = with_keys(text, "task.files", {"a.b": "c"})
    text = with_keys(text, "rounds", {"last": 5})
    text = with_keys(text, "privacy", {"sites": ["a"]})

    options = {"more": {"seed": 1}, "seed": 2, "arguments": words}
    task = {"bundle": "b", "options": options, "files": {"a.b": "c"}}
    assert tomllib.loads(text) == {"task": task, "rounds": {"last": 5}, "privacy": {"sites": ["a"]}}
    assert "# mine" in text
