"""What ``test_demo.py`` shares with other tests."""

from pathlib import Path


def find_processes(folder: Path) -> list[int]:
    """Return the processes whose command line names the folder."""
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                command = (entry / "cmdline").read_bytes()
            except OSError:
                continue
            if str(folder).encode() in command and b"demo" not in command.split(b"\0"):
                pids.append(int(entry.name))
    return pids
