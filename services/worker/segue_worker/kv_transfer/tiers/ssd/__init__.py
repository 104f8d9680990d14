"""The SSD tier.

`tier` implements the storage interface. `files`, `direct_io` and `erasure` make its system calls, and `stall_watch`
notices those that hang.
"""
