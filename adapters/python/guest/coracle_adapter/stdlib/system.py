"""The user and the host name, which WASI does not have."""

import os
import socket
import sys
from types import ModuleType
from typing import NamedTuple


class _User(NamedTuple):
    pw_name: str = "app"
    pw_passwd: str = "x"
    pw_uid: int = 1000
    pw_gid: int = 1000
    pw_gecos: str = ""
    pw_dir: str = "/"
    pw_shell: str = ""


def install() -> None:
    user = _User()
    pwd = sys.modules["pwd"] = ModuleType("pwd")
    vars(pwd).update(
        struct_passwd=_User,
        getpwall=lambda: [user],
        getpwnam=lambda name: {user.pw_name: user}[name],
        getpwuid=lambda uid: {user.pw_uid: user}[uid],
    )
    vars(os).update(dict.fromkeys(("getuid", "geteuid"), lambda: user.pw_uid))
    vars(os).update(dict.fromkeys(("getgid", "getegid"), lambda: user.pw_gid))
    # WASI's files have no permissions.
    vars(os).update(getlogin=lambda: user.pw_name, umask=lambda _mask: 0o022)
    # Otherwise urllib3 binds a socket when it is imported, and libc keeps a handle of the build's host.
    vars(socket).update(has_ipv6=False)
    vars(socket).update(gethostname=_hostname, getfqdn=lambda name="": name or _hostname())


def _hostname() -> str:
    return os.environ.get("HOSTNAME", "localhost")
