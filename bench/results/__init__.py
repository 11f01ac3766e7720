"""Runs the benchmarks that the documentation quotes, and updates its tables.

    python -m bench.results DATA [--only NAME ...]
    python -m bench.results --write    # only regenerates the tables

DATA is a directory that contains ``MNIST/raw``. ``parts`` lists the benchmarks: each one's command, and the values to
extract from its output. Results are saved in docs/reference/results.json, with the command and the machine.
``blocks`` has the
table templates, and ``pages`` renders them into the documentation, between ``<!-- measured: NAME -->`` and
``<!-- end -->``. The surrounding text is written by hand. The machine should be otherwise idle.

The benchmarks that ``parts`` marks as ``opt_in`` run only if ``--only`` names them: they need other software.
DATA can be omitted if no selected benchmark uses it.
"""
