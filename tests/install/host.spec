# Tells rpm what a Debian system has, so that it can check the dependencies of Coracle's RPM.
Name: host
Version: 1
Release: 1
Summary: The shell and the libraries of this host
License: Apache-2.0
Provides: /bin/sh
Provides: glibc = %(getconf GNU_LIBC_VERSION | cut -d ' ' -f 2)
Provides: %(/sbin/ldconfig -p | awk '/=>/ { printf "%%s()(64bit) ", $1 }')

%description
%{summary}.

%files
