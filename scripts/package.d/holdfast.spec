# The RPM of the static build. formats.sh defines the macros, and has staged and stripped the files.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: holdfast
Version: %{holdfast_version}
Release: 1
Summary: %{holdfast_summary}
License: Apache-2.0
# A node configures its interfaces with ip, ethtool and nft, and starts check commands with choom and setpriv.
Requires: ethtool, (iproute or iproute2), nftables, util-linux
# For `holdfast try` and `holdfast lab`. The package with redis-cli is a whole server, so it is not installed by default.
Recommends: curl, jq, openssl, procps-ng
Suggests: redis

%description
%{holdfast_description}

%install
mkdir -p "%{buildroot}"
cp -al "%{tree}" "%{buildroot}/usr"

%files
/usr/bin/*
/usr/lib/systemd/network/*
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/holdfast
%doc /usr/share/doc/holdfast
%doc /usr/share/man/man1/*

%post
# The scriptlets are the Debian package's. Each converts RPM's argument, the number of versions that will remain
# installed, to dpkg's arguments. RPM has no purge.
if [ "$1" -eq 1 ]; then set -- configure ""; else set -- configure older; fi
%include %{_sourcedir}/postinst

%preun
if [ "$1" -eq 0 ]; then set -- remove; else set -- upgrade; fi
%include %{_sourcedir}/prerm

%postun
if [ "$1" -eq 0 ]; then set -- remove; else set -- upgrade; fi
%include %{_sourcedir}/postrm
