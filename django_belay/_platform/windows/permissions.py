"""Keeping other users of the machine out of a directory. Files ignore their mode and inherit its access control list."""

import ctypes
import errno
import os
import re
import sys
from contextlib import ExitStack
from ctypes import byref, c_ulong, c_void_p, c_wchar_p
from functools import cache
from pathlib import Path
from typing import Final

assert sys.platform == "win32"

ARE_INHERITED = True

_advapi32: Final = ctypes.WinDLL("advapi32", use_last_error=True)
_kernel32: Final = ctypes.WinDLL("kernel32", use_last_error=True)

_FILE_OBJECT: Final = 1
_OWNER, _DACL, _PROTECTED_DACL = 0x1, 0x4, 0x80000000
_TOKEN_QUERY, _TOKEN_USER = 0x8, 1
#: The SDDL names of the system and the administrators, who are like root, and two names for a file's owner.
_TRUSTED: Final = frozenset({"SY", "BA", "OW", "CO"})


def describe_user() -> str:
    return os.getlogin()


def make_private(directory: Path) -> None:
    owner, acl = _read(directory)
    if not _is_trusted(owner):  # An owner can always change the list again.
        raise PermissionError(errno.EACCES, f"it belongs to another account ({owner})", str(directory))
    # The list must name the user, because what an elevated process creates belongs to the administrators.
    if f";{_current_user()})" in acl and not _admits_others(acl):
        return
    with ExitStack() as stack:
        entries = "".join(f"(A;OICI;FA;;;{account})" for account in (_current_user(), "SY", "BA"))
        descriptor, dacl, present, defaulted = (
            _parse(f"D:P{entries}", stack),
            c_void_p(),
            c_ulong(),
            c_ulong(),
        )
        _check(_advapi32.GetSecurityDescriptorDacl(descriptor, byref(present), byref(dacl), byref(defaulted)))
        # This also replaces the entries that the existing contents have inherited.
        if code := _advapi32.SetNamedSecurityInfoW(
            str(directory), _FILE_OBJECT, c_ulong(_DACL | _PROTECTED_DACL), None, None, dacl, None
        ):
            raise ctypes.WinError(code)
        _check(_advapi32.SetFileSecurityW(str(directory), _DACL, descriptor))  # Wine ignores _PROTECTED_DACL.
    if exposes_files(directory):
        raise PermissionError(errno.EACCES, "its file system ignores permissions", str(directory))


def exposes_files(directory: Path) -> bool:
    owner, acl = _read(directory)
    return not _is_trusted(owner) or _admits_others(acl)


def _is_trusted(account: str) -> bool:
    return account in _TRUSTED or account == _current_user()


def _admits_others(acl: str) -> bool:
    entries = re.findall(r"\((\w+);(?:[^;]*;){4}([^;)]+)", acl)
    # Without a list, everyone has access.
    return not entries or any(kind != "D" and not _is_trusted(account) for kind, account in entries)


def _read(path: Path) -> tuple[str, str]:
    """Return the owner and the access control list in SDDL."""
    descriptor = c_void_p()
    if code := _advapi32.GetNamedSecurityInfoW(
        str(path), _FILE_OBJECT, _OWNER | _DACL, None, None, None, None, byref(descriptor)
    ):
        raise ctypes.WinError(code)
    try:
        return _format(descriptor, _OWNER), _format(descriptor, _DACL)
    finally:
        _kernel32.LocalFree(descriptor)


@cache
def _current_user() -> str:
    """Return the user's name in SDDL, which is an abbreviation for a built-in account."""
    token, user, size, sid = c_void_p(), (c_void_p * 64)(), c_ulong(), c_wchar_p()
    with ExitStack() as stack:
        _check(_advapi32.OpenProcessToken(c_void_p(-1), _TOKEN_QUERY, byref(token)))
        stack.callback(_kernel32.CloseHandle, token)
        _check(_advapi32.GetTokenInformation(token, _TOKEN_USER, user, ctypes.sizeof(user), byref(size)))
        _check(_advapi32.ConvertSidToStringSidW(c_void_p(user[0]), byref(sid)))
        stack.callback(_kernel32.LocalFree, sid)
        return _format(_parse(f"O:{sid.value}", stack), _OWNER)


def _parse(sddl: str, stack: ExitStack) -> c_void_p:
    descriptor = c_void_p()
    _check(_advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW(sddl, 1, byref(descriptor), None))
    stack.callback(_kernel32.LocalFree, descriptor)
    return descriptor


def _format(descriptor: c_void_p, part: int) -> str:
    """Return one part of a security descriptor in SDDL, without its label."""
    text = c_wchar_p()
    _check(
        _advapi32.ConvertSecurityDescriptorToStringSecurityDescriptorW(descriptor, 1, part, byref(text), None)
    )
    try:
        return (text.value or "")[2:]
    finally:
        _kernel32.LocalFree(text)


def _check(succeeded: int) -> None:
    if not succeeded:
        raise ctypes.WinError(ctypes.get_last_error())
