"""The SELinux module agrees with the manual and the units, and has the rules that only Red Hat's policy needs."""

import re
from pathlib import Path

from appliance.config.config import INSTALLED_CODE_DIR
from appliance.config.prepared import INSTALLED_PREPARED_DIR
from appliance.site.client import INSTALLED_STATE_DIR, SOCKET
from appliance.system.selinux import DATA_TYPE

ROOT = Path(__file__).parents[3]
PAGES = (ROOT / "packaging/rpm/README.md", *(ROOT / "docs").rglob("*.md"))
MODULE = ROOT / "packaging/selinux/p2pfl_node"


def read_rules():
    """Return the module's source without comments, with the template of each service filled in."""
    source = MODULE.with_suffix(".te").read_text()
    for service in re.findall(r"^p2pfl_service\((\w+)\)", source, re.MULTILINE):
        source += MODULE.with_suffix(".if").read_text().replace("$1_", f"{service}_")
    return re.sub(r"#.*", "", source)


def type_of(path):
    """Return the type that the module gives a path, or None. The last match counts."""
    contexts = re.findall(r"^(/\S+).*:(\w+),s0", MODULE.with_suffix(".fc").read_text(), re.MULTILINE)
    for pattern, name in reversed(contexts):
        if re.fullmatch(pattern, str(path)):
            return name
    return None


def test_policy_declares_all_documented_types() -> None:
    named = {name for page in PAGES for name in re.findall(r"\bp2pfl_\w+_t\b", page.read_text())}
    assert {"p2pfl_trainer_data_t", "p2pfl_node_port_t"} <= named, "for data and for ports"
    declared = set(re.findall(r"^type (\w+);", (ROOT / "packaging/selinux/p2pfl_node.te").read_text(), re.MULTILINE))
    assert named <= declared


def test_each_type_on_which_a_unit_mounts_is_a_mount_point():
    """After a denied mount, systemd 252 fails the unit, and systemd 239 starts it without a sandbox."""
    units = "".join(file.read_text() for file in (ROOT / "systemd").glob("*.service"))
    paths = [(INSTALLED_STATE_DIR / SOCKET).parent]  # a job hides it
    paths += [f"/var/lib/{name}" for name in re.findall(r"^StateDirectory=(.+)", units, re.MULTILINE)]
    for value in re.findall(r"^\w+Paths=(.+)", units, re.MULTILINE):
        paths += [word.removeprefix("-") for word in value.split()]

    types = {DATA_TYPE, *filter(None, map(type_of, paths))}
    assert "p2pfl_node_key_t" in types
    assert types <= set(re.findall(r"files_(?:security_)?mountpoint\((\w+)\)", read_rules()))


def test_services_may_use_the_sockets_from_the_initramfs():
    rules = read_rules()
    for domain in ("p2pfl_node_t", "p2pfl_trainer_t"):
        assert re.search(rf"allow {domain} .*\bkernel_t\b.*:unix_dgram_socket sendto", rules)
        assert re.search(rf"allow {domain} .*\bsyslogd_var_run_t\b.*:sock_file write", rules)


def test_trainer_may_read_the_configuration_of_openssl():
    assert "miscfiles_read_generic_certs(p2pfl_trainer_t)" in read_rules()


def test_systemd_may_remove_the_trainers_temporary_directories():
    assert re.search(r"allow init_t p2pfl_trainer_tmp_t:dir .*rmdir", read_rules())


def test_policy_is_installed_after_the_files_that_it_labels():
    spec = (ROOT / "packaging/rpm/p2pfl-node.spec").read_text()
    package = spec[spec.index("%package selinux") : spec.index("%description selinux")]
    assert "Requires(post): %{name}-core" in package


def test_watch_is_optional_because_older_policies_lack_the_permission():
    rules = read_rules()
    assert re.search(rf"allow p2pfl_trainer_t .*{DATA_TYPE}.*:dir watch", rules)
    mandatory = re.sub(r"^(\t*)optional_policy\(`.*?^\1'\)", "", rules, flags=re.MULTILINE | re.DOTALL)
    assert "watch" not in mandatory

    _, _, last_block = MODULE.with_suffix(".te").read_text().rpartition("optional_policy")
    assert "watch" in last_block


def test_no_comment_in_a_macro_has_a_quote():
    """For m4, an apostrophe ends the macro. The module still compiles, without the remaining rules."""
    for suffix in (".te", ".if"):
        assert not re.findall(r"^\t+#.*['`].*", MODULE.with_suffix(suffix).read_text(), re.MULTILINE)


def test_trainer_may_run_prepared_files_but_not_change_them():
    name = type_of(INSTALLED_PREPARED_DIR / "environments/key/library.so")
    macros = re.findall(rf"^(\w+)\W+p2pfl_trainer_t\b.*\b{name}\b", read_rules(), re.MULTILINE)
    assert set(macros) == {"list_dirs_pattern", "can_exec"}


def test_trainer_may_map_weights_in_the_default_code_directory():
    name = type_of(INSTALLED_CODE_DIR / "model.safetensors")
    assert re.search(rf"allow p2pfl_trainer_t {name}:file .*map", read_rules())


def test_keys_that_a_restore_moves_aside_keep_their_type():
    assert type_of("/etc/p2pfl-node/before-restore/pki/node.key") == "p2pfl_node_key_t"
    assert type_of("/etc/p2pfl-node/node.toml") == "p2pfl_node_conf_t"


def test_trainer_may_map_a_passed_model_but_not_open_the_nodes_files():
    name = type_of("/var/lib/p2pfl-node/models/model.safetensors")
    [permissions] = re.findall(rf"allow p2pfl_trainer_t {name}:file (.*);", read_rules())
    assert set(permissions.strip("{}").split()) == {"getattr", "ioctl", "map", "read"}
    assert "allow p2pfl_trainer_t p2pfl_node_t:fd use;" in read_rules()


def test_trainer_may_list_the_directories_above_its_state_for_landlocks_rules():
    [types] = re.findall(r"allow p2pfl_trainer_t \{(.*)\}:dir list_dir_perms", read_rules())
    assert {"var_t", "var_lib_t"} <= set(types.split())
