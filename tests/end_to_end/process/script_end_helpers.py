"""What ``test_script_end.py`` shares with other tests."""

import re


def edit(cluster, name, **values):
    path = cluster.work_dir / f"{name}.toml"
    text = path.read_text()
    for key, value in {"last": 1, "interval_s": 0.0, **values}.items():
        text, count = re.subn(rf"(?m)^(# )?{key} = .*$", f"{key} = {value}", text, count=1)
        assert count, key
    path.write_text(text)


def workspace(cluster, name, node):
    [path] = (cluster[node].config.state / "trainer" / "programs").glob(f"{name}-*")
    return path
