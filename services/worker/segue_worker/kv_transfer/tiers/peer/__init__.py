"""The peer tier: KV cache in the RAM or on the SSD of another worker.

    the reading worker                              the sending worker
    directory --> client --> connections == HTTP ==> listener --> server --> RAM or SSD

`directory` finds the worker to read from, and `protocol` defines the requests. Both ends move the bytes on threads, so
a transfer takes under 3 % of its CPU time from the event loop that carries the tokens.
"""
