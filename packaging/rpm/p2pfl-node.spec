# Built by packaging/rpm/build-rpm (`make rpm`), which creates the sources, fills in the placeholders between at signs, and
# defines _binary_payload and python. The source package is self-contained: rpmbuild --rebuild
# The scriptlets avoid the distribution's macros, so that the package is identical wherever it is built. For RHEL 8's
# rpm 4.14, it uses an xz payload and no build-id links.
%global python_version @PYTHON_VERSION@
%{!?python:%global python /usr/bin/python%{python_version}}
%global tree /usr/lib64/p2pfl-node
%global site %{tree}/lib/python%{python_version}/site-packages
# 0 with build-rpm --core, which builds only p2pfl-node-core and its policy.
%global with_trainer @WITH_TRAINER@
%global _docdir_fmt %{name}
%global _source_payload w1.gzdio
%global _build_id_links none
%global debug_package %{nil}
%global __strip /bin/true
%global __os_install_post %{nil}
%global _binary_filedigest_algorithm 8
%global _source_filedigest_algorithm 8
# The bundled tree generates no automatic Provides or Requires.
%global __requires_exclude_from ^%{tree}/.*$
%global __provides_exclude_from ^%{tree}/.*$
# Reproducible build: the same sources give a byte-identical package.
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global _buildhost reproducible
# This Python would not find the libraries that a site has installed beside those of another version. Every package
# makes this check, because rpm would otherwise upgrade only some of them.
%global check_added_libraries %{expand:
added=$(grep -sLx rpm %{tree}/lib/python*/site-packages/*.dist-info/INSTALLER | grep -vF %{site}/ || :)
if [ -n "$added" ]; then
    echo "%%{name}: these added libraries would be lost with Python %{python_version}:" >&2
    dirname $added >&2
    echo "Move them to your own environment first; see 'Switch to Python 3.12' in docs/operations/earlier-releases.md" >&2
    exit 1
fi}

Name:           p2pfl-node
Version:        @VERSION@
Release:        1
Summary:        Peer-to-peer federated learning without a central server
License:        Apache-2.0
URL:            https://p2pfl-node.invalid/
Packager:       p2pfl-node <maintainers@p2pfl-node.invalid>
Group:          System Environment/Daemons
Source0:        %{name}-%{version}.tar.gz
Source1:        %{name}-wheels-%{version}.tar
ExclusiveArch:  x86_64
Requires:       %{name}-core = %{version}-%{release}
Requires:       p2pfl-trainer = %{version}-%{release}

%description
A node of a cross-silo federated learning cluster. Each organization keeps its
data and runs one node. Raft elects one node at a time as the aggregator. If it
fails, another node takes over and no progress is lost.

This package installs a complete node: the daemon and CPU-only PyTorch.

%package core
Summary:        Daemon and command line interface of p2pfl-node
License:        @LICENCE_CORE@
Group:          System Environment/Daemons
Requires:       /usr/bin/python%{python_version}
Requires:       glibc >= 2.28
Requires:       libstdc++
Requires:       systemd
Requires:       firewalld-filesystem
Requires:       (%{name}-selinux = %{version}-%{release} if selinux-policy-targeted)
Requires(pre):  systemd
Requires(post): systemd
Requires(preun): systemd
Requires(postun): systemd
@BUNDLED_CORE@

%description core
Everything except PyTorch. To train, install p2pfl-trainer, or set a Python
interpreter that has PyTorch in /etc/sysconfig/p2pfl-trainer.

%if %{with_trainer}
%package -n p2pfl-trainer
Summary:        PyTorch for the trainer of p2pfl-node
License:        @LICENCE_TRAINER@
Group:          System Environment/Daemons
Requires:       %{name}-core = %{version}-%{release}
@BUNDLED_TRAINER@

%description -n p2pfl-trainer
CPU-only PyTorch, and libraries for tables, images, plots and ONNX. To use a
GPU, set your own Python interpreter in /etc/sysconfig/p2pfl-trainer.
%endif

%package selinux
Summary:        SELinux policy of p2pfl-node
License:        Apache-2.0
Group:          System Environment/Base
BuildArch:      noarch
Requires:       %{name}-core = %{version}-%{release}
# The two packages require each other. If this one came first, it would find no files to label.
Requires(post): %{name}-core = %{version}-%{release}
Requires:       selinux-policy-base
# semanage, which labels the ports, is in a separate package.
Requires(post): policycoreutils, policycoreutils-python-utils
Requires(postun): policycoreutils, policycoreutils-python-utils

%description selinux
Confines the node to its own ports, configuration and state, and its trainer to
the data, with no access to keys or the network.

%prep
%setup -q
tar -xf %{SOURCE1}

%build
make -C packaging/selinux

%install
install -d %{buildroot}%{site} %{buildroot}%{tree}/bin %{buildroot}%{tree}/python %{buildroot}/usr/share/%{name}
pip="%{python} -m pip install --quiet --no-index --no-deps --no-compile --no-warn-conflicts
    --root-user-action=ignore --target %{buildroot}%{site}"
$pip wheels/core/*.whl
%{python} packaging/rpm/sbom.py write wheels/core %{name}-core %{version} > %{buildroot}/usr/share/%{name}/core.cdx.json
rm -rf %{buildroot}%{site}/bin
core="$(ls %{buildroot}%{site}) __pycache__"
%if %{with_trainer}
$pip wheels/trainer/*.whl
%{python} -B -m appliance.trainer.vision_hook %{buildroot}%{site}
%{python} packaging/rpm/sbom.py write wheels/trainer p2pfl-trainer %{version} \
    > %{buildroot}/usr/share/%{name}/trainer.cdx.json
%endif
%{python} packaging/rpm/tree.py prune %{buildroot}%{site}
%{python} -m compileall -q -j 2 --invalidation-mode unchecked-hash -s %{buildroot} %{buildroot}%{site}
%{python} packaging/rpm/tree.py check %{buildroot}%{tree} --not-inside %{buildroot} --not-inside %{_builddir}
%{python} packaging/rpm/tree.py list %{buildroot} %{site} --of-core $core
ln -s ../../../bin/python%{python_version} %{buildroot}%{tree}/bin/python
# For a site's own Python: expose the node's modules without the libraries that are compiled for the packaged version.
for package in appliance p2pfl_node; do
    ln -s ../lib/python%{python_version}/site-packages/$package %{buildroot}%{tree}/python/$package
done
printf 'home = /usr/bin\ninclude-system-site-packages = false\nversion = %{python_version}\n' \
    > %{buildroot}%{tree}/pyvenv.cfg
install -d %{buildroot}/usr/share/man/man1 %{buildroot}/usr/share/bash-completion/completions
PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=%{buildroot}%{site} %{python} packaging/rpm/manual.py \
    %{buildroot}/usr/share/man/man1/%{name}.1 %{buildroot}/usr/share/bash-completion/completions/%{name}
gzip --best --no-name %{buildroot}/usr/share/man/man1/%{name}.1
install -D -m 0755 packaging/rpm/p2pfl-node %{buildroot}/usr/bin/p2pfl-node
install -D -m 0755 packaging/rpm/p2pfl-trainer %{buildroot}/usr/libexec/p2pfl-trainer
install -m 0755 packaging/rpm/p2pfl-launcher packaging/rpm/p2pfl-node-restart %{buildroot}/usr/libexec
install -D -m 0644 -t %{buildroot}/usr/lib/systemd/system systemd/*.service systemd/*.socket
install -D -m 0644 systemd/p2pfl-node.sysusers %{buildroot}/usr/lib/sysusers.d/p2pfl-node.conf
install -D -m 0644 systemd/p2pfl-node.tmpfiles %{buildroot}/usr/lib/tmpfiles.d/p2pfl-node.conf
install -D -m 0644 packaging/firewalld/p2pfl-node.xml %{buildroot}/usr/lib/firewalld/services/p2pfl-node.xml
install -m 0644 packaging/monitoring/* %{buildroot}/usr/share/p2pfl-node
install -D -m 0644 packaging/rpm/node.toml %{buildroot}/etc/p2pfl-node/node.toml
install -D -m 0644 packaging/rpm/p2pfl-trainer.sysconfig %{buildroot}/etc/sysconfig/p2pfl-trainer
install -d %{buildroot}/etc/p2pfl-node/approved %{buildroot}/etc/p2pfl-node/published %{buildroot}/etc/p2pfl-node/tasks
install -d -m 0700 %{buildroot}/etc/p2pfl-node/pki
install -d %{buildroot}/var/lib/p2pfl-node/site %{buildroot}/var/lib/p2pfl-trainer %{buildroot}/var/lib/p2pfl-prepared
install -D -m 0644 packaging/selinux/p2pfl_node.pp.bz2 %{buildroot}/usr/share/selinux/packages/p2pfl_node.pp.bz2

%check
# Import from the packaged tree only: -I and -S exclude the build host's packages.
cd / && PYTHONDONTWRITEBYTECODE=1 %{python} -I -S -c "import sys; sys.path.append('%{buildroot}%{site}'); \
import appliance.node.process, appliance.cli.main, appliance.trainer.datasets.prepare; \
from appliance.cluster.consensus.raftos_shim import import_raftos; import_raftos()"
%if %{with_trainer}
cd / && PYTHONDONTWRITEBYTECODE=1 %{python} -I -S -c "import site; site.addsitedir('%{buildroot}%{site}'); \
import torch.export, torch.optim, appliance.trainer.process.study_session, appliance.tables.table; \
import torchvision, appliance.trainer.images.predict, onnxscript, appliance.analysis.display.plots"
%endif

%if %{with_trainer}
%pre
%{check_added_libraries}

%pre -n p2pfl-trainer
%{check_added_libraries}
%endif

%pre selinux
%{check_added_libraries}

%pre core
%{check_added_libraries}
systemd-sysusers --replace=/usr/lib/sysusers.d/p2pfl-node.conf - >/dev/null 2>&1 <<'EOF' || :
u p2pfl-node - "p2pfl-node" /var/lib/p2pfl-node /sbin/nologin
u p2pfl-trainer - "p2pfl-trainer" /var/lib/p2pfl-trainer /sbin/nologin
u p2pfl-installer - "p2pfl-node study prepare" / /sbin/nologin
g p2pfl-site -
m p2pfl-trainer p2pfl-site
EOF
exit 0

%post core
# rpm itself would reset the owner and the mode of a directory that the site has created.
[ -e /etc/p2pfl-node/tasks ] || mkdir -m 0755 /etc/p2pfl-node/tasks || :
systemd-tmpfiles --create p2pfl-node.conf >/dev/null 2>&1 || :
if [ $1 -eq 1 ]; then systemctl --no-reload preset p2pfl-node.service >/dev/null 2>&1 || :; fi
systemctl daemon-reload >/dev/null 2>&1 || :
if [ -x /usr/bin/firewall-cmd ]; then firewall-cmd --reload --quiet >/dev/null 2>&1 || :; fi

%preun core
if [ $1 -eq 0 ]; then
    systemctl --no-reload disable p2pfl-node.service >/dev/null 2>&1 || :
    # Name both units, so that this also waits until the trainer has saved its checkpoint.
    systemctl stop p2pfl-node.service p2pfl-trainer.service >/dev/null 2>&1 || :
    systemctl stop p2pfl-launcher.socket >/dev/null 2>&1 || :
fi

%postun core
systemctl daemon-reload >/dev/null 2>&1 || :
if [ $1 -ge 1 ]; then systemctl start --no-block p2pfl-node-restart.service >/dev/null 2>&1 || :; fi

%if %{with_trainer}
%post -n p2pfl-trainer
# On first install, restart a node that is already running. The core package handles upgrades.
if [ $1 -eq 1 ]; then systemctl try-restart p2pfl-node.service >/dev/null 2>&1 || :; fi
%endif

%post selinux
semodule -n -s targeted -i /usr/share/selinux/packages/p2pfl_node.pp.bz2 \
    || echo "p2pfl-node-selinux: the module could not be loaded; the service would run unconfined" >&2
if selinuxenabled 2>/dev/null; then
    load_policy || :
    restorecon -R /usr/bin/p2pfl-node /usr/libexec/p2pfl-trainer /etc/p2pfl-node /var/lib/p2pfl-node /var/lib/p2pfl-trainer \
        /var/lib/p2pfl-prepared || :
    semanage port -a -t p2pfl_node_port_t -p tcp 7000-7002 2>/dev/null || semanage port -m -t p2pfl_node_port_t -p tcp 7000-7002 || :
    semanage port -a -t p2pfl_node_port_t -p tcp 9464 2>/dev/null || semanage port -m -t p2pfl_node_port_t -p tcp 9464 || :
fi

%triggerpostun selinux -- %{name}-selinux < 0.2.0
# Removes the replaced package's UDP label. A trigger runs once, so a label that an operator adds later is kept.
if semanage port -l -C -n 2>/dev/null | grep -Eq '^p2pfl_node_port_t +udp +(.*, )?7001(,|$)'; then
    semanage port -d -t p2pfl_node_port_t -p udp 7001 || :
fi

%postun selinux
if [ $1 -eq 0 ]; then
    # Delete all port and file labels that use the module's types, including an operator's: they block its removal.
    { semanage port -E; semanage fcontext -E; } 2>/dev/null \
        | sed -n "s/ -r '[^']*'//; s/ -a \(.*-t p2pfl_\)/ -d \1/p" | semanage import >/dev/null 2>&1 || :
    semodule -n -s targeted -r p2pfl_node >/dev/null 2>&1 || :
    if selinuxenabled 2>/dev/null; then load_policy || :; fi
fi

%if %{with_trainer}
%files

%files -n p2pfl-trainer -f trainer.list
/usr/share/%{name}/trainer.cdx.json
%endif

%files core -f core.list
%license LICENSE
%doc README.md CHANGELOG.md SECURITY.md CONTRIBUTING.md docs
/usr/bin/p2pfl-node
/usr/libexec/p2pfl-launcher
/usr/libexec/p2pfl-node-restart
/usr/libexec/p2pfl-trainer
%dir %{tree}
%{tree}/bin
%{tree}/python
%{tree}/pyvenv.cfg
%dir %{tree}/lib
%dir %{tree}/lib/python%{python_version}
/usr/lib/systemd/system/p2pfl-launcher.socket
/usr/lib/systemd/system/p2pfl-launcher@.service
/usr/lib/systemd/system/p2pfl-node.service
/usr/lib/systemd/system/p2pfl-node-restart.service
/usr/lib/systemd/system/p2pfl-trainer.service
/usr/lib/sysusers.d/p2pfl-node.conf
/usr/lib/tmpfiles.d/p2pfl-node.conf
/usr/lib/firewalld/services/p2pfl-node.xml
%dir /usr/share/%{name}
/usr/share/%{name}/core.cdx.json
/usr/share/%{name}/p2pfl-node*
/usr/share/man/man1/%{name}.1.gz
/usr/share/bash-completion/completions/%{name}
%config(noreplace) /etc/sysconfig/p2pfl-trainer
%dir /etc/p2pfl-node
%config(noreplace) /etc/p2pfl-node/node.toml
%dir /etc/p2pfl-node/approved
%dir /etc/p2pfl-node/published
%ghost %dir %verify(not mode user group) /etc/p2pfl-node/tasks
%dir %attr(0700,p2pfl-node,p2pfl-node) /etc/p2pfl-node/pki
%dir %attr(0711,p2pfl-node,p2pfl-node) /var/lib/p2pfl-node
%dir %attr(2750,p2pfl-node,p2pfl-site) /var/lib/p2pfl-node/site
%dir %attr(0700,p2pfl-trainer,p2pfl-trainer) /var/lib/p2pfl-trainer
%dir /var/lib/p2pfl-prepared

%files selinux
/usr/share/selinux/packages/p2pfl_node.pp.bz2

%changelog
@CHANGELOG@
