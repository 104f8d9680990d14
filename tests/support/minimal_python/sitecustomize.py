"""Removes the names that some builds of Python lack, in every process that has this folder in PYTHONPATH."""

import importlib
import re
import sys

# conda-forge's builds for Linux or the builds for macOS lack these.
OPTIONAL_NAMES = {
    "os": r"memfd_create|MFD_\w+|pidfd_open|P_PIDFD|copy_file_range|splice|eventfd\w*|pipe2|RWF_\w+|fdatasync"
    r"|sched_[gs]etaffinity|posix_fadvise|POSIX_FADV_\w+|posix_fallocate|O_DIRECT|O_NOATIME",
    "socket": r"TCP_(NOTSENT_LOWAT|USER_TIMEOUT|KEEPIDLE|QUICKACK|CORK)|SO_INCOMING_CPU|SO_PEERCRED",
    "mmap": r"MADV_(HUGEPAGE|NOHUGEPAGE|FREE|DONTFORK|DONTDUMP|REMOVE)|MAP_POPULATE",
    "select": r"POLLRDHUP",
}

if __name__ == "sitecustomize":
    for module_name, pattern in OPTIONAL_NAMES.items():
        module = importlib.import_module(module_name)
        for name in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, name)
    os = sys.modules["os"]
    if hasattr(os, "process_cpu_count"):  # `os` chose its implementation while it still had `sched_getaffinity`.
        os.process_cpu_count = os.cpu_count
    print("optional names removed", file=sys.stderr)
