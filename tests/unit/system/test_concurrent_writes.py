"""The trainer's two task processes write into the same directories."""

from appliance.system.files import prepare_directory, write_atomically


def test_preparing_a_directory_removes_leftovers_but_not_a_write_in_progress(tmp_path):
    (tmp_path / ".old.abcd1234.tmp").touch()

    def parts():
        yield b"first "
        prepare_directory(tmp_path)
        yield b"second"

    write_atomically(tmp_path / "file", parts())
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"first second"]
