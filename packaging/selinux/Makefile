# Builds p2pfl_node.pp.bz2 with the policy headers of the machine (RHEL: selinux-policy-devel; Debian: selinux-policy-dev).
DEVEL := $(firstword $(wildcard /usr/share/selinux/devel/Makefile /usr/share/selinux/*/include/Makefile))

# RHEL 8 (libsepol 2.9) reads module format versions up to 19, and newer tools default to later versions.
OLDER := $(shell test "$$(checkmodule -V | sed -n 's/.*versions 4-//p')" -gt 19 && echo -c 19)

p2pfl_node.pp.bz2: p2pfl_node.te p2pfl_node.fc p2pfl_node.if
	@test -n "$(DEVEL)" || { echo "make: the headers of the SELinux policy are missing (selinux-policy-devel)" >&2; exit 1; }
	$(MAKE) -f $(DEVEL) CHECKMODULE="checkmodule -M $(OLDER)" p2pfl_node.pp
	bzip2 --keep --force p2pfl_node.pp
