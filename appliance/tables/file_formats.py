"""Recognizes a table's file format by its content, and opens it."""

import contextlib
import lzma
import re
import zipfile
import zlib
from collections.abc import Collection, Iterator
from pathlib import Path

import pyarrow as pa

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.byte_stream import ZIP_MAGIC, ByteStream
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.csv_reader import CsvFile
from appliance.tables.excel_reader import ExcelFile
from appliance.tables.parquet_reader import PARQUET_MAGIC, ParquetFile, ParquetFolder
from appliance.tables.private_csv import PrivateCsvFile
from appliance.tables.table_file import TableFile

_TEXT_START = rb"(\xef\xbb\xbf)?\s*"
_OTHER_FORMATS = {
    rb"\$FL[23]@": "an SPSS file",
    rb"<stata_dta>|[\x66-\x73][\x01\x02]\x01\x00": "a Stata file",
    rb"HEADER RECORD\*{7}|\*\*COMPRESSED\*\*": "a SAS transport file",
    rb"\x00{12}\xc2\xea\x81": "a SAS data set",
    rb"ARROW1\x00|FEA1.{0,8}\x00|\xff\xff\xff\xff": "an Arrow or Feather file",
    rb"\xd0\xcf\x11\xe0": "an .xls workbook, or a workbook with a password",
    rb"ORC[\x00-\x08\x0b\x0e-\x1f]|ORC\n.{0,8}[\x00-\x08]": "an ORC file",
    rb"Obj\x01": "an Avro file",
    rb"\x89HDF": "an HDF5 file",
    rb"\x93NUMPY": "a NumPy file",
    rb"\x80[\x02-\x05]": "a Python pickle",
    rb"RD[XA][23]\n|X\n\x00\x00\x00": "an R data file",
    rb"MATLAB \d\.\d MAT": "a MATLAB file",
    rb"SQLite format 3\x00": "an SQLite database",
    rb".{8}DUCK.{0,2}\x00": "a DuckDB database",
    rb"\x00\x01\x00\x00Standard (Jet|ACE)": "an Access database",
    rb"%PDF-": "a PDF document",
    rb"7z\xbc\xaf|Rar!\x1a|.{257}ustar[\x00 ]": "a 7z, RAR or tar archive",
    rb"PAR1.*\x00|PK\x03\x04": "a compressed Parquet file, workbook or archive",
    rb"PARE.*\x00": "an encrypted Parquet file",
    rb"\xff\xfe\x00\x00|\x00\x00\xfe\xff": "UTF-32 text",
    rb"version https://git-lfs": "a Git LFS pointer",
    _TEXT_START + rb'(\[\s*)?\{\s*"[^"\n]*"\s*:|' + _TEXT_START + rb"\[\s*\[": "a JSON file",
    _TEXT_START + rb"(?i:<\?xml|<!doctype|<html|<table)": "an XML or HTML file",
    rb"(%[^\n]*\n|\s)*(?i:@relation)\s": "an ARFF file",
}
_OTHER_ZIP_FORMATS = {
    "xl/workbook.bin": "an .xlsb workbook",
    "content.xml": "an OpenDocument file (.ods)",
    "word/document.xml": "a Word document",
    "Index/Document.iwa": "a Numbers document",
}


def open_table(path: Path, mapping: ColumnMapping, expected: Collection[str] | None = None) -> TableFile:
    """Open a table. Raises OperatorError, and the errors that ``read_errors`` converts.

    Args:
        expected: column names that identify the header. If given, the format is not inferred from the rows below it.
    """
    # An empty unit is inferred from the file's timestamps, which would let one row affect the others.
    int96_unit = "" if expected is None else "us"
    if path.is_dir():
        return ParquetFolder(path, int96_unit)

    with path.open("rb") as file:
        magic = file.read(4)
    if magic == PARQUET_MAGIC:
        return ParquetFile(path, int96_unit)
    if magic == ZIP_MAGIC:
        with zipfile.ZipFile(path) as archive:
            members = set(archive.namelist())
        if "xl/workbook.xml" in members:
            return ExcelFile(path, mapping, expected)
        if markers := members & _OTHER_ZIP_FORMATS.keys():
            raise _unsupported(path, _OTHER_ZIP_FORMATS[markers.pop()])

    stream = ByteStream(path)
    head = stream.head()
    for pattern, name in _OTHER_FORMATS.items():
        if re.match(pattern, head, re.DOTALL):
            raise _unsupported(path, name)

    if expected is None:
        return CsvFile(stream, mapping.encoding)
    return PrivateCsvFile(stream, mapping.encoding, expected)


def _unsupported(path: Path, name: str) -> OperatorError:
    return OperatorError(f"{path} is {name}, which can't be read", remedy="export the table as CSV UTF-8 or Parquet")


@contextlib.contextmanager
def read_errors(path: Path) -> Iterator[None]:
    """Convert the errors of reading a missing or damaged file to OperatorError."""
    try:
        yield
    except MemoryError:  # PyArrow's is also an ArrowException, but says nothing about the file
        raise
    except OSError as error:
        reason = error.strerror or _first_line(error)
        raise OperatorError(f"{path} can't be read ({reason})") from None
    except (zipfile.BadZipFile, lzma.LZMAError, zlib.error, EOFError) as error:
        raise OperatorError(f"{path} is a damaged archive or workbook ({_first_line(error)})") from None
    except (pa.ArrowException, UnicodeError, NotImplementedError) as error:
        # zipfile raises NotImplementedError for an unknown compression method.
        raise OperatorError(f"{path}: {_first_line(error)}") from None


def _first_line(error: Exception) -> str:
    first_line, _, _ = str(error).partition("\n")
    return escape_unprintable(first_line)
