"""CSV files in any encoding: Unicode is read exactly, and any other encoding is declared or named."""

import json
import logging

import chardet
import pyarrow as pa
import pytest

from appliance.common.errors import MissingPackageError, OperatorError
from appliance.protocol.settings import Data, TaskSettings
from appliance.tables import text_encoding
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.file_formats import open_table
from appliance.tables.table import Table
from appliance.tables.table_writer import write_table
from appliance.trainer.loading.task_loader import load
from appliance.trainer.tabular.exported_features import read_features

HEADER = "income,town\n"
PLAIN_ROWS = "1,Paris\n" * 40


@pytest.fixture
def path(tmp_path):
    return tmp_path / "t.csv"


def read(path, *, is_private=False, **settings):
    mapping = ColumnMapping(Data("table", path, **settings))
    file = open_table(path, mapping, ["income"] if is_private else None)
    return file, file.read([1])[1].to_pylist()


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("declared", [{}, {"encoding": "cp1251"}])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_unicode_is_read_without_a_warning_whatever_is_declared(path, encoding, declared, is_private):
    path.write_bytes("income,région\n1,Łódź\n2,東京\n".encode(encoding))
    file, towns = read(path, is_private=is_private, **declared)
    assert (file.names, towns, file.warnings) == (["income", "région"], ["Łódź", "東京"], [])


@pytest.mark.parametrize("offset", range(-3, 2))
def test_utf8_is_read_if_its_first_letter_is_at_the_end_of_a_late_block(path, monkeypatch, offset):
    start = HEADER + PLAIN_ROWS + "2,"
    monkeypatch.setattr(text_encoding, "_BLOCK_BYTES", 128)
    town = "x" * (3 * 128 + offset - len(start)) + "東"
    path.write_text(f"{start}{town}\n")

    file, towns = read(path)
    assert (towns[-1], file.warnings) == (town, [])


@pytest.mark.parametrize("cell", ["+AGE-+AOQ-", "~{<:Ky2;S{#~}", "\x1b$B$3$s\x1b(B", "<meta charset=cp1251> é"])
def test_utf8_that_resembles_another_encoding_is_read_as_it_is(path, cell):
    path.write_text(f"{HEADER}{PLAIN_ROWS}2,{cell}\n")
    assert read(path)[1][-1] == cell


@pytest.mark.parametrize(("town", "encoding"), [("Genève", "cp1252"), ("Niño", "cp1252"), ("Москва", "cp1251")])
def test_guessed_encoding_is_named_in_a_warning(path, town, encoding):
    path.write_bytes((HEADER + f"1,{town}\n" * 20).encode(encoding))
    file, towns = read(path)
    assert towns[0] == town
    assert [encoding in warning for warning in file.warnings] == [True]


@pytest.mark.parametrize(
    ("name", "cell"), [("Âge", "1"), ("Größe", "1"), ("a", "5 €"), ("a", "£5"), ("a", "€€€€"), ("a", "Sí")]
)
def test_western_table_of_numbers_is_read_as_western(path, name, cell):
    rows = [f"{row * 7919},{cell},{row * 104729},-{row},0,0" for row in range(300)]
    path.write_bytes("\r\n".join([f"income,{name},b,c,d,e", *rows]).encode("cp1252"))
    file, cells = read(path)
    assert (file.names[1], cells[0]) == (name, cell)


@pytest.mark.parametrize("column", ["town", "absent"])
def test_error_names_a_guessed_encoding(path, column):
    path.write_bytes(f"{HEADER}1,Genève\n".encode("cp1252"))
    with pytest.raises(OperatorError, match="cp1252"):
        Table(path, [column])


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize(("town", "encoding"), [("Łódź", "windows-1250"), ("Málaga", "cp850"), ("東京", "shift_jis")])
def test_declared_encoding_is_used_without_a_warning(path, town, encoding, is_private):
    path.write_bytes(f"{HEADER}1,{town}\n".encode(encoding))
    file, towns = read(path, is_private=is_private, encoding=encoding)
    assert (towns, file.warnings) == ([town], [])


def test_byte_that_the_encoding_lacks_is_an_error_with_its_line(path):
    path.write_bytes(f"{HEADER}{PLAIN_ROWS}2,Genève\n".encode("cp1252"))
    with pytest.raises(OperatorError, match="line 42 "):
        read(path, encoding="utf-8")


def test_private_study_takes_no_encoding_from_the_rows(path):
    path.write_bytes(f"{HEADER}1,Zürich\n".encode() + "2,Genève\n".encode("cp1252"))
    file, towns = read(path, is_private=True)
    assert towns == ["Zürich"]
    assert [*file.invalid_lines.values()] == [[3]]


def test_private_study_warns_of_utf8_rows_under_a_declared_code_page(path):
    path.write_bytes(f"{HEADER}1,Genève\n".encode())
    file, towns = read(path, is_private=True, encoding="cp1252")
    assert towns == ["GenÃ¨ve"]
    assert ["UTF-8" in warning for warning in file.warnings] == [True]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "cp1252"])
def test_written_table_keeps_the_encoding(path, encoding):
    path.write_bytes(f"{HEADER}1,Genève\n".encode(encoding))
    target = path.with_name("out.csv")
    write_table(Table(path), target, {"score": pa.array([1])})
    assert target.read_bytes() == '"income","town","score"\n"1","Genève",1\n'.encode(encoding)


def test_read_features_names_a_guessed_encoding(path):
    path.write_bytes(f"{HEADER}1,Genève\n".encode("cp1252"))
    task = {"name": "tabular", "options": {"label": "income", "categories": {"town": 4}}}
    path.with_name("m.json").write_text(json.dumps({"task": task}))
    with pytest.warns(UserWarning, match="cp1252"):
        read_features(path.with_name("m"), path)


def test_chardet_that_a_study_pins_too_low_is_a_missing_package(path, monkeypatch):
    path.write_text(HEADER + PLAIN_ROWS)
    monkeypatch.setattr(chardet, "__version__", "5.2.0")
    with pytest.raises(MissingPackageError):
        read(path)


def test_loading_a_task_logs_a_guessed_encoding_as_a_warning(path, caplog):
    path.write_bytes((HEADER + "".join(f"{income},Genève\n" for income in range(100))).encode("cp1252"))
    task = TaskSettings("tabular", "rows", options={"label": "income", "categories": {"town": 4}})
    load(task, Data("table", path), path.parent, None)
    assert any("cp1252" in record.getMessage() for record in caplog.records if record.levelno == logging.WARNING)
