"""Read the pickled arguments of `measure_faults` from the standard input, and call it in logical time."""

import os
import pickle
import sys

from benchmarks.support.busy_fleet import logical_time

if __name__ == "__main__":
    logical_time.install()
    from benchmarks.support.busy_fleet.run import measure_faults

    measure_faults(*pickle.load(sys.stdin.buffer))
    os._exit(0)  # The cluster is not shut down.
