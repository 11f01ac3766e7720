"""A task's traceback is printed at its site, and is no part of the error's message."""

import pickle

import pytest

from appliance.common.errors import OperatorError
from appliance.trainer.loading.task_errors import print_traceback, task_errors

CODE = """\
from appliance.common.errors import OperatorError

def fails():
    {}["row"]

def is_wrapped():
    try:
        fails()
    except KeyError:
        raise OperatorError("bad data") from None

def explains():
    raise OperatorError("bad data")
"""


@pytest.mark.parametrize(("function", "tracebacks"), [("fails", 1), ("is_wrapped", 1), ("explains", 0)])
def test_traceback_of_the_sites_code_is_printed_also_after_a_worker_process(tmp_path, capsys, function, tracebacks):
    module = {}
    exec(compile(CODE, str(tmp_path / "mine.py"), "exec"), module)  # noqa: S102
    with pytest.raises(OperatorError) as raised, task_errors("the task fails", tmp_path):
        module[function]()

    error = pickle.loads(pickle.dumps(raised.value))  # noqa: S301 - as from a worker of simulate
    print_traceback(error)
    printed = capsys.readouterr().err
    assert printed.count("Traceback") == printed.count('File "mine.py", line 4, in fails') == tracebacks
    assert "Traceback" not in str(error)
