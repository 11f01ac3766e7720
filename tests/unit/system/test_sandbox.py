"""Which mount tables show that systemd has applied a unit's sandbox."""

import pytest

from appliance.system import sandbox

ROOT_MOUNT = b"25 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n"


@pytest.mark.parametrize(
    ("source", "mount_point", "expected"),
    [
        pytest.param(b"/systemd/inaccessible/dir", b"/etc/p2pfl-node/pki", True, id="hidden keys"),
        pytest.param(b"/host/inaccessible/dir", b"/home", True, id="in a container"),
        pytest.param(b"/systemd/inaccessible/dir", b"/run/systemd/unit-root/home", False, id="after a denied mount"),
        pytest.param(b"/host/inaccessible/reg", b"/proc/kcore", False, id="a container's own mount"),
        pytest.param(b"/", b"/mnt/M\xfcller\\040AG", False, id="no UTF-8"),
    ],
)
def test_sandbox_needs_a_hidden_directory_in_the_final_root(source, mount_point, expected, tmp_path, monkeypatch):
    table = tmp_path / "mountinfo"
    table.write_bytes(ROOT_MOUNT + b"90 25 0:22 %s %s ro - tmpfs tmpfs rw\n" % (source, mount_point))
    monkeypatch.setattr(sandbox, "_MOUNT_TABLE", table)
    assert sandbox.has_sandbox() == expected
