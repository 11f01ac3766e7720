import errno
import pickle

import pytest

from appliance.common.data_problems import DataError
from appliance.common.errors import (
    ERROR_HEADER,
    ConfigurationError,
    DiskFullError,
    NodeGoneError,
    OperatorError,
    combine_errors,
    error_headers,
    parse_error_header,
    prepare_command,
    with_study_to_prepare,
)


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (OperatorError("a"), "a"),
        (OperatorError("a", remedy="b"), "a; b"),
        (OperatorError("A.", remedy="B."), "A. B."),
        (OperatorError("a in .", remedy="b"), "a in .; b"),
        (DiskFullError("a", remedy="b", command=["rm", "c d"]), "a; b: rm 'c d'"),
        (OperatorError("a", remedy="b", command=["c"]).with_further_remedy("d"), "a; b: c; d"),
        (DiskFullError("a", remedy="b", command=["c"]).with_remedy("d").with_context("e"), "e: a; d"),
    ],
)
def test_message_joins_the_fields(error, message):
    assert str(error) == message


def test_derived_error_keeps_class_and_attributes_and_leaves_the_original():
    original = DataError("a", "missing-column", remedy="b")
    original.__cause__ = KeyError()

    derived = original.with_remedy("c")

    assert (type(derived), derived.kind, derived.problem) == (DataError, "data", "missing-column")
    assert derived.__cause__ is original.__cause__
    assert original.remedy == "b"


@pytest.mark.parametrize("error_type", [OperatorError, DiskFullError, ConfigurationError])
def test_pickled_error_keeps_its_fields(error_type):
    error = error_type("a", remedy="b", command=["c"]).with_context("d")

    copy = pickle.loads(pickle.dumps(error))  # noqa: S301 - as between the processes of a simulation

    assert (type(copy), copy.fields, str(copy)) == (error_type, error.fields, str(error))


def test_error_keeps_the_errno_behind_it_through_wrapping():
    def fail():
        try:
            raise PermissionError(errno.EACCES, "a")
        except OSError:
            raise OperatorError("b") from None

    try:
        fail()
    except OperatorError as error:
        wrapped = OperatorError(f"c: {error}")

    assert wrapped.os_errno == errno.EACCES
    assert OperatorError("d").os_errno is None


def test_combined_error_ends_with_the_command():
    combined = combine_errors([DiskFullError("a", remedy="b", command=["c"]), OperatorError("d", remedy="e")])

    assert (type(combined), str(combined)) == (DiskFullError, "d; e; a; b: c")


def test_http_header_carries_the_fields():
    error = DiskFullError("é\n", remedy="b", command=["c", 1])

    header = error_headers(error)[ERROR_HEADER]

    assert header.isascii()
    assert parse_error_header(header, str(error)) == error.fields


def test_http_header_of_long_error_carries_the_kind():
    error = DiskFullError("a" * 100_000, remedy="b")

    header = error_headers(error)[ERROR_HEADER]
    received = OperatorError.from_fields(parse_error_header(header, str(error)))

    assert len(header) < 100
    assert (received.kind, str(received)) == ("disk-full", str(error))


def test_response_without_header_gets_the_kind_of_its_class():
    assert NodeGoneError.from_fields(parse_error_header(None, "a")).kind == "node-gone"


def test_study_to_prepare_changes_only_that_command():
    preparable = OperatorError("a", remedy="b", command=prepare_command("NAME", "--weights", "DIR"))
    other = OperatorError("a", remedy="b", command=["p2pfl-node", "study", "show", "NAME"])

    assert with_study_to_prepare(preparable, "my study.toml").command[3:] == ("my study.toml", "--weights", "DIR")
    assert with_study_to_prepare(other, "my study.toml").command == other.command
